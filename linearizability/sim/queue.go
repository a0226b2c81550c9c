package sim

import (
	"container/heap"
	"time"
)

// queue holds future events, ordered by time, then by insertion. The time is the simulation's true time, not the clock
// of any node.
type queue struct {
	events eventHeap
	seq    uint64
}

type event struct {
	time time.Duration
	seq  uint64
	run  func()
}

// put schedules run.
func (q *queue) put(at time.Duration, run func()) {
	q.seq++
	heap.Push(&q.events, event{at, q.seq, run})
}

// take removes and returns the next event. It returns false if the queue is empty.
func (q *queue) take() (event, bool) {
	if len(q.events) == 0 {
		return event{}, false
	}
	return heap.Pop(&q.events).(event), true
}

// eventHeap implements heap.Interface.
type eventHeap []event

func (h eventHeap) Len() int { return len(h) }
func (h eventHeap) Less(i, j int) bool {
	return h[i].time < h[j].time || h[i].time == h[j].time && h[i].seq < h[j].seq
}
func (h eventHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }

func (h *eventHeap) Push(x any) { *h = append(*h, x.(event)) }

func (h *eventHeap) Pop() any {
	old := *h
	n := len(old) - 1
	e := old[n]
	old[n] = event{}
	*h = old[:n]
	return e
}
