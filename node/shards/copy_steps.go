package shards

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// propose writes the leader of an epoch to the descriptor.
func (c *localCopy) propose(ctx context.Context, f leadership.Facts, step leadership.Step) error {
	l := step.Leader
	last := f.Descriptor.ShardLeader
	assert.Debug(l.Epoch > last.GetEpoch() || l.Closed && l.Epoch == last.GetEpoch(),
		"a proposal neither opens a later epoch nor closes the present one")
	assert.Debug(c.serving.Load() == nil, "an epoch is opened or closed while the copy serves")
	assert.Debug(f.Leads && l.ReplicaId == uint64(f.Replica),
		"a replica proposes a leader other than itself, or without leading the range")
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	l.Endpoint = c.host.endpoint(c.groupName, l.NodeId)
	if l.Endpoint == "" {
		return unknownEndpoint(l.NodeId)
	}
	body := &kvpb.SetShardLeader{Leader: l}
	if desc.HasInSyncSet(f.Descriptor) || desc.Partitioned(f.Descriptor) {
		body.ExpectedGeneration = f.Descriptor.Generation
		for _, id := range step.Replicas {
			body.Out = append(body.Out, uint64(id))
		}
	}
	cmd := &kvpb.Command{Body: &kvpb.Command_SetShardLeader{SetShardLeader: body}}
	if !l.Closed {
		c.succession.onProposing(f.Descriptor, step)
	}
	if err := c.proposeInTerm(ctx, f.Term, cmd); err != nil {
		return err
	}
	if !l.Closed {
		c.succession.recordLeader(l.Epoch)
		c.inSync.recordChange(step)
	}
	return nil
}

// follow makes the copy follow the leader that the descriptor names.
func (c *localCopy) follow(ctx context.Context, f leadership.Facts) error {
	assert.Debug(c.serving.Load() == nil, "a copy follows while it may serve")
	defer c.handOver.releaseSlot()
	if err := c.backoffError(); err != nil {
		return err
	}
	if err := c.callFollow(ctx, f); err != nil {
		if ctx.Err() == nil {
			c.updateUnlessRestarted(func() { c.failures.add(err) })
		}
		return err
	}
	c.updateUnlessRestarted(func() {
		c.started = true
		c.claim.endCreation()
		c.core.OnFollowing(leadership.CurrentEpoch(f.Descriptor))
	})
	c.group.monitor.notify(c.shard)
	return nil
}

func (c *localCopy) callFollow(ctx context.Context, f leadership.Facts) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := c.checkCapabilities(f.Descriptor); err != nil {
		return err
	}
	if err := c.cleanup.awaitCut(ctx); err != nil {
		return err
	}
	epoch := leadership.CurrentEpoch(f.Descriptor)
	err := c.claim.withLock(ctx, func() error { return c.replacement.enterEpoch(ctx, f.Descriptor, epoch) })
	if err != nil {
		return err
	}
	hadCopy, err := c.claim.markMayAck(ctx, f.Replica)
	if err != nil {
		return err
	}
	goal := c.desiredCopy(f)
	assert.Debug(goal.Leader.Replica != goal.Replica, "Follow names the copy itself as the leader")
	if hadCopy {
		all, err := c.group.status(ctx, c.shard)
		if err != nil {
			return err
		}
		goal.Lost = len(all) == 0 || all[0].Held.Missing
	}
	if goal.Lost {
		if err := c.claim.checkUnclaimed(ctx); err != nil {
			return err
		}
		goal.Stamp, err = c.claim.passOnStamp(ctx)
		if err != nil {
			return err
		}
	}
	if err := c.group.Storage.Follow(ctx, goal); err != nil {
		return err
	}
	if goal.Lost {
		c.updateUnlessRestarted(c.core.OnRecreated)
		c.host.recordEvent(c.shardName, &clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_COPY_LOST,
			Message: "the storage no longer has the data, and copies it again",
		})
	}
	return c.claim.markRecovered(ctx, f.Descriptor)
}

// lead opens the copy for clients. If the storage fails, the epoch ends, and another copy gets the chance to lead.
func (c *localCopy) lead(ctx context.Context, f leadership.Facts) error {
	c.succession.recordLeader(f.Descriptor.ShardLeader.GetEpoch()) // the proposal may have committed after its time-out
	goal := c.desiredCopy(f)
	err := errors.Join(c.host.awaitSettings(ctx, c.group), c.succession.checkObserversReached(f.Descriptor))
	if err != nil {
		return err
	}
	epoch := uint64(goal.Epoch)
	assert.Debug(epoch == leadership.Epoch(f.Descriptor, f.Term), "Lead names the epoch of another term")
	assert.Debug(goal.Leader.Replica == goal.Replica, "Lead names another copy as the leader")
	assert.Debug(!f.Descriptor.ShardLeader.GetClosed(), "Lead names an epoch that has ended")
	chosenDespiteRollback := c.rolledBack.Load()
	if err := c.blockage.whileStarting(func() error { return c.group.Storage.Lead(ctx, goal) }); err != nil {
		if ctx.Err() == nil {
			c.onFailed("cannot lead: " + reasonOf(err))
		}
		return err
	}
	// Mark the copy only after Lead has succeeded. Otherwise a copy that was never created would count as lost.
	if _, err := c.claim.markMayAck(ctx, f.Replica); err != nil {
		return err
	}
	// The copy must not serve before both marks are durable: see leadership.Held.NotServed.
	if err := c.claim.markRecovered(ctx, f.Descriptor); err != nil {
		return err
	}
	if chosenDespiteRollback {
		if err := c.claim.withLock(ctx, c.rollback.end); err != nil {
			return err
		}
	}
	if leadership.ConfirmsBeforeServing(f) {
		c.awaitMajority(ctx, goal)
	}
	c.onLeading(c, f.Descriptor)
	c.updateUnlessRestarted(func() {
		c.started = true
		c.claim.endCreation()
		c.core.OnLeading(epoch, goal.Generation)
		if c.core.Serves(f) {
			c.setServing(&servingRight{epoch: epoch, term: f.Term})
		}
	})
	if len(c.conditions.latest()) > 0 { // Lead may have ended them
		c.group.monitor.notify(c.shard)
	}
	c.blockage.update()
	c.host.observer.OnShardChanged(c.id)
	return nil
}

