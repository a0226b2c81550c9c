package shards

import (
	"context"
	"errors"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// run takes the steps of a copy until none is left. It retries a failed step with backoff, or when the copy is woken.
func (s *Shards) run(c *localCopy) {
	pause, logged := time.Duration(0), false
	for s.ctx.Err() == nil {
		select {
		case <-c.woken:
		default:
		}
		done, err := s.step(c)
		c.mu.Lock()
		c.waitReason = ""
		if err != nil {
			c.waitReason = reasonOf(err)
		}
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
			s.cfg.Logger.Info("shard is waiting", "shard", c.shardName, "reason", err)
		}
		select {
		case <-time.After(pause):
		case <-c.woken:
		case <-s.ctx.Done():
		}
	}
}

// step takes the next step of a copy. It returns true if no step was left to take.
func (s *Shards) step(c *localCopy) (done bool, err error) {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	if s.isOutdated(c) {
		return false, s.cutOrDrop(ctx, c)
	}
	view := s.viewOf(c)
	isWitness := view != nil && desc.ReplicaOn(view.Descriptor, s.cfg.Node).GetKind() == desc.Witness
	if isWitness && s.owner(c.shardName) == c { // the node restarted before it could delete an earlier replica's data
		return false, s.drop(ctx, c, replicaRemoved)
	}
	c.mu.Lock()
	// Read the state under the lock, so that onReplicaChanged cancels the step if the role changes from now on.
	st, ok := s.store.State(c.id)
	if removed := c.removed; removed || c.retired || !ok || view == nil {
		c.mu.Unlock()
		if removed && !c.isPartitioned() { // a partitioned copy has been woken, and is outdated in its next step
			return false, s.drop(ctx, c, replicaRemoved)
		}
		return true, nil
	}
	c.role, c.cancel, c.obsolete = roleOf(&st), cancel, false
	leads, campaigns := leadership.Standing(&st, view.Descriptor, view.AppliedIndex, view.AppliedTerm)
	f := s.facts(c, view.Descriptor, st.Replica, role{st.Term, leads})
	f.Campaigns = campaigns
	next := c.core.Next(f)
	c.action = next.Action
	c.cacheSet(f)
	c.interruptIfOutdated(st.Descriptor)
	c.interruptIfStopped(st.Descriptor)
	s.scheduleReview(c)
	if !c.core.Serves(f) {
		c.setServing(nil)
	}
	c.policy, c.replacing = f.Policy, isReplacing(f.Descriptor)
	s.updateBackups(c)
	c.mu.Unlock()
	// Transfer and Fence lead away from a storage that has failed, so they must not depend on its answer.
	if !isWitness && len(s.overlapping(c)) == 0 && next.Action != leadership.Transfer {
		err := c.setPaused(ctx, view.Descriptor.Shard.Paused)
		findsSuccessor := next.Action == leadership.Fence && !view.Descriptor.Shard.Paused
		// A detached agent needs no retry, because it wakes its copies when it attaches.
		if err != nil && !errors.Is(err, errDetached) && !findsSuccessor {
			return false, err
		}
	}
	switch next.Action {
	case leadership.Fence:
		return false, s.fence(ctx, c, f, next)
	case leadership.Propose:
		return false, s.propose(ctx, c, f, next)
	case leadership.Change:
		return false, s.changeCopies(ctx, c, f, next)
	case leadership.Convert:
		return false, s.startConversion(ctx, c, f, next)
	case leadership.Resign:
		return false, s.resign(ctx, c, next)
	case leadership.Leave:
		return false, s.requestLeave(ctx, c, f, next)
	case leadership.Follow:
		return false, s.follow(ctx, c, f)
	case leadership.Lead:
		return false, s.lead(ctx, c, f)
	case leadership.Confirm:
		if desc.ConvertingAcks(f.Descriptor) {
			return false, s.confirmConversion(ctx, c, f, next)
		}
		return false, s.confirm(ctx, c, f, next)
	case leadership.Yield:
		return false, s.yield(ctx, c, f, next)
	case leadership.Stop:
		s.stopForCut(ctx, c, f)
		return false, nil
	case leadership.Settle:
		return false, s.settle(ctx, c, f, next)
	case leadership.Promote:
		return false, s.promote(ctx, c, f, next)
	case leadership.Transfer:
		s.transfer(ctx, c, next)
		return false, nil
	}
	err = s.discardWhileIdle(ctx, c, view.Descriptor)
	if next.Reason != "" {
		return false, errors.New(next.Reason)
	}
	return true, err
}
