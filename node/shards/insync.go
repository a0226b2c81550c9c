package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// The leader of a shard with an in-sync set reviews that set whenever it learns something about the other copies: from
// its storage, from the support of their nodes, or from the copies themselves. A review needs only memory, so it wakes
// no hibernated range unless the set has to change.

// review wakes a copy if its in-sync set has to change, and interrupts a call that may be waiting for that change.
func (s *Shards) review(c *localCopy) {
	c.mu.Lock()
	var next leadership.Step
	if d := c.ledSet; d != nil && s.ctx.Err() == nil {
		next = c.core.Review(s.facts(c, d, base.ReplicaID(d.ShardLeader.ReplicaId), c.role))
		s.scheduleReview(c)
	}
	blocked := len(next.Replicas) > 0 || next.Action == leadership.Transfer
	if next.Action != leadership.Idle && (c.awaitsVoters() || blocked && c.action == leadership.Yield) {
		c.cancel()
	}
	if blocked && c.cancelStop != nil {
		c.cancelStop(errCopyFailed)
	}
	c.mu.Unlock()
	if next.Action != leadership.Idle {
		s.wake(c)
	}
}

// scheduleReview sets the timer for the next review, if one is needed. c.mu is held.
func (s *Shards) scheduleReview(c *localCopy) {
	if c.reviewTimer != nil {
		c.reviewTimer.Stop()
		c.reviewTimer = nil
	}
	if at := c.core.ReviewAt(); at != 0 {
		c.reviewTimer = time.AfterFunc(at.Sub(s.store.Now()), func() { s.review(c) })
	}
}

// interruptIfOutdated cancels a Lead or Confirm that has older members than d. The call may be waiting for a dead copy,
// whose replacement gets no data until the storage learns of it. c.mu is held.
func (c *localCopy) interruptIfOutdated(d *metapb.RangeDescriptor) {
	if c.ledSet != nil && c.awaitsVoters() && d.GetGeneration() > c.ledSet.Generation {
		c.cancel()
	}
}

// addSetFacts adds the facts that only a shard with an in-sync set needs. c.mu is held.
func (s *Shards) addSetFacts(c *localCopy, f *leadership.Facts) {
	f.LeaveReason = c.leaveReason()
	if !f.Leads {
		return
	}
	lease, ok := s.store.Lease(c.id)
	f.HasLease = ok && lease.Term() == f.Term
	f.FailoverAfter = s.store.FailoverAfter(base.KeyspaceID(f.Descriptor.KeyspaceId))
	f.Peers = map[base.ReplicaID]leadership.Peer{}
	for _, r := range f.Descriptor.Replicas {
		silence, silent := s.store.SilenceOf(base.NodeID(r.NodeId))
		progress := follower(&c.status, r)
		f.Peers[base.ReplicaID(r.ReplicaId)] = leadership.Peer{
			Silent:      silent,
			SilentSince: silence.Since,
			Crashed:     silence.Refused,
			CaughtUp:    progress.CaughtUp,
			Stalled:     progress.Stalled,
		}
	}
}

// changeCopies commits a change of the in-sync set. The storage learns of it from the next Lead or Confirm.
func (s *Shards) changeCopies(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	cmd := &kvpb.Command{Body: &kvpb.Command_ChangeCopies{ChangeCopies: step.Change}}
	if err := s.proposeInTerm(ctx, c, f.Term, cmd); err != nil {
		return err
	}
	s.recordSetChange(c, step)
	return nil
}

func (s *Shards) recordSetChange(c *localCopy, step leadership.Step) {
	if step.Reason != "" {
		s.recordEvent(c.shardName, &clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_IN_SYNC_CHANGED,
			Epoch:   step.Epoch,
			Message: step.Reason,
		})
	}
}

// leaveReason returns why writes should not wait for the local copy, or "". The leader cannot see these reasons: a copy
// that is being rebuilt makes progress, so it never counts as stalled. c.mu is held.
func (c *localCopy) leaveReason() string {
	switch {
	case c.stopping:
		return "it is about to stop"
	case c.rebuilding:
		return "it has to copy the data again"
	}
	return ""
}

// requestLeave asks the leader to remove the local copy from the in-sync set. It returns an error even if
// the request was delivered, so that it is repeated until the descriptor shows the result.
func (s *Shards) requestLeave(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	ctx, cancel := context.WithTimeout(ctx, leaveTimeout)
	defer cancel()
	_, _ = s.monitors[c.group].read(ctx, c.shard) // the copy may have become whole since its latest status
	c.mu.Lock()
	outdated := c.leaveReason() == ""
	c.mu.Unlock()
	if outdated {
		return nil
	}
	leader := nodepb.NewShardsClient(s.router.Conn(base.NodeID(step.Leader.NodeId)))
	req := &nodepb.LeaveSetRequest{RangeId: uint64(c.id), ReplicaId: uint64(f.Replica), Reason: step.Reason}
	if _, err := leader.LeaveSet(ctx, req); err != nil {
		return fmt.Errorf("the copy cannot ask to leave the in-sync set: %s", reasonOf(err))
	}
	return errors.New("the copy has asked to leave the in-sync set, because " + step.Reason)
}

// leaveSets takes copies out of their in-sync sets before they stop, so that no write has to wait for them. It gives up
// after leaveTimeout.
func (s *Shards) leaveSets(ctx context.Context, copies []*localCopy) {
	ctx, cancel := context.WithTimeout(ctx, leaveTimeout)
	defer cancel()
	needNotWait := func(c *localCopy) bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return !c.mayLeave
	}
	for _, c := range copies {
		c.mu.Lock()
		c.stopping = ctx.Err() == nil // otherwise the storage may have restarted already
		c.mu.Unlock()
		if !needNotWait(c) {
			s.wake(c)
		}
	}
	for ctx.Err() == nil {
		copies = slices.DeleteFunc(copies, needNotWait)
		if len(copies) == 0 {
			return
		}
		select {
		case <-time.After(handOverPoll):
		case <-ctx.Done():
		}
	}
}

// cacheSet records what the functions of this file need to know about the descriptor. c.mu is held.
func (c *localCopy) cacheSet(f leadership.Facts) {
	d := f.Descriptor
	c.ledSet = nil
	if desc.HasInSyncSet(d) && c.core.Opened(f) {
		c.ledSet = d
	}
	c.mayLeave = c.ledSet == nil && desc.Replica(d, f.Replica).GetSync() != desc.Out && desc.SpareCopies(d) > 0
}
