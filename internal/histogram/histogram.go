// Package histogram records how long operations take, and returns the 99th percentile of the recent past. Recording
// takes two atomic additions; all other work is done when the values are read.
package histogram

import (
	"math/bits"
	"sync/atomic"
	"time"
)

const (
	// subBuckets is the number of buckets per power of two, so a duration is recorded with an error of at most 25%.
	subBuckets = 4
	buckets    = 40 * subBuckets // up to some weeks
	// slots is the length of a Window, in calls of Advance.
	slots = 10
)

// Histogram counts durations. It may be used from any goroutine, and its zero value is empty.
type Histogram struct {
	counts [buckets]atomic.Uint64
	micros atomic.Uint64 // sum of all durations
	// exemplars has the latest exemplar for each bound of Totals.Below, and one for durations above the last bound.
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

// SetExemplar makes e the exemplar of its bucket in Totals.Below, unless e has no trace. The caller must still call
// Record.
func (h *Histogram) SetExemplar(e Exemplar) {
	if e.TraceID != "" {
		h.exemplars[min(bits.Len64(uint64(max(0, e.Took.Microseconds()))>>firstDoubling), len(h.exemplars)-1)].Store(&e)
	}
}

// Sum returns the number of all durations, and their sum in microseconds. Unlike Totals, it does not allocate.
func (h *Histogram) Sum() (count, micros uint64) {
	for i := range h.counts {
		count += h.counts[i].Load()
	}
	return count, h.micros.Load()
}

// Totals has the counts of a histogram since its creation.
type Totals struct {
	// Below maps each bound to the number of shorter durations. The bounds double from 64 µs to about half a minute.
	Below map[time.Duration]uint64
	Count uint64
	Sum   time.Duration

	Exemplars []Exemplar // at most one for each bound
}

// The bounds of Totals.Below are 2^n µs, for n in [firstDoubling, lastDoubling].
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
		for ; at < buckets && upperBound(at) <= bound; at++ {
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

// bucket returns the index of a duration's bucket. The highest set bit of the microseconds selects the power of two,
// and the next two bits select the sub-bucket.
func bucket(d time.Duration) int {
	us := uint64(max(0, d.Microseconds()))
	if us < subBuckets {
		return int(us)
	}
	n := bits.Len64(us)
	return min((n-2)*subBuckets+int(us>>(n-3)&(subBuckets-1)), buckets-1)
}

// upperBound returns the exclusive upper bound of bucket b.
func upperBound(b int) time.Duration {
	if b < subBuckets {
		return time.Duration(b+1) * time.Microsecond
	}
	n := b/subBuckets + 2
	return time.Duration(uint64(subBuckets+b%subBuckets+1)<<(n-3)) * time.Microsecond
}

// Window is a sliding window over the recent durations of a histogram. It is not safe for concurrent use.
type Window struct {
	histogram *Histogram
	seen      [buckets]uint64        // the histogram's counts at the last Advance
	ring      [slots][buckets]uint64 // the counts that each recent Advance added
	next      int                    // index in ring that the next Advance overwrites
}

// NewWindow returns an empty window. It does not include what was counted before.
func NewWindow(h *Histogram) *Window {
	w := &Window{histogram: h}
	for i := range w.seen {
		w.seen[i] = h.counts[i].Load()
	}
	return w
}

// Advance moves the window forward. It adds the durations recorded since the previous call, and keeps those of the last
// ten calls.
func (w *Window) Advance() {
	slot := &w.ring[w.next]
	w.next = (w.next + 1) % slots
	for i := range slot {
		n := w.histogram.counts[i].Load()
		slot[i], w.seen[i] = n-w.seen[i], n
	}
}

// P99 returns the 99th percentile of the window, and the number of durations in it; 0 if it is empty. The single
// slowest duration does not count if there are others, because one hiccup does not show the present state.
func (w *Window) P99() (percentile time.Duration, count uint64) { return p99(w.ring[:]...) }

// LatestP99 is like P99 for the durations that the last call of Advance added.
func (w *Window) LatestP99() (percentile time.Duration, count uint64) {
	return p99(w.ring[(w.next+slots-1)%slots])
}

func p99(intervals ...[buckets]uint64) (percentile time.Duration, count uint64) {
	var sums [buckets]uint64
	for s := range intervals {
		for i, n := range intervals[s] {
			sums[i] += n
			count += n
		}
	}
	if count == 0 {
		return 0, 0
	}
	rank := (count*99 + 99) / 100
	if count > 1 {
		rank = min(rank, count-1)
	}
	for i, n := range sums {
		if n >= rank {
			return upperBound(i), count
		}
		rank -= n
	}
	return upperBound(buckets - 1), count
}
