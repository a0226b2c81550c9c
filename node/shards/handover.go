package shards

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// handOver is a requested change of the leader.
type handOver struct {
	target  base.ReplicaID
	until   time.Time // when the request expires
	retryAt time.Time // after a failed Yield, requests are ignored until then, so that the shard can serve
	forced  bool      // the hand-over proceeds even if the successor has an obstacle
	release func()    // releases the slot in Shards.handOvers; idempotent
	refusal string    // the error of the last PrepareYield; used only by the copy's steps
}

// successor returns the replica that should lead, or 0.
func (h *handOver) successor() base.ReplicaID {
	if h.target == 0 || time.Now().After(h.until) {
		return 0
	}
	return h.target
}

func (s *Shards) requestHandOver(id base.RangeID, to base.ReplicaID, forced bool) bool {
	c := s.findCopy(id)
	if c == nil || leadership.FollowsUpstream(s.descriptorOf(c)) {
		return false
	}
	c.mu.Lock()
	st, _ := s.store.State(id)
	start := st.Role == raftgroup.Leader && c.handOver.successor() == 0 && !time.Now().Before(c.handOver.retryAt)
	if start {
		c.handOver.target, c.handOver.until, c.handOver.forced = to, time.Now().Add(handOverTimeout), forced
	} else if forced && c.handOver.successor() == to {
		c.handOver.forced = true
	}
	c.mu.Unlock()
	if start {
		s.wake(c)
	}
	return true
}

// startHandOver hands a shard over to any voter whose copy has caught up and has no obstacle, and reports whether a
// hand-over is in progress. The choice spreads the shards of a node over the other nodes. An optional filter reduces
// the candidates further.
func (s *Shards) startHandOver(
	ctx context.Context, c *localCopy, filter func(candidates []*metapb.Replica, otherVoters int) []*metapb.Replica,
) bool {
	st, _ := s.store.State(c.id)
	if st.Role != raftgroup.Leader {
		return false
	}
	c.mu.Lock()
	pending := c.handOver.successor() != 0
	c.mu.Unlock()
	view := s.store.View(c.id)
	if view == nil || view.Descriptor.Shard.Paused {
		return false
	}
	if pending {
		return true
	}
	lagging, err := s.Lagging(ctx, view.Descriptor)
	if err != nil {
		return false
	}
	var candidates []*metapb.Replica
	otherVoters, obstacles := 0, s.Obstacles(view.Descriptor)
	for _, r := range view.Descriptor.Replicas {
		id := base.ReplicaID(r.ReplicaId)
		if inNew, _ := desc.Votes(r.Role); !inNew || id == st.Replica || r.Kind == desc.Witness {
			continue
		}
		otherVoters++
		if s.store.SupportedBy(base.NodeID(r.NodeId)) && !slices.Contains(lagging, id) &&
			obstacles[id] == "" {
			candidates = append(candidates, r)
		}
	}
	if filter != nil {
		candidates = filter(candidates, otherVoters)
	}
	return len(candidates) > 0 && s.HandOver(c.id, base.ReplicaID(candidates[int(c.shard)%len(candidates)].ReplicaId))
}

// yield stops the leading copy, so that its successor can take over.
func (s *Shards) yield(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	d := f.Descriptor
	epoch, to := shard.Epoch(d.ShardLeader.Epoch), s.member(c, d, desc.Replica(d, step.To))
	// An obstacle may also appear during the preparation, which can take a minute.
	if s.cancelIfUnfit(c, f, step.To) || !s.prepareYield(ctx, c, f, to) || s.cancelIfUnfit(c, f, step.To) {
		return nil
	}
	s.store.KeepAwake(c.id) // wake the range now, while the copy still serves clients
	if !s.acquireSlot(ctx, c) || desc.ModeOf(f.Descriptor) == desc.ModeDataless && !s.askSuccessor(c, f, step.To) {
		return nil
	}
	c.setServing(nil)
	ctx, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()
	if c.group.IsDataless() {
		defer time.AfterFunc(ownerSlotTimeout, c.releaseSlot).Stop()
	}
	at, err := c.group.Storage.Yield(ctx, c.shard, epoch, to)
	if err != nil {
		s.cfg.Logger.Info("hand-over failed; the leader continues", "shard", c.shardName, "reason", reasonOf(err))
		c.releaseSlot()
	}
	c.updateUnlessRestarted(func() {
		if err != nil {
			c.handOver.retryAt = time.Now().Add(transferRetry)
		}
		if err != nil || desc.ModeOf(f.Descriptor) == desc.ModeSelfElecting {
			c.handOver.target = 0
			c.core.OnYielded(step.Epoch, nil)
			return
		}
		// Extend the request, because only the chosen successor is known to hold all writes.
		c.handOver.until = time.Now().Add(handOverTimeout)
		c.core.OnYielded(step.Epoch, new(positionOf(at)))
	})
	return nil
}

