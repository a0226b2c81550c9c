package store

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/apply"
)

// parked holds the proposals and reads that wait for a range's intent, the locks of a prepared transaction
// (docs/rfc/0018-transactions.md). When the intent is resolved, all ordinary requests are retried. Transactions over
// several ranges queue up instead, because a range has at most one intent. Only the oldest queued transaction is
// retried, after the ordinary requests, so that a stream of transactions cannot starve them.
//
// This is an optimization, on which safety does not depend: every attempt is checked against the locks again.
type parked struct {
	count   atomic.Int64 // len(byRange), so that appliers can skip the lock while it is 0
	mu      sync.Mutex
	byRange map[base.RangeID][]parkedWaiter // each list is ordered by waiter.parkedAt
}

type parkedWaiter struct {
	waiter
	*apply.Locked
	dismissed bool // set by DismissTxns: the request fails instead of being retried
}

// AwaitUnlocked takes the error of a read that hit a lock, and calls done when the read should be retried. If the lock
// is not released in time, done gets that same error.
func (s *Store) AwaitUnlocked(locked *apply.Locked, deadline base.Instant, done Done) {
	s.park(waiter{done: done, deadline: deadline}, locked)
	s.unpark(locked.Range) // the lock may be gone already
}

// DismissTxns fails the queued transactions of a coordinator that seems to be down. Otherwise each of them in turn
// would lock its range, and block it until transaction recovery cleans up.
func (s *Store) DismissTxns(coordinator base.NodeID) {
	s.parked.mu.Lock()
	for _, list := range s.parked.byRange {
		for i, w := range list {
			list[i].dismissed = w.dismissed || base.NodeID(w.Queued.GetNode()) == coordinator
		}
	}
	s.parked.mu.Unlock()
	s.unparkAll()
}

// park adds a waiter. The caller must then call unpark, because the lock may be gone already.
func (s *Store) park(w waiter, locked *apply.Locked) {
	w.parkedAt = cmp.Or(w.parkedAt, s.Now())
	p := &s.parked
	p.mu.Lock()
	defer p.mu.Unlock()
	list := p.byRange[locked.Range]
	at := len(list)
	for at > 0 && list[at-1].parkedAt > w.parkedAt {
		at--
	}
	p.byRange[locked.Range] = slices.Insert(list, at, parkedWaiter{waiter: w, Locked: locked})
	p.count.Store(int64(len(p.byRange)))
}

// unpark retries the range's waiters that are no longer blocked, and fails those that have waited for too long.
func (s *Store) unpark(id base.RangeID) {
	if s.parked.count.Load() == 0 {
		return
	}
	ready, expired := s.takeParked(id)
	for _, w := range expired {
		w.done(nil, w.Locked)
	}
	for _, w := range ready {
		if w.write {
			s.enqueue(w.waiter)
		} else {
			w.done(nil, nil)
		}
	}
}

// takeParked removes and returns the range's waiters that should be retried (ready) or should fail (expired).
func (s *Store) takeParked(id base.RangeID) (ready, expired []parkedWaiter) {
	p := &s.parked
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.byRange[id]) == 0 {
		return nil, nil
	}
	var holder proto.Message
	if v := s.View(id); v != nil && v.Intent != nil {
		holder = v.Intent.Prepare.Id
	}
	var nextTxn []parkedWaiter
	now, stopped := s.Now(), s.stopping()
	st, _ := s.State(id)
	p.byRange[id] = slices.DeleteFunc(p.byRange[id], func(w parkedWaiter) bool {
		switch queued := w.Queued != nil; {
		case stopped, w.dismissed, now >= w.deadline, queued && st.LeaderNode != s.node,
			!queued && now.Sub(w.parkedAt) >= parkTime:
			expired = append(expired, w)
		case !queued && !proto.Equal(w.By, holder):
			ready = append(ready, w)
		case queued && holder == nil && nextTxn == nil:
			nextTxn = append(nextTxn, w)
		default:
			return false
		}
		return true
	})
	if len(p.byRange[id]) == 0 {
		delete(p.byRange, id)
		p.count.Store(int64(len(p.byRange)))
	}
	return append(ready, nextTxn...), expired
}

// unparkAll calls unpark for all ranges, so that waiters expire even in ranges that apply no entries.
func (s *Store) unparkAll() {
	s.parked.mu.Lock()
	ids := slices.Sorted(maps.Keys(s.parked.byRange))
	s.parked.mu.Unlock()
	for _, id := range ids {
		s.unpark(id)
	}
}

func (s *Store) stopping() bool {
	select {
	case <-s.stopped:
		return true
	default:
		return false
	}
}
