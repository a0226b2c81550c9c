package shards

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// floorKeeper raises the floor of an asynchronous shard that the local copy leads, as a leadership.LagWatch decides.
// It works beside the copy's steps, because a step may be waiting for the very followers that lag. While all voters
// have caught up, or lack nothing that the floor does not cover, it has no timer and sends no message.
type floorKeeper struct {
	copy *copyState

	// copy.mu guards these fields.
	led     *ledEpoch // nil unless the copy serves an asynchronous shard whose loss is limited
	polling bool      // a call of poll is scheduled or running
	// wait and command describe an election of the local replica that waits because of the floor, or are empty.
	wait, command string
}

// ledEpoch is the state of a floorKeeper in one epoch.
type ledEpoch struct {
	epoch, term uint64
	maxLoss     time.Duration
	watch       leadership.LagWatch
	isObserved  bool          // the watch has got a status
	reported    []base.NodeID // the stale voters that an event has named since all voters last had caught up
}

// onStep brings the keeper up to date with the facts of a step. copy.mu is held.
func (k *floorKeeper) onStep(f leadership.Facts) {
	c, d := k.copy, f.Descriptor
	k.wait, k.command = c.core.FloorWait(f), ""
	if k.wait != "" {
		k.command = leadership.RecoverCommand(d)
	}
	maxLoss, isLimited := policy.MaxLoss(f.Policy)
	if desc.ModeOf(d) != desc.ModeAsync || !isLimited || !c.core.Serves(f) {
		k.led = nil
		return
	}
	if k.led == nil || k.led.epoch != d.ShardLeader.Epoch {
		k.led = &ledEpoch{epoch: d.ShardLeader.Epoch, term: f.Term}
		c.group.monitor.notify(c.shard) // a follower that never connects causes no call of Notify
	}
	k.led.maxLoss = maxLoss
	k.led.watch.OnDescriptor(d, f.Replica)
}

// onStatus passes the latest status of the copy to the watch. copy.mu is held.
func (k *floorKeeper) onStatus() {
	c, st := k.copy, &k.copy.status
	if k.led == nil || !st.Held.Whole {
		return
	}
	now := leadership.Sample{Position: positionOf(st.Held.Position), At: c.host.store.Now()}
	isCutOff := func(c shard.Condition) bool { return c.Kind == cutOffKind }
	if !k.led.isObserved && slices.ContainsFunc(st.Conditions, isCutOff) {
		k.led.watch.OnOpening(now.Position)
	}
	k.led.isObserved = true
	k.led.watch.OnStatus(now, k.led.maxLoss, func(id base.ReplicaID) leadership.Progress {
		i := slices.IndexFunc(st.Followers, func(f shard.Follower) bool { return f.Replica == uint64(id) })
		if i < 0 || !st.Followers[i].CaughtUp || st.FollowersOutdated {
			return leadership.Progress{}
		}
		return leadership.Progress{CaughtUp: true, HasAll: st.Followers[i].BytesLeft == 0}
	})
	if !k.led.watch.Lags() {
		k.led.reported = nil
	}
	k.schedulePoll()
}

// lags reports whether a voter of a shard that the copy leads has not caught up. The monitor then reads the status of
// an active copy every second, so that the keeper learns of new writes.
func (k *floorKeeper) lags() bool {
	k.copy.mu.Lock()
	defer k.copy.mu.Unlock()
	return k.led != nil && k.led.watch.Lags()
}

// isStale reports whether the floor would keep another copy from taking over, as far as the leader knows. copy.mu is
// held.
func (k *floorKeeper) isStale(f leadership.Facts, r *metapb.Replica) (known leadership.Position, _ bool) {
	if k.led == nil || follower(&k.copy.status, r).CaughtUp {
		return known, false
	}
	known = k.led.watch.Known(base.ReplicaID(r.ReplicaId))
	return known, leadership.FloorObstacle(f, known) != ""
}