// cancelIfUnfit ends the request for a hand-over if the successor could not take over, and reports whether it did.
func (s *Shards) cancelIfUnfit(c *localCopy, f leadership.Facts, to base.ReplicaID) bool {
	if s.Obstacles(f.Descriptor)[to] == "" {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.handOver.forced {
		c.handOver.target = 0
	}
	return !c.handOver.forced
}

// prepareYield lets the storage do the slow part of a hand-over. That time does not count against the deadline of the
// hand-over. If the storage refuses, prepareYield pauses before it cancels the hand-over. Otherwise the requester would
// retry in a tight loop.
func (s *Shards) prepareYield(ctx context.Context, c *localCopy, f leadership.Facts, to shard.Member) (ok bool) {
	supervisor, ok := c.group.Storage.(shard.Supervisor)
	if !ok {
		return true
	}
	call, cancel := context.WithTimeout(ctx, prepareTimeout)
	defer cancel()
	c.updateUnlessRestarted(func() { c.handOver.until = time.Now().Add(prepareTimeout) })
	err := supervisor.PrepareYield(call, c.shard, shard.Epoch(f.Descriptor.ShardLeader.Epoch), to)
	if err != nil && s.failOverIfForced(ctx, c, f, err) {
		return false
	}
	if reason := reasonOf(err); ctx.Err() == nil && reason != c.handOver.refusal {
		c.handOver.refusal = reason
		if err != nil {
			s.recordEvent(c.shardName, &clusterpb.Event{
				Kind:    clusterpb.Kind_KIND_REFUSED,
				Message: "cannot hand over: " + reason,
			})
		}
	}
	if err != nil {
		select {
		case <-time.After(transferRetry):
		case <-ctx.Done():
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.handOver.until = time.Now().Add(handOverTimeout)
	if err != nil {
		c.handOver.target = 0
	}
	return err == nil
}

// failOverIfForced is called when the leader's storage has failed a call that precedes Yield. If the hand-over is
// forced, and the reports blame the leader's copy and not the successor's, it ends the epoch and returns true. The
// successor then starts an ordinary election, which needs no answer from this storage. The successor need not
// have caught up, because the election finds every acknowledged write. With asynchronous acknowledgements it does not,
// so such a leader continues.
func (s *Shards) failOverIfForced(ctx context.Context, c *localCopy, f leadership.Facts, cause error) bool {
	mode := desc.ModeOf(f.Descriptor)
	if errors.Is(ctx.Err(), context.Canceled) || f.Descriptor.Shard.Paused ||
		mode == desc.ModeSelfElecting || mode == desc.ModeAsync {
		return false
	}
	c.mu.Lock()
	id := c.handOver.target
	to := desc.Replica(f.Descriptor, id)
	// The request may have expired during the call.
	forced := c.handOver.forced && (f.Successor != 0 || c.handOver.successor() != 0)
	proceed := forced && c.status.Obstacle != "" && to != nil && desc.CanLead(f.Descriptor, to) &&
		!slices.Contains(f.Down, id) && c.peerObstacles[id].reason == ""
	if proceed {
		c.handOver.until = time.Now().Add(handOverTimeout)
	}
	c.mu.Unlock()
	if proceed {
		s.onFailed(c, "a forced transfer has ended the epoch, because the copy cannot hand over: "+reasonOf(cause))
	}
	return proceed
}

// askSuccessor reports whether a replica would take a dataless shard now, and otherwise cancels the hand-over. A
// cancelled function cannot be resumed, so the owner must not yield to a node that is stopping or still starting. Fence
// at the present epoch asks that question, and changes nothing.
func (s *Shards) askSuccessor(c *localCopy, f leadership.Facts, to base.ReplicaID) bool {
	err := s.fenceReplica(c, f, desc.Replica(f.Descriptor, to)).err
	if err == nil {
		return true
	}
	c.releaseSlot()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.handOver.target = 0
	if c.peerObstacles == nil {
		c.peerObstacles = map[base.ReplicaID]obstacle{}
	}
	if now := time.Now(); now.After(c.peerObstacles[to].until) {
		c.peerObstacles[to] = obstacle{reasonOf(err), now.Add(obstacleInterval)}
	}
	return false
}

// acquireSlot limits the number of concurrent hand-overs. A shard serves no clients during its hand-over, and too many
// at once would prolong each outage. It returns false if the request has expired.
func (s *Shards) acquireSlot(ctx context.Context, c *localCopy) bool {
	weight := int64(1)
	if c.group.IsDataless() {
		weight = idleHandOvers
		if s.stopping.Load() || s.latestStatus(c.id).Obstacle != "" {
			weight /= ownerHandOvers
		}
	} else if s.store.Rate(c.id) > 0 {
		weight = idleHandOvers // a shard in use takes as much room as this many idle ones
	}
	c.mu.Lock()
	ctx, cancel := context.WithDeadline(ctx, c.handOver.until)
	c.mu.Unlock()
	defer cancel()
	if s.handOvers.Acquire(ctx, weight) != nil {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.handOver.release = sync.OnceFunc(func() { s.handOvers.Release(weight) })
	time.AfterFunc(handOverSlotTimeout, c.handOver.release)
	return true
}

func (c *localCopy) releaseSlot() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.handOver.release != nil {
		c.handOver.release()
		c.handOver.release = nil
	}
}
