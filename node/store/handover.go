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

// onLeadershipLost records that this node no longer leads a range.
func (h *handover) onLeadershipLost(id base.RangeID) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if _, ok := h.pending[id]; !ok {
		return
	}
	delete(h.pending, id)
	if len(h.pending) == 0 {
		close(h.done)
	}
}

// HandOver transfers the leadership of every range that this node leads to the reachable voter with the longest log. It
// returns when ctx ends, or when the node leads only ranges that have no such voter. Its cost depends only on the
// number of ranges that this node leads. It leaves the ranges in except alone.
func (s *Store) HandOver(ctx context.Context, except ...base.RangeID) {
	defer s.handover.Store(nil)
	for ctx.Err() == nil {
		h := &handover{pending: s.successors(ctx), done: make(chan struct{})}
		for _, id := range except {
			delete(h.pending, id)
		}
		if len(h.pending) == 0 {
			return
		}
		transfers := maps.Clone(h.pending)
		s.handover.Store(h)
		for id, to := range transfers {
			s.Transfer(id, to)
		}
		retry := time.NewTimer(handOverRetry)
		select {
		case <-h.done:
		case <-retry.C: // Raft may drop a transfer
		case <-ctx.Done():
		}
		retry.Stop()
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
		for batch := range slices.Chunk(ids, handOverBatch) {
			found := make(chan map[base.RangeID]base.ReplicaID, 1)
			if !s.workers[i].mailbox.call(func(l *raftgroup.Loop) { found <- successorsOf(l, batch) }) {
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
		r := desc.Replica(st.Descriptor, p.Replica)
		votesInNewConfig, _ := desc.Votes(r.GetRole())
		eligible := votesInNewConfig && desc.CanLead(st.Descriptor, r)
		if p.Replica != st.Replica && p.Recent && eligible && (best.Replica == 0 || p.Match > best.Match) {
			best = p
		}
	}
	return best.Replica
}
