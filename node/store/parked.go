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

// parked holds the proposals and reads that wait until a range has resolved its intent (RFC 18). Then all of them
// continue, except for transactions over ranges that wait for their turn. Only the oldest of those continues, and it
// goes last, so a stream of transactions cannot starve other requests.
//
// This is an optimization, on which safety does not depend: every attempt is checked against the locks again.
type parked struct {
	n  atomic.Int64 // number of ranges; an apply reads only this counter while there are none
	mu sync.Mutex
	of map[base.RangeID][]parkedWaiter // by the time at which they first met a lock
}

type parkedWaiter struct {
	waiter
	*apply.Locked
	dismissed bool // it must return to its sender
}

// AwaitUnlocked calls done when a read that has met a lock should be repeated. If the lock lasts, done gets it as the
// error.
func (s *Store) AwaitUnlocked(locked *apply.Locked, deadline base.Instant, done Done) {
	s.park(waiter{done: done, deadline: deadline}, locked)
	s.unpark(locked.Range) // the lock may be gone already
}

// DismissTxns refuses the queued transactions of a coordinator that seems to have failed. Otherwise they would lock
// their ranges one after the other, each until it is recovered.
func (s *Store) DismissTxns(coordinator base.NodeID) {
	s.parked.mu.Lock()
	for _, list := range s.parked.of {
		for i, w := range list {
			list[i].dismissed = w.dismissed || base.NodeID(w.Queued.GetNode()) == coordinator
		}
	}
	s.parked.mu.Unlock()
	s.unparkAll()
}

// park adds a waiter. A call of unpark must follow.
func (s *Store) park(w waiter, locked *apply.Locked) {
	w.parked = cmp.Or(w.parked, s.Now())
	p := &s.parked
	p.mu.Lock()
	defer p.mu.Unlock()
	list := p.of[locked.Range]
	at := len(list)
	for at > 0 && list[at-1].parked > w.parked {
		at--
	}
	p.of[locked.Range] = slices.Insert(list, at, parkedWaiter{waiter: w, Locked: locked})
	p.n.Store(int64(len(p.of)))
}

// unpark continues the waiters of a range whose lock is gone, and refuses those that have waited for too long.
func (s *Store) unpark(id base.RangeID) {
	if s.parked.n.Load() == 0 {
		return
	}
	ready, late := s.takeParked(id)
	for _, w := range late {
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

func (s *Store) takeParked(id base.RangeID) (ready, late []parkedWaiter) {
	p := &s.parked
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.of[id]) == 0 {
		return nil, nil
	}
	var holder proto.Message
	if v := s.View(id); v != nil && v.Intent != nil {
		holder = v.Intent.Prepare.Id
	}
	var next []parkedWaiter
	now, stopped := s.Now(), s.stopping()
	st, _ := s.State(id)
	p.of[id] = slices.DeleteFunc(p.of[id], func(w parkedWaiter) bool {
		switch queued := w.Queued != nil; {
		case stopped, w.dismissed, now >= w.deadline, queued && st.LeaderNode != s.node,
			!queued && now.Sub(w.parked) >= parkTime:
			late = append(late, w)
		case !queued && !proto.Equal(w.By, holder):
			ready = append(ready, w)
		case queued && holder == nil && next == nil:
			next = append(next, w)
		default:
			return false
		}
		return true
	})
	if len(p.of[id]) == 0 {
		delete(p.of, id)
		p.n.Store(int64(len(p.of)))
	}
	return append(ready, next...), late
}

// unparkAll calls unpark for all ranges, also for those that apply nothing.
func (s *Store) unparkAll() {
	s.parked.mu.Lock()
	ids := slices.Sorted(maps.Keys(s.parked.of))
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