// schedulePoll starts the timer if it is needed. copy.mu is held.
func (k *floorKeeper) schedulePoll() {
	if !k.polling && k.led != nil && k.copy.serving.Load() != nil && k.led.watch.Pending() {
		k.polling = true
		time.AfterFunc(floorInterval, func() { k.copy.host.spawn(k.poll) })
	}
}

func (k *floorKeeper) poll() {
	c := k.copy
	c.group.monitor.notify(c.shard)
	c.mu.Lock()
	led := k.led
	c.mu.Unlock()
	if led != nil {
		now := c.host.store.Now() // the answers must be at least as new as the decision
		k.askVoters(led, now)
		k.raiseIfDue(led, now)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	k.polling = false
	k.schedulePoll()
}

// askVoters asks the voters that may be stale for their positions. A voter that does not answer keeps its last known
// position.
func (k *floorKeeper) askVoters(led *ledEpoch, now base.Instant) {
	c := k.copy
	c.mu.Lock()
	nodes := led.watch.ToAsk(now, led.maxLoss)
	c.mu.Unlock()
	ctx, cancel := context.WithTimeout(c.host.ctx, positionTimeout+c.host.store.RoundTrip())
	defer cancel()
	req := &nodepb.ReadPositionRequest{RangeId: uint64(c.id), Shard: uint32(c.shard)}
	var calls sync.WaitGroup
	for _, node := range nodes {
		if !c.host.store.SupportedBy(node) {
			continue
		}
		calls.Go(func() {
			resp, err := nodepb.NewShardsClient(c.host.router.Conn(node)).ReadPosition(ctx, req)
			if err == nil {
				c.mu.Lock()
				defer c.mu.Unlock()
				led.watch.OnPosition(node, leadership.PositionOf(resp.Position))
			}
		})
	}
	calls.Wait()
}

// raiseIfDue commits a new floor. If that fails, the next poll tries again.
func (k *floorKeeper) raiseIfDue(led *ledEpoch, now base.Instant) {
	c := k.copy
	c.mu.Lock()
	maxLoss := led.maxLoss
	floor, due := led.watch.Due(now, maxLoss)
	stale := led.watch.ToAsk(now, maxLoss)
	c.mu.Unlock()
	if !due || c.serving.Load() == nil {
		return
	}
	ctx, cancel := context.WithTimeout(c.host.ctx, base.RequestTimeout)
	defer cancel()
	reachedAt := time.Now().Add(-c.host.store.Now().Sub(floor.At))
	change := &kvpb.ChangeShard{Floor: &kvpb.RaiseFloor{
		Epoch:             led.epoch,
		Position:          floor.Position.Proto(),
		ReachedUnixMicros: reachedAt.UnixMicro(),
	}}
	cmd := &kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: change}}
	if err := c.proposeInTerm(ctx, led.term, cmd); err != nil {
		c.host.logger.Warn("cannot record that a copy is stale", "shard", c.shardName, "reason", reasonOf(err))
		return
	}
	c.mu.Lock()
	led.watch.OnRaised(floor.Position, now)
	stale = slices.DeleteFunc(stale, func(n base.NodeID) bool { return slices.Contains(led.reported, n) })
	led.reported = append(led.reported, stale...)
	c.mu.Unlock()
	for _, node := range stale {
		c.host.recordEvent(c.shardName, &clusterpb.Event{
			Kind:       clusterpb.Kind_KIND_COPY_STALE,
			Epoch:      led.epoch,
			PeerNodeId: uint64(node),
			Message: fmt.Sprintf("the copy on %s lags by more than max_loss=%s, so it cannot take over until it "+
				"has caught up", node, policy.FormatDuration(maxLoss)),
		})
	}
}

// onLeadershipLost ends the keeper's work. copy.mu is held.
func (k *floorKeeper) onLeadershipLost() { k.led, k.wait, k.command = nil, "", "" }
