package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// propose writes the leader of an epoch to the descriptor.
func (s *Shards) propose(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	l := step.Leader
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	l.Endpoint = s.endpoint(c.group, l.NodeId)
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
	if !f.Leads { // the database has elected this copy
		s.router.Learn(f.Descriptor)
		keyspace, key := base.KeyspaceID(f.Descriptor.KeyspaceId), desc.ShardKey(uint32(c.shard))
		if _, err := s.router.Write(ctx, keyspace, key, cmd); err != nil {
			return err
		}
		select { // wait until the local replica has applied the command
		case <-c.woken:
		case <-ctx.Done():
		}
	} else if err := s.proposeInTerm(ctx, c, f.Term, cmd); err != nil {
		return err
	}
	if !l.Closed {
		s.recordLeader(c, f.Descriptor, l)
		s.recordSetChange(c, step)
	}
	return nil
}

// follow makes the copy follow the leader that the descriptor names.
func (s *Shards) follow(ctx context.Context, c *localCopy, f leadership.Facts) error {
	defer c.releaseSlot()
	if err := c.backoffError(); err != nil {
		return err
	}
	if err := s.callFollow(ctx, c, f); err != nil {
		if ctx.Err() == nil {
			c.updateUnlessRestarted(func() { c.failures.add(err) })
		}
		return err
	}
	c.updateUnlessRestarted(func() {
		c.started, c.creating = true, false
		c.core.OnFollowing(leadership.CurrentEpoch(f.Descriptor))
		c.core.OnMember(f.Descriptor.Generation)
	})
	s.notify(c.group, c.shard)
	return nil
}

func (s *Shards) callFollow(ctx context.Context, c *localCopy, f leadership.Facts) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := c.checkCapabilities(f.Descriptor); err != nil {
		return err
	}
	if err := s.awaitCut(ctx, c); err != nil {
		return err
	}
	epoch := leadership.CurrentEpoch(f.Descriptor)
	if err := c.withRecord(ctx, func() error { return s.enterEpoch(ctx, c, f.Descriptor, epoch) }); err != nil {
		return err
	}
	hadCopy, err := s.markMayAck(ctx, c, f.Replica)
	if err != nil {
		return err
	}
	goal, err := s.desiredCopy(c, f)
	if err != nil {
		return err
	}
	if hadCopy {
		all, err := c.group.Storage.Status(ctx, c.shard)
		if err != nil {
			return err
		}
		goal.Lost = len(all) == 0 || all[0].Held.Missing
	}
	if goal.Lost {
		if err := s.checkUnclaimed(ctx, c); err != nil {
			return err
		}
	}
	if err := c.group.Storage.Follow(ctx, goal); err != nil {
		return err
	}
	if goal.Lost {
		c.updateUnlessRestarted(c.core.OnRecreated)
		s.recordEvent(c.shardName, &clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_COPY_LOST,
			Message: "the storage no longer has the data, and copies it again",
		})
	}
	return s.markRecovered(ctx, c, f.Descriptor)
}

// lead opens the copy for clients. If the storage fails, the epoch ends, and another copy gets the chance to lead.
func (s *Shards) lead(ctx context.Context, c *localCopy, f leadership.Facts) error {
	goal, err := s.desiredCopy(c, f)
	if err == nil {
		err = errors.Join(s.awaitSettings(ctx, c.group), s.checkObserversReached(c, f.Descriptor))
	}
	if err != nil {
		return err
	}
	epoch := uint64(goal.Epoch)
	call, cancel := context.WithCancel(ctx)
	defer cancel()
	s.wg.Go(func() {
		defer cancel()
		awaitStall(call, func() []shard.Follower { return s.readFollowers(call, c) })
	})
	if err := c.group.Storage.Lead(call, goal); err != nil {
		if ctx.Err() == nil {
			s.onFailed(c, "cannot lead: "+reasonOf(err))
		}
		return err
	}
	// Mark the copy only after Lead has succeeded. Otherwise a copy that was never created would count as lost.
	if _, err := s.markMayAck(ctx, c, f.Replica); err != nil {
		return err
	}
	if err := s.markRecovered(ctx, c, f.Descriptor); err != nil {
		return err
	}
	s.monitors[c.group].resizer.onLeading(c, f.Descriptor)
	c.updateUnlessRestarted(func() {
		c.started, c.creating = true, false
		c.core.OnLeading(epoch, goal.Generation)
		if c.core.Serves(f) {
			c.setServing(&servingRight{epoch: epoch, term: f.Term})
		}
	})
	s.observer.OnShardChanged(c.id)
	return nil
}

