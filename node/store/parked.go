package store

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
)

// parked holds the proposals and reads that wait for intents, the locks of prepared transactions
// (docs/design/transactions.md). An ordinary request is retried when the intent that it has met is gone, and a
// transaction when no intent is in its way.
//
// A busy range may never be without intents, so the leader has two rules against starvation:
//
//   - A transaction does not overtake a waiting transaction with which it conflicts.
//   - If an ordinary request keeps meeting intents, the range admits no transaction until all intents are gone.
//     Ordinary requests are then retried first.
//
// Safety does not depend on any of this: every attempt is checked against the locks again.
type parked struct {
	count   atomic.Int64 // len(byRange), so that proposers and appliers can skip the lock while it is 0
	mu      sync.Mutex
	byRange map[base.RangeID]*lockQueue
}

// lockQueue holds the waiters of one range.
type lockQueue struct {
	waiters []parkedWaiter // ordered by waiter.parkedAt
	closed  bool           // the range admits no transaction until all intents are gone
}

type parkedWaiter struct {
	waiter
	*apply.Locked
	dismissed bool // set by DismissTxns: the request fails instead of being retried
}

// queued reports whether the waiter is a transaction that may wait for any other.
func (w *parkedWaiter) queued() bool { return w.Claim != nil && w.Claim.Intent.Prepare.InOrder }

// AwaitUnlocked takes the error of a read that hit a lock, and calls done when the read should be retried. If the lock
// is not released in time, done gets that same error. earlier is the number of locks that the read has hit before.
func (s *Store) AwaitUnlocked(locked *apply.Locked, earlier int, deadline base.Instant, done Done) {
	s.park(waiter{done: done, deadline: deadline, conflicts: earlier}, locked)
	s.unpark(locked.Range) // the lock may be gone already
}

// DismissTxns fails the queued transactions of a coordinator that seems to be down. Otherwise each of them in turn
// would lock its range, and block it until transaction recovery cleans up.
func (s *Store) DismissTxns(coordinator base.NodeID) {
	s.parked.mu.Lock()
	for _, q := range s.parked.byRange {
		for i, w := range q.waiters {
			if w.queued() && base.NodeID(w.Claim.Intent.Prepare.Id.GetNode()) == coordinator {
				q.waiters[i].dismissed = true
			}
		}
	}
	s.parked.mu.Unlock()
	s.unparkAll()
}

// yieldToParked reports whether a new proposal is a prepare that must not overtake the range's waiters. It has then
// queued the prepare, or answered that the range is busy.
func (s *Store) yieldToParked(w waiter) bool {
	id := w.proposal.Range
	ahead, closed := s.parked.claims(id)
	if ahead == nil && !closed {
		return false
	}
	v, cmd := s.View(id), &kvpb.Command{}
	if v == nil || proto.Unmarshal(w.proposal.Data, cmd) != nil {
		return false
	}
	c := cmd.GetTxnPrepare()
	if !eval.Shares(c) || c.Mode == kvpb.PrepareMode_PREPARE_MODE_CEILING_ONLY || !v.MayQueue(c) {
		return false
	}
	claim, err := eval.NewClaim(c, cmd.NowMicros)
	if err != nil {
		return false
	}
	blocker, _ := claim.Blocker(ahead)
	if v.Intents != nil && (closed || !claim.Fits(slices.Concat(v.Intents, ahead))) {
		blocker = v.Intents[0]
	}
	switch {
	case blocker == nil:
		return false
	case c.InOrder:
		s.park(w, &apply.Locked{Range: id, By: blocker.Prepare.Id, Claim: claim})
		s.unpark(id)
	default:
		w.done(&kvpb.TxnPrepareResponse{Busy: true}, nil)
	}
	return true
}

// claims returns the intents for which transactions wait in a range, and whether the range is closed.
func (p *parked) claims(id base.RangeID) (claimed eval.Intents, closed bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	q := p.byRange[id]
	if q == nil {
		return nil, false
	}
	for i := range q.waiters {
		claimed = q.waiters[i].appendClaim(claimed)
	}
	return claimed, q.closed
}

