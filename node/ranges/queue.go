package ranges

import (
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// workers is the number of goroutines that visit ranges. Of these, urgentWorkers visit only urgent ranges (see
// isUrgent), so that stuck visits to other ranges cannot delay an urgent range.
const workers, urgentWorkers = 16, 4

// queue holds the ranges to visit. A range is in it at most once, and one worker at a time visits it. Urgent ranges go
// first.
type queue struct {
	mu     sync.Mutex
	added  sync.Cond
	urgent []base.RangeID
	others []base.RangeID
	items  map[base.RangeID]*item
	closed bool
}

// item is a range that is queued, visited, or pausing before its next visit.
type item struct {
	urgent   bool
	queued   bool
	visiting bool
	revisit  bool        // the range was added again during the visit
	pause    *time.Timer // nil unless pausing
}

func newQueue() *queue {
	q := &queue{items: make(map[base.RangeID]*item)}
	q.added.L = &q.mu
	return q
}

// run visits the ranges until the queue is closed. visit returns the pause before the next visit, or noWork.
func (q *queue) run(visit func(base.RangeID) time.Duration) {
	var wg sync.WaitGroup
	defer wg.Wait()
	for i := range workers {
		wg.Go(func() {
			for {
				id, ok := q.take(i < urgentWorkers)
				if !ok {
					return
				}
				q.done(id, visit(id))
			}
		})
	}
}

// add schedules a visit. If the range is being visited, another visit follows. If the range is pausing, the pause ends.
// Once urgent, a range remains so until it has no work left.
func (q *queue) add(id base.RangeID, urgent bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	it := q.items[id]
	if it == nil {
		it = &item{}
		q.items[id] = it
	}
	if urgent && !it.urgent {
		it.urgent = true
		if it.queued { // move it to the other list
			i := slices.Index(q.others, id)
			assert.Debug(i >= 0, "a queued range is in no list")
			q.others, it.queued = slices.Delete(q.others, i, i+1), false
		}
	}
	switch {
	case q.closed || it.queued:
	case it.visiting:
		it.revisit = true
	default:
		q.push(id, it)
	}
}

// push appends a range to its list. q.mu is held.
func (q *queue) push(id base.RangeID, it *item) {
	assert.Debug(!it.queued && !it.visiting, "a range is queued twice, or during its visit")
	if it.pause != nil {
		it.pause.Stop()
		it.pause = nil
	}
	it.queued = true
	if it.urgent {
		q.urgent = append(q.urgent, id)
	} else {
		q.others = append(q.others, id)
	}
	q.added.Broadcast()
}

// take waits for the next range, and returns false when the queue is closed. With onlyUrgent it returns only urgent
// ranges.
func (q *queue) take(onlyUrgent bool) (id base.RangeID, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for {
		switch {
		case q.closed:
			return 0, false
		case len(q.urgent) > 0:
			id, q.urgent = q.urgent[0], q.urgent[1:]
		case len(q.others) > 0 && !onlyUrgent:
			id, q.others = q.others[0], q.others[1:]
		default:
			q.added.Wait()
			continue
		}
		it := q.items[id]
		assert.Debug(it.queued && !it.visiting, "two workers visit one range")
		assert.Debug(it.pause == nil && !it.revisit, "a queued range has another visit scheduled")
		assert.Debug(it.urgent || !onlyUrgent, "a worker for urgent ranges visits another range")
		it.queued, it.visiting = false, true
		return id, true
	}
}

// noWork is what a visit returns instead of a pause if the range needs no further visit.
const noWork = time.Duration(-1)

// done ends a visit. The range is visited again after the pause, or when it is added.
func (q *queue) done(id base.RangeID, pause time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	it := q.items[id]
	assert.Debug(it.visiting && !it.queued, "a visit ends that has not started")
	it.visiting = false
	switch {
	case q.closed:
	case it.revisit:
		it.revisit = false
		q.push(id, it)
	case pause == noWork:
		delete(q.items, id)
	default:
		it.pause = time.AfterFunc(pause, func() { q.resume(id, it) })
	}
}

// resume ends the pause of a range, unless it has ended already.
func (q *queue) resume(id base.RangeID, it *item) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.items[id] == it && it.pause != nil && !q.closed {
		q.push(id, it)
	}
}

// close ends all calls of take.
func (q *queue) close() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = true
	for _, it := range q.items {
		if it.pause != nil {
			it.pause.Stop()
		}
	}
	q.added.Broadcast()
}
