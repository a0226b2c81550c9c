package shards

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// slowFences gives more time to a copy that exceeds fenceTimeout again and again. On an overloaded machine every call
// may take longer, and the shard would never get a leader. The rounds of the election must stay short, because another
// copy may return meanwhile. So a long call spans several rounds, and each of them waits for it for fenceTimeout.
//
// It is safe for concurrent use.
type slowFences struct {
	mu sync.Mutex
	// An answer is valid only for the term and the descriptor with which it was requested.
	term       uint64
	descriptor *metapb.RangeDescriptor
	replicas   map[uint64]*slowFence // by the ID of the replica; only those that have timed out
}

// slowFence is the state of one replica. slowFences.mu guards it.
type slowFence struct {
	timeouts  int
	answer    chan fenceAnswer // of the long call; nil if there is none, or if a round has taken its answer
	startedAt time.Time        // of the long call
}

// fence fences a replica by means of call, which takes the time limit. It returns within about fenceTimeout.
func (s *slowFences) fence(
	h *host, f leadership.Facts, r *metapb.Replica, call func(time.Duration) fenceAnswer,
) fenceAnswer {
	node := base.NodeID(r.NodeId)
	state, isUp := s.find(f, r), node == h.node || h.store.SupportedBy(node)
	if state == nil || !isUp {
		began := time.Now()
		a := call(fenceTimeout)
		if a.err != nil && isUp && time.Since(began) > fenceTimeout/2 { // the error's type depends on who has noticed
			s.recordTimeout(f, r)
		}
		return a
	}
	s.mu.Lock()
	isOutdated := time.Since(state.startedAt) > slowFenceTimeout+fenceTimeout // no round has waited for the answer
	if state.answer == nil || isOutdated {
		answer := make(chan fenceAnswer, 1)
		state.answer, state.startedAt = answer, time.Now()
		h.wg.Go(func() { answer <- call(slowFenceTimeout) })
	}
	answer := state.answer
	s.mu.Unlock()
	select {
	case a := <-answer:
		s.mu.Lock()
		defer s.mu.Unlock()
		if state.answer == answer {
			state.answer = nil
		}
		return a
	case <-time.After(fenceTimeout):
		return fenceAnswer{replica: r, err: context.DeadlineExceeded}
	}
}

// find returns the state of a replica that has used up its short calls, or nil.
func (s *slowFences) find(f leadership.Facts, r *metapb.Replica) *slowFence {
	s.mu.Lock()
	defer s.mu.Unlock()
	state := s.replicas[r.ReplicaId]
	if state == nil || state.timeouts < maxShortFences || !s.isAbout(f) {
		return nil
	}
	return state
}

func (s *slowFences) recordTimeout(f leadership.Facts, r *metapb.Replica) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.isAbout(f) {
		s.term, s.descriptor, s.replicas = f.Term, f.Descriptor, map[uint64]*slowFence{}
	}
	if s.replicas[r.ReplicaId] == nil {
		s.replicas[r.ReplicaId] = &slowFence{}
	}
	s.replicas[r.ReplicaId].timeouts++
}

// isAbout reports whether the state belongs to the election with the given facts. s.mu is held.
func (s *slowFences) isAbout(f leadership.Facts) bool {
	return s.term == f.Term && proto.Equal(s.descriptor, f.Descriptor)
}
