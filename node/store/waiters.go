package store

import (
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// Done receives the outcome of a proposal or read. It is called exactly once, on any goroutine, possibly before the
// request's method returns. It must not block or call the store.
type Done func(proto.Message, error)

// waiters holds the callbacks of pending proposals and reads. A callback is removed before it is called, so each is
// called once.
type waiters struct {
	mu      sync.Mutex
	waiting map[uint64]waiter
	stopped bool
}

type waiter struct {
	done     Done
	deadline base.Instant
	write    bool
	barrier  *barrierKey // only for requests for a write barrier

	proposal  raftgroup.Proposal // kept so that a write can be proposed again after a lock conflict
	parkedAt  base.Instant       // time of the first lock conflict, or 0 (parked.go)
	conflicts int                // number of lock conflicts
}

func newWaiters() *waiters { return &waiters{waiting: make(map[uint64]waiter)} }

// add registers a waiter. It returns false if the store has stopped.
func (w *waiters) add(id uint64, x waiter) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.stopped {
		return false
	}
	assert.Debug(w.waiting[id].done == nil, "two pending requests have the same ID")
	w.waiting[id] = x
	return true
}

func (w *waiters) len() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.waiting)
}

// resolve ends one waiter, if it is still pending.
func (w *waiters) resolve(id uint64, m proto.Message, err error) {
	if x, ok := w.take(id); ok {
		x.done(m, err)
	}
}

// take removes a waiter, if it is still pending.
func (w *waiters) take(id uint64) (waiter, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	x, ok := w.waiting[id]
	if ok {
		delete(w.waiting, id)
	}
	return x, ok
}

// barrierKey returns the key that a pending barrier request is for, or false if the request has ended.
func (w *waiters) barrierKey(id uint64) (barrierKey, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if x, ok := w.waiting[id]; ok && x.barrier != nil {
		return *x.barrier, true
	}
	return barrierKey{}, false
}

// resolveReads ends many reads under one lock.
func (w *waiters) resolveReads(reads []raftgroup.ReadReady) {
	var stack [64]waiter
	found := stack[:0]
	errs := make([]error, 0, 8)
	w.mu.Lock()
	for _, r := range reads {
		if x, ok := w.waiting[uint64(r.ID)]; ok {
			delete(w.waiting, uint64(r.ID))
			found, errs = append(found, x), append(errs, r.Err)
		}
	}
	w.mu.Unlock()
	for i, x := range found {
		x.done(nil, errs[i])
	}
}

// expire ends waiters whose deadline has passed. The outcome of a write is then ambiguous.
func (w *waiters) expire(now base.Instant) {
	w.end(func(x waiter) bool { return x.deadline <= now }, errDeadline)
}

// stop ends all waiters and rejects new ones.
func (w *waiters) stop() {
	w.mu.Lock()
	w.stopped = true
	w.mu.Unlock()
	w.end(func(waiter) bool { return true }, base.ErrStopped)
}

func (w *waiters) end(matches func(waiter) bool, cause error) {
	var ids []uint64
	ended := make(map[uint64]waiter)
	w.mu.Lock()
	for id, x := range w.waiting {
		if matches(x) {
			delete(w.waiting, id)
			ids, ended[id] = append(ids, id), x
		}
	}
	w.mu.Unlock()
	slices.Sort(ids) // in order of arrival, so that the simulator is deterministic
	for _, id := range ids {
		x := ended[id]
		if x.write {
			x.done(nil, &base.Ambiguous{Cause: cause})
		} else {
			x.done(nil, cause)
		}
	}
}
