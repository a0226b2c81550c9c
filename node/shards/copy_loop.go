package shards

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/shards/agentclient"
)

// run takes the steps of a copy until none is left. It retries a failed step with backoff, or when the copy is woken.
func (c *localCopy) run() {
	pause, logged := time.Duration(0), false
	for c.host.ctx.Err() == nil {
		select {
		case <-c.woken:
		default:
		}
		done, err := c.step()
		c.mu.Lock()
		assert.Debug(c.running, "a copy takes steps while wake would start a second goroutine")
		c.waitReason = ""
		if err != nil {
			c.waitReason = reasonOf(err)
		}
		c.conditions.update()
		done = done && err == nil && len(c.woken) == 0
		c.running = !done
		c.mu.Unlock()
		if done {
			return
		}
		if err == nil {
			pause = 0
			continue
		}
		pause = base.RetryBackoff.Next(pause)
		if pause == base.RetryMax && !logged {
			logged = true
			c.host.logger.Info("shard is waiting", "shard", c.shardName, "reason", err)
		}
		select {
		case <-time.After(pause):
		case <-c.woken:
		case <-c.host.ctx.Done():
		}
	}
}

// step takes the next step of a copy. It returns true if no step was left to take.
func (c *localCopy) step() (done bool, err error) {
	ctx, cancel := context.WithCancel(c.host.ctx)
	defer cancel()
	if stopped := c.rebuilder.carryOut(ctx); stopped {
		c.onStorageEnded()
	}
	isOutdated := c.cleanup.refresh()
	if isOutdated {
		c.revokeLateRight()
		return false, c.cleanup.cutOrDrop(ctx)
	}
	view, err := c.loadView()
	if err != nil {
		return false, err
	}
	isWitness := view != nil && desc.ReplicaOn(view.Descriptor, c.host.node).GetKind() == desc.Witness
	if isWitness && c.registration.isOwner() { // the node restarted before it could delete an earlier replica's data
		return false, c.cleanup.drop(ctx, replicaRemoved)
	}
	c.mu.Lock()
	// Read the state under the lock, so that onReplicaChanged cancels the step if the role changes from now on.
	st, ok := c.host.store.State(c.id)
	if removed := c.removed; removed || c.retired || !ok || view == nil {
		c.mu.Unlock()
		if removed && !c.isPartitioned() { // a partitioned copy has been woken, and is outdated in its next step
			c.revokeLateRight()
			return false, c.cleanup.drop(ctx, replicaRemoved)
		}
		return true, nil
	}
	c.role = roleOf(&st)
	c.cancel = cancel
	c.obsolete = false
	leads, campaigns := leadership.Standing(&st, view.Descriptor, view.AppliedIndex, view.AppliedTerm)
	if desc.ModeOf(view.Descriptor) == desc.ModeSelfElecting {
		c.mu.Unlock()
		return c.member.step(ctx, view.Descriptor, st.Replica, role{st.Term, leads})
	}
	f := c.facts(view.Descriptor, st.Replica, role{st.Term, leads})
	f.Campaigns = campaigns
	next := c.core.Next(f)
	c.action = next.Action
	c.generation = view.Descriptor.Generation
	c.inSync.cache(f)
	c.prober.cache(f.Descriptor)
	c.inSync.interruptIfOutdated(st.Descriptor)
	c.replacement.interruptIfStopped(st.Descriptor)
	c.inSync.scheduleReview()
	if !c.core.Serves(f) {
		c.setServing(nil)
	}
	right := c.serving.Load()
	assert.Debug(right == nil || f.Leads && right.epoch == view.Descriptor.ShardLeader.GetEpoch(),
		"a copy may serve at an epoch that it does not lead")
	c.backups.onStep(f)
	c.floor.onStep(f)
	c.mu.Unlock()
	if err := c.replacement.goBackIfAbandoned(ctx, f); err != nil {
		return false, err
	}
	// Transfer, Fence and Promote lead away from a storage that has failed, so they must not depend on its answer.
	if !isWitness && len(c.registration.overlapping()) == 0 && next.Action != leadership.Transfer {
		err := c.setPaused(ctx, view.Descriptor.Shard.Paused)
		findsSuccessor := (next.Action == leadership.Fence || next.Action == leadership.Promote) &&
			!view.Descriptor.Shard.Paused
		// A detached agent needs no retry, because it wakes its copies when it attaches.
		if err != nil && !errors.Is(err, agentclient.ErrDetached) && !findsSuccessor {
			return false, err
		}
	}
	return c.carryOut(ctx, f, next)
}

// revokeLateRight ends the serving of a copy that has no replica any more. onReplicaChanged has done so already, but a
// Lead that was about to end may have granted the right again.
func (c *localCopy) revokeLateRight() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.setServing(nil)
}

// carryOut takes a step that the state machine has chosen. It returns true if the copy has nothing to do or wait for.
func (c *localCopy) carryOut(ctx context.Context, f leadership.Facts, next leadership.Step) (done bool, err error) {
	assert.Debug(f.Leads || !needsRaftLeader(next.Action), "a follower takes a step of the range's leader")
	assert.Debug(c.isShardOf(f.Descriptor), "a copy takes a step of another shard")
	assert.Debug(!desc.IsStopped(f.Descriptor) || next.Action != leadership.Lead && next.Action != leadership.Follow,
		"a copy of a stopped shard is started")
	switch next.Action {
	case leadership.Fence:
		return false, c.fencer.fenceAll(ctx, f, next)
	case leadership.Propose:
		return false, c.propose(ctx, f, next)
	case leadership.Change:
		return false, c.inSync.change(ctx, f, next)
	case leadership.Convert:
		return false, c.policy.startConversion(ctx, f, next)
	case leadership.Resign:
		// The leader may wait long for a successor, and unneeded data may be what fills its disk.
		discardErr := c.replacement.discardWhileIdle(ctx, f.Descriptor)
		resignErr := c.policy.resign(ctx, next)
		return false, cmp.Or(resignErr, discardErr)
	case leadership.Leave:
		rollbackErr := c.rollback.endIfCaughtUp(ctx, f)
		leaveErr := c.inSync.requestLeave(ctx, f, next)
		return false, cmp.Or(rollbackErr, leaveErr)
	case leadership.Follow:
		return false, c.follow(ctx, f)
	case leadership.Lead:
		return false, c.lead(ctx, f)
	case leadership.Confirm:
		if desc.ConvertingAcks(f.Descriptor) {
			return false, c.confirmConversion(ctx, f, next)
		}
		return false, c.confirm(ctx, f, next)
	case leadership.Yield:
		return false, c.handOver.yield(ctx, f, next)
	case leadership.Stop:
		c.cutter.stop(ctx, f)
		return false, nil
	case leadership.Settle:
		return false, c.cutter.settle(ctx, f, next)
	case leadership.Promote:
		return false, c.promote(ctx, f, next)
	case leadership.Transfer:
		c.transfer(ctx, next)
		return false, nil
	}
	assert.Debug(next.Action == leadership.Idle, "the state machine has chosen a step that nothing carries out")
	err = c.replacement.discardWhileIdle(ctx, f.Descriptor)
	if next.Reason != "" {
		return false, errors.New(next.Reason)
	}
	return true, cmp.Or(err, c.rollback.endIfCaughtUp(ctx, f))
}

// needsRaftLeader reports whether only the leader of the shard's range may take a step.
func needsRaftLeader(a leadership.Action) bool {
	switch a {
	case leadership.Idle, leadership.Fence, leadership.Propose, leadership.Follow, leadership.Leave:
		return false
	}
	return true
}
