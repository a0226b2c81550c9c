package watchhub

import (
	"container/heap"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// timers runs functions after a delay. Functions that are due at the same instant run in the order in which they were
// added. The hub learns the time only in Step, so a delay that is added between two steps starts at the next step.
type timers struct {
	heap      timerHeap
	unstarted []timer
	seq       uint64
}

type timer struct {
	delay    time.Duration
	dueAt    base.Instant
	seq      uint64
	callback func()
}

func (t *timers) later(after time.Duration, do func()) {
	t.seq++
	t.unstarted = append(t.unstarted, timer{delay: after, seq: t.seq, callback: do})
}

func (t *timers) start(now base.Instant) {
	for _, x := range t.unstarted {
		x.dueAt = now.Add(x.delay)
		heap.Push(&t.heap, x)
	}
	t.unstarted = base.Emptied(t.unstarted)
}

// run calls the functions that are due.
func (t *timers) run(now base.Instant) {
	t.start(now)
	for len(t.heap) > 0 && t.heap[0].dueAt <= now {
		heap.Pop(&t.heap).(timer).callback()
	}
	t.start(now)
}

// next returns the time of the first timer, or 0.
func (t *timers) next() base.Instant {
	if len(t.heap) == 0 {
		return 0
	}
	return t.heap[0].dueAt
}

type timerHeap []timer

func (h timerHeap) Len() int { return len(h) }
func (h timerHeap) Less(i, j int) bool {
	return h[i].dueAt < h[j].dueAt || h[i].dueAt == h[j].dueAt && h[i].seq < h[j].seq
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

// backoff returns the time to wait after n earlier failures in a row, with jitter.
func (h *Hub) backoff(n uint8) time.Duration {
	d := base.Backoff{Min: watchRetry, Max: watchRetryMax}.After(int(n) + 1)
	return d - jitter(h.cfg.Rand, d/2)
}

// jitter returns a random duration below d.
func jitter(r *base.Rand, d time.Duration) time.Duration {
	return time.Duration(r.Int63n(max(1, int64(d))))
}