// appendClaim appends the intent that the waiter wants, unless the list already keeps all other transactions out.
func (w *parkedWaiter) appendClaim(list eval.Intents) eval.Intents {
	if w.Claim == nil || len(list) >= eval.MaxIntents {
		return list
	}
	return append(list, w.Claim.Intent)
}

// park adds a waiter. The caller must then call unpark, because the lock may be gone already.
func (s *Store) park(w waiter, locked *apply.Locked) {
	assert.Debug(!w.write || w.proposal.Range == locked.Range, "a write waits for a lock in another range")
	w.parkedAt = cmp.Or(w.parkedAt, s.Now())
	w.conflicts++
	p := &s.parked
	p.mu.Lock()
	defer p.mu.Unlock()
	q := p.byRange[locked.Range]
	if q == nil {
		q = &lockQueue{}
		p.byRange[locked.Range] = q
		p.count.Store(int64(len(p.byRange)))
	}
	at := len(q.waiters)
	for at > 0 && q.waiters[at-1].parkedAt > w.parkedAt {
		at--
	}
	q.waiters = slices.Insert(q.waiters, at, parkedWaiter{waiter: w, Locked: locked})
	q.closed = q.closed || locked.Claim == nil && w.conflicts >= StarvedAfter
}

// unpark retries the range's waiters that are no longer blocked, and fails those that have waited for too long.
func (s *Store) unpark(id base.RangeID) {
	if s.parked.count.Load() == 0 {
		return
	}
	ready, expired := s.takeParked(id)
	for _, w := range expired {
		if w.Claim != nil && !w.queued() { // the transaction must release its other ranges, and queue
			w.done(&kvpb.TxnPrepareResponse{Busy: true}, nil)
		} else {
			w.done(nil, w.Locked)
		}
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
	assert.Debug(p.count.Load() == int64(len(p.byRange)), "the count of lock queues is outdated")
	q := p.byRange[id]
	if q == nil {
		return nil, nil
	}
	assert.Debug(len(q.waiters) > 0 || q.closed, "an unused lock queue was not removed")
	if assert.Expensive {
		assert.Debug(slices.IsSortedFunc(q.waiters, compareParkedAt), "a lock queue is out of order")
	}
	v, now, stopped := s.View(id), s.Now(), s.stopping()
	st, _ := s.State(id)
	leads := st.LeaderNode == s.node
	q.waiters = slices.DeleteFunc(q.waiters, func(w parkedWaiter) bool {
		waited, limit := now.Sub(w.parkedAt), parkTime
		if leads && w.Claim == nil {
			limit, q.closed = leaderParkTime, q.closed || waited >= parkTime
		}
		switch {
		case stopped, w.dismissed, now >= w.deadline, w.queued() && !leads, !w.queued() && waited >= limit:
			expired = append(expired, w)
		case v == nil, w.Claim == nil && v.Intents.Find(w.By) == nil:
			ready = append(ready, w)
		default:
			return false
		}
		return true
	})
	q.closed = q.closed && leads && v != nil && v.Intents != nil
	if v != nil {
		ready = append(ready, q.takeTxns(v)...)
	}
	if len(q.waiters) == 0 && !q.closed {
		delete(p.byRange, id)
		p.count.Store(int64(len(p.byRange)))
	}
	return ready, expired
}

// takeTxns removes and returns the transactions that need not, or must not, wait any longer.
func (q *lockQueue) takeTxns(v *apply.View) (ready []parkedWaiter) {
	ahead := slices.Clip(v.Intents)
	q.waiters = slices.DeleteFunc(q.waiters, func(w parkedWaiter) bool {
		var waits bool
		switch {
		case w.Claim == nil:
			return false
		case !v.MayQueue(w.Claim.Intent.Prepare):
		case !w.queued():
			_, waits = w.Claim.Blocker(v.Intents)
		case q.closed:
			waits = true
		default:
			_, waits = w.Claim.Blocker(ahead)
		}
		ahead = w.appendClaim(ahead)
		if !waits {
			ready = append(ready, w)
		}
		return !waits
	})
	return ready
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
