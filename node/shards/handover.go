package shards

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/stall"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// handOver carries out a requested change of the leader.
type handOver struct {
	copy       *copyState
	registry   *registry
	successors *successors
	blockage   *blockage
	fencer     *fencer

	// These fields describe the request. copy.mu guards them, except for refusal.
	target  base.ReplicaID
	until   time.Time // when the request expires
	retryAt time.Time // after a failed Yield, requests are ignored until then, so that the shard can serve
	since   time.Time // of the latest call of start; the successor is asked again if its answer is older
	forced  bool      // the hand-over proceeds even if the successor has an obstacle
	release func()    // releases the slot in host.handOvers; idempotent
	refusal string    // the error of the last PrepareYield; used only by the copy's steps

	// preparingSince is when the running call of PrepareYield has started, or zero. The request does not expire
	// meanwhile. copy.mu guards it.
	preparingSince time.Time
	// abandonedAt is when Shards.HandOverLeaders has last given up on the shard. copy.mu guards it.
	abandonedAt time.Time
}

// successor returns the replica that should lead, or 0. copy.mu is held.
func (h *handOver) successor() base.ReplicaID {
	if h.target == 0 || h.preparingSince.IsZero() && time.Now().After(h.until) {
		return 0
	}
	return h.target
}

// request implements Shards.HandOver and Shards.ForceHandOver.
func (h *handOver) request(to base.ReplicaID, forced bool) bool {
	c := h.copy
	if leadership.FollowsUpstream(c.descriptor()) {
		return false
	}
	if h.blockage.holdsUpHandOver(to, forced) {
		return true
	}
	c.mu.Lock()
	st, _ := c.host.store.State(c.id)
	start := st.Role == raftgroup.Leader && h.successor() == 0 && !time.Now().Before(h.retryAt)
	if start {
		h.target, h.until, h.forced = to, time.Now().Add(handOverTimeout), forced
	} else if forced && h.successor() == to {
		h.forced = true
	}
	c.mu.Unlock()
	if start {
		c.wake()
	}
	return true
}

// onLeadershipLost ends the request. copy.mu is held.
func (h *handOver) onLeadershipLost() { h.target = 0 }

