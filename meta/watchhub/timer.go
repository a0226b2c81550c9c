package watchhub

import (
	"container/heap"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// timers runs functions later, in the order of their times, and those for the same instant in the order in which they
// were set. A delay that is set between two steps starts at the next one, because only that knows the time.
type timers struct {
	heap  timerHeap
	unset []timer
	seq   uint64
}

type timer struct {
	after time.Duration
	at    base.Instant
	seq   uint64
	do    func()
}

func (t *timers) later(after time.Duration, do func()) {
	t.seq++
	t.unset = append(t.unset, timer{after: after, seq: t.seq, do: do})
}

func (t *timers) set(now base.Instant) {
	for _, x := range t.unset {
		x.at = now.Add(x.after)
		heap.Push(&t.heap, x)
	}
	t.unset = base.Emptied(t.unset)
}

// run calls the functions that are due.
func (t *timers) run(now base.Instant) {
	t.set(now)
	for len(t.heap) > 0 && t.heap[0].at <= now {
		heap.Pop(&t.heap).(timer).do()
	}
	t.set(now)
}

// next returns the time of the first timer, or 0.
func (t *timers) next() base.Instant {
	if len(t.heap) == 0 {
		return 0
	}
	return t.heap[0].at
}

type timerHeap []timer

func (h timerHeap) Len() int { return len(h) }
func (h timerHeap) Less(i, j int) bool {
	return h[i].at < h[j].at || h[i].at == h[j].at && h[i].seq < h[j].seq
}
func (h timerHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *timerHeap) Push(x any)   { *h = append(*h, x.(timer)) }
func (h *timerHeap) Pop() any {
	last := len(*h) - 1
	x := (*h)[last]
	(*h)[last] = timer{}
	*h = (*h)[:last]
	return x
}

// pause returns the time to wait after n earlier failures in a row, with jitter.
func (h *Hub) pause(n uint8) time.Duration {
	d := time.Duration(watchRetryMost)
	if n < 16 {
		d = min(d, watchRetry<<n)
	}
	return d - jitter(h.cfg.Rand, d/2)
}

// jitter returns a random duration below d.
func jitter(r *base.Rand, d time.Duration) time.Duration {
	return time.Duration(r.Int63n(max(1, int64(d))))
}
