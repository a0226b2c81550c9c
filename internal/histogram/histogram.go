// Package histogram records how long operations take, and returns the 99th percentile of the recent past. Recording
// takes two atomic additions; all other work is done when the values are read.
package histogram

import (
	"math/bits"
	"sync/atomic"
	"time"
)

const (
	// parts is the number of buckets per doubling: a value is known within a quarter.
	parts   = 4
	buckets = 40 * parts // up to some weeks
	// slots is the length of a window, in looks.
	slots = 10
)

// Histogram counts durations. It may be used from any goroutine, and its zero value is empty.
type Histogram struct {
	counts [buckets]atomic.Uint64
	micros atomic.Uint64 // sum of all durations
	// exemplars has the latest one for each bound of Totals, and for longer durations.
	exemplars [lastDoubling - firstDoubling + 2]atomic.Pointer[Exemplar]
}

// Exemplar is a duration for which there is a trace.
type Exemplar struct {
	At      time.Time
	Took    time.Duration
	TraceID string
}

// Record adds a duration.
func (h *Histogram) Record(d time.Duration) {
	h.counts[bucket(d)].Add(1)
	h.micros.Add(uint64(max(0, d.Microseconds())))
}

// SetExemplar replaces the exemplar of similar durations, unless e has no trace. It does not count the duration.
func (h *Histogram) SetExemplar(e Exemplar) {
	if e.TraceID != "" {
		h.exemplars[min(bits.Len64(uint64(max(0, e.Took.Microseconds()))>>firstDoubling), len(h.exemplars)-1)].Store(&e)
	}
}

// Totals has the counts of a histogram since its creation.
type Totals struct {
	Below map[time.Duration]uint64 // number of shorter durations, by bound: 64 µs and its doublings up to half a minute
	Count uint64
	Sum   time.Duration

	Exemplars []Exemplar // at most one for each bound
}

const (
	firstDoubling = 6 // 64 µs: no disk and no network is faster
	lastDoubling  = 25
)

// Totals returns the counts. Durations that are recorded meanwhile may be missing.
func (h *Histogram) Totals() Totals {
	t := Totals{Below: make(map[time.Duration]uint64, lastDoubling-firstDoubling+1)}
	at := 0
	for n := firstDoubling; n <= lastDoubling; n++ {
		bound := time.Microsecond << n
		for ; at < buckets && upper(at) <= bound; at++ {
			t.Count += h.counts[at].Load()
		}
		t.Below[bound] = t.Count
	}
	for ; at < buckets; at++ {
		t.Count += h.counts[at].Load()
	}
	for i := range h.exemplars {
		if e := h.exemplars[i].Load(); e != nil {
			t.Exemplars = append(t.Exemplars, *e)
		}
	}
	t.Sum = time.Duration(h.micros.Load()) * time.Microsecond
	return t
}

// bucket returns the index of a duration's bucket: its magnitude in microseconds, and the two bits after the first.
func bucket(d time.Duration) int {
	us := uint64(max(0, d.Microseconds()))
	if us < parts {
		return int(us)
	}
	n := bits.Len64(us)
	return min((n-2)*parts+int(us>>(n-3)&(parts-1)), buckets-1)
}

// upper returns the shortest duration above a bucket.
func upper(b int) time.Duration {
	if b < parts {
		return time.Duration(b+1) * time.Microsecond
	}
	n := b/parts + 2
	return time.Duration(uint64(parts+b%parts+1)<<(n-3)) * time.Microsecond
}

// Window has the recent past of a histogram. It belongs to one goroutine.
type Window struct {
	of   *Histogram
	seen [buckets]uint64
	ring [slots][buckets]uint64
	next int
}

// NewWindow returns an empty window. It does not include what was counted before.
func NewWindow(h *Histogram) *Window {
	w := &Window{of: h}
	for i := range w.seen {
		w.seen[i] = h.counts[i].Load()
	}
	return w
}

// Look adds what was recorded since the last look, and drops what is older than ten looks.
func (w *Window) Look() {
	slot := &w.ring[w.next]
	w.next = (w.next + 1) % slots
	for i := range slot {
		n := w.of.counts[i].Load()
		slot[i], w.seen[i] = n-w.seen[i], n
	}
}

// P99 returns the 99th percentile of the window, and the number of durations in it; 0 if it is empty. The single
// slowest duration does not count if there are others, because one hiccup does not show the present state.
func (w *Window) P99() (at time.Duration, of uint64) { return p99(w.ring[:]...) }

// LatestP99 is like P99 for the durations that the last look added.
func (w *Window) LatestP99() (at time.Duration, of uint64) {
	return p99(w.ring[(w.next+slots-1)%slots])
}

func p99(looks ...[buckets]uint64) (at time.Duration, of uint64) {
	var sums [buckets]uint64
	for s := range looks {
		for i, n := range looks[s] {
			sums[i] += n
			of += n
		}
	}
	if of == 0 {
		return 0, 0
	}
	rank := (of*99 + 99) / 100
	if of > 1 {
		rank = min(rank, of-1)
	}
	for i, n := range sums {
		if n >= rank {
			return upper(i), of
		}
		rank -= n
	}
	return upper(buckets - 1), of
}
