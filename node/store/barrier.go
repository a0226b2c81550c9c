package store

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// BlockWrites requests a write barrier, which holds back all writes to a range until the barrier is released or expires
// (raftgroup/barrier.go). The request fails unless this node leads the range and the range contains the key. done gets
// a *kvpb.BlockWritesResponse.
func (s *Store) BlockWrites(
	id base.RangeID, barrier raftgroup.BarrierID, ks base.KeyspaceID, key []byte, deadline base.Instant, done Done,
) {
	seq := s.nextID.Add(1)
	// The key is checked when the barrier is granted, because the range may split while the request waits.
	if !s.waiters.add(seq, waiter{done: done, deadline: deadline, barrier: &barrierKey{ks, key}}) {
		done(nil, base.ErrStopped)
		return
	}
	full := false
	ok := s.worker(id).mailbox.put(func(ev *raftgroup.Events) {
		full = len(ev.Barriers) >= maxMailboxReads
		if !full {
			ev.Barriers = append(ev.Barriers, raftgroup.Barrier{Range: id, ID: barrier, Waiter: raftgroup.ReadID(seq)})
		}
	})
	switch {
	case !ok:
		s.waiters.resolve(seq, nil, base.ErrStopped)
	case full:
		s.waiters.resolve(seq, nil, &base.Throttled{What: "write barriers", RetryAfter: base.ThrottleRetry})
	}
}

// UnblockWrites releases a barrier. If the request is lost, the barrier expires.
func (s *Store) UnblockWrites(id base.RangeID, barrier raftgroup.BarrierID) {
	s.unblock(id, barrier, 0 /* all waiters */)
}

func (s *Store) unblock(id base.RangeID, barrier raftgroup.BarrierID, waiter raftgroup.ReadID) {
	s.worker(id).mailbox.put(func(ev *raftgroup.Events) {
		if len(ev.Barriers) < maxMailboxReads {
			ev.Barriers = append(ev.Barriers, raftgroup.Barrier{Range: id, ID: barrier, Waiter: waiter, Release: true})
		}
	})
}

// barrierKey is the key that a barrier request is for.
type barrierKey struct {
	keyspace base.KeyspaceID
	key      []byte
}

// onBarrierReady reports a granted barrier to its waiter. It releases the barrier if the waiter is gone, or if the
// range no longer has the key.
func (w *worker) onBarrierReady(x *raftgroup.BarrierReady) {
	want, waiting := w.store.waiters.barrierKey(uint64(x.Waiter))
	if x.Err != nil {
		w.store.waiters.resolve(uint64(x.Waiter), nil, x.Err)
		return
	}
	v := w.store.View(x.Range)
	switch {
	case !waiting:
		w.store.unblock(x.Range, x.ID, x.Waiter)
	case v == nil:
		w.store.waiters.resolve(uint64(x.Waiter), nil, &base.RangeMoved{Range: x.Range})
	case !desc.Contains(v.Descriptor, want.keyspace, want.key):
		w.store.unblock(x.Range, x.ID, x.Waiter)
		w.store.waiters.resolve(uint64(x.Waiter), nil, &base.RangeMoved{
			Range:       x.Range,
			Descriptors: []*metapb.RangeDescriptor{v.Descriptor},
		})
	case desc.IsFrozen(v.Descriptor):
		// The left neighbor decides whether the merge completes, and a barrier here would block the merge.
		w.store.unblock(x.Range, x.ID, x.Waiter)
		w.store.waiters.resolve(uint64(x.Waiter), nil, &base.Throttled{
			What:       "write barriers of " + x.Range.String() + " during a merge",
			RetryAfter: base.ThrottleRetry,
		})
	case v.Intents != nil:
		w.store.unblock(x.Range, x.ID, x.Waiter)
		w.store.waiters.resolve(uint64(x.Waiter),
			&kvpb.BlockWritesResponse{Descriptor_: v.Descriptor, Locked: true}, nil)
	default:
		w.store.waiters.resolve(uint64(x.Waiter),
			&kvpb.BlockWritesResponse{Descriptor_: v.Descriptor, Revision: int64(v.Counters.Revision)}, nil)
	}
}