// awaitStall returns when ctx ends, or when the followers have made no progress for longCallTimeout. Lead has no fixed
// timeout, because a new leader may have to wait for hours until a follower has received all data. A timeout would
// begin a new epoch, and that transfer would start over.
func awaitStall(ctx context.Context, read func() []shard.Follower) {
	for previous := []shard.Follower(nil); ; {
		select {
		case <-time.After(longCallTimeout):
		case <-ctx.Done():
			return
		}
		current := read()
		madeProgress := func(f shard.Follower) bool {
			return !f.CaughtUp && f.BytesLeft > 0 && !slices.Contains(previous, f)
		}
		if !slices.ContainsFunc(current, madeProgress) {
			return
		}
		previous = current
	}
}

// confirm tells the storage of the leading copy the shard's current members, and waits until the storage uses them.
func (s *Shards) confirm(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	goal, err := s.desiredCopy(c, f)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if err := c.group.Storage.Confirm(ctx, goal); err != nil {
		s.failOverIfForced(ctx, c, f, err)
		return fmt.Errorf("the storage has not confirmed the members: %s", reasonOf(err))
	}
	c.updateUnlessRestarted(func() { c.core.OnConfirmed(step.Epoch, goal.Generation) })
	s.observer.OnShardChanged(c.id)
	return nil
}

// confirmConversion is confirm with a short time limit, because no copy can be excused from writes during a conversion.
// If it fails, the next step undoes the conversion.
func (s *Shards) confirmConversion(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	ctx, cancel := context.WithTimeout(ctx, convertTimeout)
	defer cancel()
	if err := s.confirm(ctx, c, f, step); err != nil {
		c.updateUnlessRestarted(func() { c.core.OnConfirmFailed(step.Epoch, f.Descriptor.Generation) })
		return c.postponeConversion(step.Epoch, policyRetry, err)
	}
	return nil
}

// promote commits one step of making a learner or an observer a voter, after an accepted loss.
func (s *Shards) promote(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	cmd, change, err := apply.Change(f.Descriptor, step.Descriptor)
	if err != nil {
		return err
	}
	data, err := proto.Marshal(cmd)
	if err != nil {
		return err
	}
	s.cfg.Logger.Info("promoting a copy for a recovery", "shard", c.shardName, "reason", step.Reason)
	_, err = s.store.Propose(ctx, raftgroup.Proposal{Range: c.id, Data: data, Change: change, Term: f.Term})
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
func (s *Shards) transfer(ctx context.Context, c *localCopy, step leadership.Step) {
	s.cfg.Logger.Debug("transferring leadership", "shard", c.shardName, "to", step.To, "reason", step.Reason)
	// The replica ignores the request while its lease is lent, and the next attempt would go to another voter. A loan
	// that was revoked ends with the agent's next answer, or else at its deadline.
	for c.serving.Load() == nil && s.store.LentUntil(c.id) > s.store.Now() {
		select {
		case <-time.After(loanPoll):
		case <-ctx.Done():
			return
		}
	}
	s.store.Transfer(c.id, step.To)
	c.updateUnlessRestarted(func() { c.core.OnTransfer(step.Epoch) })
	select {
	case <-ctx.Done():
	case <-time.After(transferRetry + transferRoundTrips*s.store.RoundTrip()):
	}
}