// abandon records that the hand-overs have made no progress, if this node still leads the shard.
func (h *handOver) abandon() {
	c := h.copy
	if !c.isListedAsLeader() {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	h.abandonedAt = time.Now()
}

// isAbandoned reports whether abandon has recorded a failure within abandonMemory, and this node still leads the shard.
func (h *handOver) isAbandoned() bool {
	c := h.copy
	c.mu.Lock()
	isRecent := time.Since(h.abandonedAt) < abandonMemory
	c.mu.Unlock()
	return isRecent && c.isListedAsLeader()
}

// checkAll asks all other copies whether they could take over, if this node leads the shard. It returns the time since
// which their answers count.
func (h *handOver) checkAll(ctx context.Context) (since time.Time) {
	c := h.copy
	since = recently()
	st, _ := c.host.store.State(c.id)
	if d := c.descriptor(); d != nil && st.Role == raftgroup.Leader {
		h.successors.refresh(ctx, d, since, true /* toLead */, isCopy)
	}
	return since
}

// startDespiteLag hands a shard over to the fit copy that lags least, which can catch up while Yield holds the writes
// back. It asks the other copies. It reports whether a hand-over is in progress, or may still be possible because the
// descriptor could not be read.
func (h *handOver) startDespiteLag(ctx context.Context) bool {
	c := h.copy
	view, err := c.loadView()
	if st, _ := c.host.store.State(c.id); view == nil || st.Role != raftgroup.Leader {
		return err != nil
	}
	d := view.Descriptor
	obstacles := h.successors.known(d, h.checkAll(ctx))
	status := c.latestStatus()
	lags := map[base.ReplicaID]leadership.Lag{}
	for _, r := range d.Replicas {
		id, node := base.ReplicaID(r.ReplicaId), base.NodeID(r.NodeId)
		if c.host.store.SupportedBy(node) && obstacles[id] == "" {
			f := follower(&status, r)
			lags[id] = leadership.Lag{CaughtUp: f.CaughtUp, Stalled: f.Stalled, Bytes: f.BytesLeft}
		}
	}
	to := leadership.ClosestSuccessor(d, lags)
	return to != 0 && h.request(to, false /* forced */)
}

// start hands a shard over to any voter whose copy has caught up and has no obstacle, and reports whether a
// hand-over is in progress. The choice spreads the shards of a node over the other nodes. It avoids the copies that
// have reported an obstacle since the given time. An optional filter reduces the candidates further.
func (h *handOver) start(
	ctx context.Context, since time.Time, filter func(candidates []*metapb.Replica, otherVoters int) []*metapb.Replica,
) bool {
	c := h.copy
	st, _ := c.host.store.State(c.id)
	if st.Role != raftgroup.Leader {
		return false
	}
	c.mu.Lock()
	pending := h.successor() != 0
	h.since = since
	c.mu.Unlock()
	view := c.host.store.View(c.id)
	if view == nil || view.Descriptor.Shard.Paused || h.blockage.holdsUpHandOver(0 /* to */, false /* forced */) {
		return false
	}
	if pending {
		return true
	}
	lagging, err := c.lagging(ctx, view.Descriptor)
	if err != nil {
		return false
	}
	var candidates []*metapb.Replica
	otherVoters, obstacles := 0, h.successors.known(view.Descriptor, since)
	for _, r := range view.Descriptor.Replicas {
		id := base.ReplicaID(r.ReplicaId)
		if inNew, _ := desc.Votes(r.Role); !inNew || id == st.Replica || r.Kind == desc.Witness {
			continue
		}
		otherVoters++
		if c.host.store.SupportedBy(base.NodeID(r.NodeId)) && !slices.Contains(lagging, id) && obstacles[id] == "" {
			candidates = append(candidates, r)
		}
	}
	if filter != nil {
		candidates = filter(candidates, otherVoters)
	}
	if len(candidates) == 0 {
		return false
	}
	return h.request(base.ReplicaID(candidates[int(c.shard)%len(candidates)].ReplicaId), false /* forced */)
}

// yield stops the leading copy, so that its successor can take over.
func (h *handOver) yield(ctx context.Context, f leadership.Facts, step leadership.Step) error {
	c := h.copy
	d := f.Descriptor
	assert.Debug(step.To != f.Replica, "a copy hands over to itself")
	assert.Debug(d.ShardLeader.GetReplicaId() == uint64(f.Replica), "a copy hands over that does not lead")
	assert.Debug(!d.Shard.Paused, "the leader of a paused shard hands over")
	epoch, to := shard.Epoch(d.ShardLeader.Epoch), c.describeReplica(d, desc.Replica(d, step.To))
	if h.cancelIfUnfit(ctx, f, step.To) || !h.prepareYield(ctx, f, to) || h.cancelIfUnfit(ctx, f, step.To) {
		return nil
	}
	c.host.store.KeepAwake(c.id) // wake the range now, while the copy still serves clients
	if !h.acquireSlot(ctx) || desc.ModeOf(f.Descriptor) == desc.ModeDataless && !h.askSuccessor(f, step.To) {
		return nil
	}
	c.stopServingForYield(uint64(epoch))
	ctx, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()
	if c.group.IsDataless() {
		defer time.AfterFunc(ownerSlotTimeout, h.releaseSlot).Stop()
	}
	assert.Debug(c.serving.Load() == nil, "a copy yields while it may serve")
	at, err := c.group.Storage.Yield(ctx, c.shard, epoch, to)
	if err != nil {
		c.host.logger.Info("hand-over failed; the leader continues", "shard", c.shardName, "reason", reasonOf(err))
		h.releaseSlot()
	}
	c.updateUnlessRestarted(func() {
		if err != nil {
			h.retryAt = time.Now().Add(transferRetry)
			h.target = 0
			c.core.OnYielded(step.Epoch, nil)
			return
		}
		// Extend the request, because only the chosen successor is known to hold all writes.
		h.until = time.Now().Add(handOverTimeout)
		c.core.OnYielded(step.Epoch, new(positionOf(at)))
	})
	return nil
}

// endAttempt ends the request, and ignores further ones for a moment. A database that elects its own leaders needs that
// time for its election.
func (h *handOver) endAttempt() {
	h.copy.mu.Lock()
	defer h.copy.mu.Unlock()
	h.target, h.retryAt = 0, time.Now().Add(transferRetry)
}

// cancelIfUnfit ends the request for a hand-over if the successor could not take over, or if the leader is blocked. It
// reports whether it did. A fault may also appear during the preparation, so yield calls it twice.
func (h *handOver) cancelIfUnfit(ctx context.Context, f leadership.Facts, to base.ReplicaID) bool {
	c := h.copy
	began, since := time.Now(), recently()
	c.mu.Lock()
	if h.since.After(since) { // start ignores older answers, and would choose the same successor again and again
		since = h.since
	}
	c.mu.Unlock()
	obstacle := h.successors.check(ctx, f.Descriptor, to, since)
	c.mu.Lock()
	h.until = h.until.Add(time.Since(began))
	cancelled := obstacle != "" && !h.forced || h.blockage.explain() != ""
	if cancelled {
		h.target = 0
	}
	c.mu.Unlock()
	if cancelled {
		c.host.observer.OnShardChanged(c.id)
	}
	return cancelled || ctx.Err() != nil
}

// prepareYield lets the storage do the slow part of a hand-over. That time does not count against the deadline of the
// hand-over. If the storage refuses, prepareYield pauses before it cancels the hand-over. Otherwise the requester would
// retry in a tight loop.
func (h *handOver) prepareYield(ctx context.Context, f leadership.Facts, to shard.Member) (ok bool) {
	c := h.copy
	supervisor, ok := c.group.Storage.(shard.Supervisor)
	if !ok {
		return true
	}
	call, cancel := c.group.withStallTimeout(ctx, prepareTimeout, c.shard)
	defer cancel()
	h.setPreparingSince(time.Now())
	defer h.setPreparingSince(time.Time{})
	err := supervisor.PrepareYield(call, c.shard, shard.Epoch(f.Descriptor.ShardLeader.Epoch), to)
	err = stall.Explain(call, err)
	if err != nil && h.failOverIfForced(ctx, f, err) {
		return false
	}
	if reason := reasonOf(err); ctx.Err() == nil && reason != h.refusal {
		h.refusal = reason
		if err != nil {
			c.host.recordEvent(c.shardName, &clusterpb.Event{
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
	h.until = time.Now().Add(handOverTimeout)
	if err != nil {
		h.target = 0
	}
	return err == nil
}

func (h *handOver) setPreparingSince(t time.Time) {
	h.copy.mu.Lock()
	defer h.copy.mu.Unlock()
	h.preparingSince = t
}

// failOverIfForced is called when the leader's storage has failed a call that precedes Yield. If the hand-over is
// forced, and the reports blame the leader's copy and not the successor's, it ends the epoch and returns true. The
// successor then starts an ordinary election, which needs no answer from this storage. The successor need not
// have caught up, because the election finds every acknowledged write. With asynchronous acknowledgements it does not,
// so such a leader continues.
func (h *handOver) failOverIfForced(ctx context.Context, f leadership.Facts, cause error) bool {
	c := h.copy
	mode := desc.ModeOf(f.Descriptor)
	if errors.Is(ctx.Err(), context.Canceled) || f.Descriptor.Shard.Paused || mode == desc.ModeAsync {
		return false
	}
	c.mu.Lock()
	id := h.target
	to := desc.Replica(f.Descriptor, id)
	// The request may have expired during the call.
	forced := h.forced && (f.Successor != 0 || h.successor() != 0)
	c.mu.Unlock()
	if !forced || to == nil || !desc.CanLead(f.Descriptor, to) || slices.Contains(f.Down, id) ||
		h.successors.ownObstacle() == "" {
		return false
	}
	askedAt := time.Now()
	h.successors.ask(c.host.ctx, to, true /* toLead */) // ctx may have expired in the failed call
	if h.successors.reported(to, askedAt) != "" {
		return false
	}
	c.mu.Lock()
	h.until = time.Now().Add(handOverTimeout)
	c.mu.Unlock()
	const reason = "a forced transfer has ended the epoch, because the copy cannot hand over: "
	c.driver.onFailed(reason + reasonOf(cause))
	return true
}

// askSuccessor reports whether a replica would take a dataless shard now, and otherwise cancels the hand-over. A
// cancelled function cannot be resumed, so the owner must not yield to a node that is stopping or still starting. Fence
// at the present epoch asks that question, and changes nothing.
func (h *handOver) askSuccessor(f leadership.Facts, to base.ReplicaID) bool {
	err := h.fencer.fenceReplica(h.copy.host.ctx, f, desc.Replica(f.Descriptor, to), fenceTimeout).err
	if err == nil {
		return true
	}
	h.releaseSlot()
	h.copy.mu.Lock()
	defer h.copy.mu.Unlock()
	h.target = 0
	h.successors.onRefusal(to, reasonOf(err))
	return false
}

// acquireSlot limits the number of concurrent hand-overs. A shard serves no clients during its hand-over, and too many
// at once would prolong each outage. It returns false if the request has expired.
func (h *handOver) acquireSlot(ctx context.Context) bool {
	c := h.copy
	weight := int64(1)
	if c.group.IsDataless() {
		weight = idleHandOvers
		if c.host.stopsSoon() || h.successors.ownObstacle() != "" {
			weight /= ownerHandOvers
		}
	} else if c.host.store.Rate(c.id) > 0 {
		weight = idleHandOvers // a shard in use takes as much room as this many idle ones
		if c.host.isDraining() {
			weight = max(1, weight/drainHandOvers(h.registry.len()))
		}
	}
	assert.Debug(0 < weight && weight <= idleHandOvers, "a hand-over takes no room, or more than may exist")
	c.mu.Lock()
	ctx, cancel := context.WithDeadline(ctx, h.until)
	c.mu.Unlock()
	defer cancel()
	if c.host.handOvers.Acquire(ctx, weight) != nil {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	h.release = sync.OnceFunc(func() { c.host.handOvers.Release(weight) })
	time.AfterFunc(handOverSlotTimeout, h.release)
	return true
}

// drainHandOvers returns the number of busy shards that count as one while a node with so many copies is drained.
func drainHandOvers(copies int) int64 {
	return int64(min(max(copies/copiesPerDrainHandOver, 1), maxDrainHandOvers))
}

func (h *handOver) releaseSlot() {
	h.copy.mu.Lock()
	defer h.copy.mu.Unlock()
	if h.release != nil {
		h.release()
		h.release = nil
	}
}