// awaitMajority waits briefly until a majority follows a new leader. The leader serves whatever the outcome, because a
// follower may first have to copy all data. A later step repeats Confirm.
func (c *localCopy) awaitMajority(ctx context.Context, goal shard.Copy) {
	ctx, cancel := context.WithTimeout(ctx, majorityTimeout)
	defer cancel()
	_ = c.group.Storage.Confirm(ctx, goal)
}

// confirm tells the storage of the leading copy the shard's current members, and waits until the storage uses them.
func (c *localCopy) confirm(ctx context.Context, f leadership.Facts, step leadership.Step) error {
	c.mu.Lock()
	addressChanged := c.core.OnConfirming()
	c.mu.Unlock()
	goal := c.desiredCopy(f)
	assert.Debug(goal.Leader.Replica == goal.Replica, "a copy that does not lead confirms the members")
	assert.Debug(goal.Generation == f.Descriptor.Generation, "a copy confirms the members of another generation")
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := c.group.Storage.Confirm(ctx, goal); err != nil {
		if addressChanged {
			c.updateUnlessRestarted(c.core.OnAddressChanged)
		}
		c.handOver.failOverIfForced(ctx, f, err)
		return fmt.Errorf("the storage has not confirmed the members: %s", reasonOf(err))
	}
	c.updateUnlessRestarted(func() { c.core.OnConfirmed(step.Epoch, goal.Generation) })
	c.host.observer.OnShardChanged(c.id)
	return nil
}

// confirmConversion is confirm with a short time limit, because no copy can be excused from writes during a conversion.
// If it fails, the next step undoes the conversion.
func (c *localCopy) confirmConversion(ctx context.Context, f leadership.Facts, step leadership.Step) error {
	ctx, cancel := context.WithTimeout(ctx, convertTimeout)
	defer cancel()
	if err := c.confirm(ctx, f, step); err != nil {
		c.updateUnlessRestarted(func() { c.core.OnConfirmFailed(step.Epoch, f.Descriptor.Generation) })
		return c.policy.postponeConversion(step.Epoch, policyRetry, err)
	}
	return nil
}

// promote commits one step of making a learner or an observer a voter, while the shard has no leader. Either an
// operator has accepted a loss, or the learner is in sync, or the database has elected it after a recovery.
func (c *copyState) promote(ctx context.Context, f leadership.Facts, step leadership.Step) error {
	isElected := desc.ModeOf(f.Descriptor) == desc.ModeSelfElecting
	assert.Debug(f.Descriptor.Shard.AcceptLoss || desc.HasInSyncSet(f.Descriptor) || isElected,
		"a copy is promoted although no loss was accepted, and no copy is in sync")
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	cmd, change, err := apply.Change(f.Descriptor, step.Descriptor)
	if err != nil {
		return err
	}
	cmd.GetChangeReplicas().PromotesInSync = !f.Descriptor.Shard.AcceptLoss && !isElected
	data, err := proto.Marshal(cmd)
	if err != nil {
		return err
	}
	c.host.logger.Info("promoting a copy, so that it can lead", "shard", c.shardName, "reason", step.Reason)
	_, err = c.host.store.Propose(ctx, raftgroup.Proposal{Range: c.id, Data: data, Change: change, Term: f.Term})
	return err
}

// setPaused tells a shard.Supervisor whether the shard is paused, unless it was already told.
func (c *localCopy) setPaused(ctx context.Context, paused bool) error {
	if c.group == nil {
		return nil
	}
	supervisor, ok := c.group.Storage.(shard.Supervisor)
	c.mu.Lock()
	known := c.paused != nil && *c.paused == paused
	c.mu.Unlock()
	if !ok || known {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	if err := supervisor.SetPaused(ctx, c.shard, paused); err != nil {
		return err
	}
	c.updateUnlessRestarted(func() { c.paused = &paused })
	return nil
}

// transfer transfers the leadership of the range, and waits for the change of role that cancels ctx.
func (c *copyState) transfer(ctx context.Context, step leadership.Step) {
	c.host.logger.Debug("transferring leadership", "shard", c.shardName, "to", step.To, "reason", step.Reason)
	// The replica ignores the request while its lease is lent, and the next attempt would go to another voter. A loan
	// that was revoked ends with the agent's next answer, or else at its deadline.
	for c.serving.Load() == nil && c.host.store.LentUntil(c.id) > c.host.store.Now() {
		select {
		case <-time.After(loanPoll):
		case <-ctx.Done():
			return
		}
	}
	c.host.store.Transfer(c.id, step.To)
	c.updateUnlessRestarted(func() { c.core.OnTransfer(step.Epoch) })
	select {
	case <-ctx.Done():
	case <-time.After(transferRetry + transferRoundTrips*c.host.store.RoundTrip()):
	}
}
