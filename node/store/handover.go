package store

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// handover tracks the ranges whose leadership is being transferred.
type handover struct {
	mu      sync.Mutex
	pending map[base.RangeID]base.ReplicaID // by range, the next leader
	done    chan struct{}                   // closed when none is pending
}

// lost records that this node no longer leads a range.
func (h *handover) lost(id base.RangeID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if _, ok := h.pending[id]; !ok {
		return
	}
	if delete(h.pending, id); len(h.pending) == 0 {
		close(h.done)
	}
}

// HandOver transfers leadership of every range led by this node to the voter with the longest log. It returns when no
// range is left that another reachable voter could lead, or when ctx ends. Its cost depends on the number of ranges led
// here, not on their total number.
func (s *Store) HandOver(ctx context.Context) {
	defer s.handover.Store(nil)
	for ctx.Err() == nil {
		h := &handover{pending: s.successors(ctx), done: make(chan struct{})}
		if len(h.pending) == 0 {
			return
		}
		transfers := maps.Clone(h.pending)
		s.handover.Store(h)
		for id, to := range transfers {
			s.Transfer(id, to)
		}
		again := time.NewTimer(handOverRetry)
		select {
		case <-h.done:
		case <-again.C: // Raft may drop a transfer
		case <-ctx.Done():
		}
		again.Stop()
	}
}

// successors returns the next leader for each range that this node leads, where there is one.
func (s *Store) successors(ctx context.Context) map[base.RangeID]base.ReplicaID {
	led := make([][]base.RangeID, len(s.workers))
	s.mu.RLock()
	for id, st := range s.statuses {
		if st.Role == raftgroup.Leader {
			i := uint64(id) % uint64(len(s.workers))
			led[i] = append(led[i], id)
		}
	}
	s.mu.RUnlock()
	out := make(map[base.RangeID]base.ReplicaID)
	for i, ids := range led {
		for some := range slices.Chunk(ids, handOverBatch) {
			found := make(chan map[base.RangeID]base.ReplicaID, 1)
			if !s.workers[i].box.call(func(l *raftgroup.Loop) { found <- successorsOf(l, some) }) {
				return nil
			}
			select {
			case next := <-found:
				maps.Copy(out, next)
			case <-ctx.Done():
				return nil
			}
		}
	}
	return out
}

func successorsOf(l *raftgroup.Loop, ids []base.RangeID) map[base.RangeID]base.ReplicaID {
	out := make(map[base.RangeID]base.ReplicaID, len(ids))
	for _, id := range ids {
		if st, ok := l.Status(id); ok && st.Role == raftgroup.Leader {
			if to := successor(&st); to != 0 {
				out[id] = to
			}
		}
	}
	return out
}

// successor returns the voter that should lead next, or 0 if none is reachable.
func successor(st *raftgroup.Status) base.ReplicaID {
	var best raftgroup.Progress
	for _, p := range st.Progress {
		inNew, _ := desc.Votes(desc.Replica(st.Descriptor, p.Replica).GetRole())
		if p.Replica != st.Replica && p.Recent && inNew && (best.Replica == 0 || p.Match > best.Match) {
			best = p
		}
	}
	return best.Replica
}
