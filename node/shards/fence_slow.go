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
	timeouts int        // of short and of long calls
	call     *longFence // nil if there is none, or if a round has taken its answer
}

// longFence is a call that spans several rounds.
type longFence struct {
	answer chan fenceAnswer
	expiry *time.Timer // cancels the call if no round has waited for it for longFenceExpiry
}

// fence fences a replica by means of call. It returns within about fenceTimeout.
func (s *slowFences) fence(
	h *host, f leadership.Facts, r *metapb.Replica, call func(context.Context, time.Duration) fenceAnswer,
) fenceAnswer {
	node := base.NodeID(r.NodeId)
	state, isUp := s.find(f, r), node == h.node || h.store.SupportedBy(node)
	if state == nil || !isUp {
		began := time.Now()
		a := call(h.ctx, fenceTimeout)
		if isUp && a.hasTimedOut(began, fenceTimeout) {
			s.recordTimeout(f, r)
		}
		return a
	}
	long := s.joinLongCall(h, state, call)
	select {
	case a := <-long.answer:
		s.mu.Lock()
		defer s.mu.Unlock()
		if state.call == long {
			state.call = nil
		}
		return a
	case <-time.After(fenceTimeout):
		return fenceAnswer{replica: r, err: context.DeadlineExceeded}
	}
}

// joinLongCall returns the long call of a replica, and postpones its expiry. It starts a call if there is none, or if
// the last one has expired. The time limit doubles with each long call that has timed out.
func (s *slowFences) joinLongCall(
	h *host, state *slowFence, call func(context.Context, time.Duration) fenceAnswer,
) *longFence {
	s.mu.Lock()
	defer s.mu.Unlock()
	if state.call != nil && state.call.expiry.Stop() {
		state.call.expiry.Reset(longFenceExpiry)
		return state.call
	}
	ctx, cancel := context.WithCancel(h.ctx)
	long := &longFence{answer: make(chan fenceAnswer, 1), expiry: time.AfterFunc(longFenceExpiry, cancel)}
	state.call = long
	limit := base.Backoff{Min: longFenceTimeout, Max: longCallTimeout}.After(state.timeouts - maxShortFences + 1)
	h.wg.Go(func() {
		began := time.Now()
		a := call(ctx, limit)
		if a.hasTimedOut(began, limit) {
			s.mu.Lock()
			state.timeouts++
			s.mu.Unlock()
		}
		long.answer <- a
	})
	return long
}

// hasTimedOut reports whether a call has failed after most of its time. The type of the error does not tell, because it
// depends on who has noticed the deadline.
func (a fenceAnswer) hasTimedOut(began time.Time, limit time.Duration) bool {
	return a.err != nil && time.Since(began) > limit/2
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
