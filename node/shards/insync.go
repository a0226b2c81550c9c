package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// The leader of a shard with an in-sync set reviews that set whenever it learns something about the other copies: from
// its storage, from the support of their nodes, or from the copies themselves. A review needs only memory, so it wakes
// no hibernated range unless the set has to change.

// inSyncSet changes the in-sync set of a shard while the copy leads, and asks to leave the set while the copy follows.
type inSyncSet struct {
	copy *copyState

	// copy.mu guards these fields.
	led         *metapb.RangeDescriptor // the descriptor, if this replica has opened the present epoch
	reviewTimer *time.Timer
	cancelStop  context.CancelCauseFunc // ends the latest wait for Yield in a split or merge; may be nil
	mayLeave    bool                    // the copy is a follower in the set, and min_copies does not need it
	stopping    bool                    // the node or the database is shutting down
	rebuilding  bool                    // the copy runs, but is not whole
}

var errCopyFailed = errors.New("a copy has to leave the in-sync set first")

// review wakes a copy if its in-sync set has to change, and interrupts a call that may be waiting for that change.
func (set *inSyncSet) review() {
	c := set.copy
	c.mu.Lock()
	var next leadership.Step
	if d := set.led; d != nil && c.host.ctx.Err() == nil {
		next = c.core.Review(c.driver.facts(d, base.ReplicaID(d.ShardLeader.ReplicaId), c.role))
		set.scheduleReview()
	}
	blocked := len(next.Replicas) > 0 || next.Action == leadership.Transfer
	if next.Action != leadership.Idle && (c.awaitsVoters() || blocked && c.action == leadership.Yield) {
		c.cancel()
	}
	if blocked && set.cancelStop != nil {
		set.cancelStop(errCopyFailed)
	}
	c.mu.Unlock()
	if next.Action != leadership.Idle {
		c.wake()
	}
}

// scheduleReview sets the timer for the next review, if one is needed. copy.mu is held.
func (set *inSyncSet) scheduleReview() {
	if set.reviewTimer != nil {
		set.reviewTimer.Stop()
		set.reviewTimer = nil
	}
	if at := set.copy.core.ReviewAt(); at != 0 {
		set.reviewTimer = time.AfterFunc(at.Sub(set.copy.host.store.Now()), set.review)
	}
}

// interruptIfOutdated cancels a Lead or Confirm that has older members than d. The call may be waiting for a dead copy,
// whose replacement gets no data until the storage learns of it. copy.mu is held.
func (set *inSyncSet) interruptIfOutdated(d *metapb.RangeDescriptor) {
	if set.led != nil && set.copy.awaitsVoters() && d.GetGeneration() > set.led.Generation {
		set.copy.cancel()
	}
}

// addFacts adds the facts that only a shard with an in-sync set needs. copy.mu is held.
func (set *inSyncSet) addFacts(f *leadership.Facts) {
	c := set.copy
	f.LeaveReason = set.leaveReason()
	if !f.Leads {
		return
	}
	lease, ok := c.host.store.Lease(c.id)
	f.HasLease = ok && lease.Term() == f.Term
	f.Peers = map[base.ReplicaID]leadership.Peer{}
	for _, r := range f.Descriptor.Replicas {
		silence, silent := c.host.store.SilenceOf(base.NodeID(r.NodeId))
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

// change commits a change of the in-sync set. The storage learns of it from the next Lead or Confirm.
func (set *inSyncSet) change(ctx context.Context, f leadership.Facts, step leadership.Step) error {
	assert.Debug(step.Change.GetExpectedGeneration() == f.Descriptor.Generation,
		"a change of the in-sync set is not bound to the descriptor that it was decided from")
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	cmd := &kvpb.Command{Body: &kvpb.Command_ChangeCopies{ChangeCopies: step.Change}}
	if err := set.copy.proposeInTerm(ctx, f.Term, cmd); err != nil {
		return err
	}
	set.recordChange(step)
	return nil
}

func (set *inSyncSet) recordChange(step leadership.Step) {
	if step.Reason != "" {
		set.copy.host.recordEvent(set.copy.shardName, &clusterpb.Event{
			Kind:       clusterpb.Kind_KIND_IN_SYNC_CHANGED,
			Epoch:      step.Epoch,
			PeerNodeId: uint64(step.Subject),
			Message:    step.Reason,
		})
	}
}

// leaveReason returns why writes should not wait for the local copy, or "". The leader cannot see these reasons: a copy
// that is being rebuilt makes progress, so it never counts as stalled. copy.mu is held.
func (set *inSyncSet) leaveReason() string {
	switch {
	case set.stopping:
		return "it is about to stop"
	case set.rebuilding:
		return "it has to copy the data again"
	case set.copy.rolledBack.Load():
		return "its data was rolled back"
	}
	return ""
}

// requestLeave asks the leader to remove the local copy from the in-sync set. It returns an error even if
// the request was delivered, so that it is repeated until the descriptor shows the result.
func (set *inSyncSet) requestLeave(ctx context.Context, f leadership.Facts, step leadership.Step) error {
	assert.Debug(!f.Leads && step.Leader.GetReplicaId() != uint64(f.Replica),
		"the leader asks to leave its own in-sync set")
	c := set.copy
	ctx, cancel := context.WithTimeout(ctx, leaveTimeout)
	defer cancel()
	_, _ = c.group.monitor.read(ctx, c.shard) // the copy may have become whole since its latest status
	c.mu.Lock()
	outdated := set.leaveReason() == ""
	c.mu.Unlock()
	if outdated {
		return nil
	}
	leader := nodepb.NewShardsClient(c.host.router.Conn(base.NodeID(step.Leader.NodeId)))
	req := &nodepb.LeaveSetRequest{RangeId: uint64(c.id), ReplicaId: uint64(f.Replica), Reason: step.Reason}
	if _, err := leader.LeaveSet(ctx, req); err != nil {
		return fmt.Errorf("the copy cannot ask to leave the in-sync set: %s", reasonOf(err))
	}
	return errors.New("the copy has asked to leave the in-sync set, because " + step.Reason)
}

// leaveSets takes copies out of their in-sync sets before they stop, so that no write has to wait for them. It gives up
// after leaveTimeout.
func leaveSets(ctx context.Context, sets []*inSyncSet) {
	ctx, cancel := context.WithTimeout(ctx, leaveTimeout)
	defer cancel()
	needNotWait := func(set *inSyncSet) bool {
		set.copy.mu.Lock()
		defer set.copy.mu.Unlock()
		return !set.mayLeave
	}
	for _, set := range sets {
		set.copy.mu.Lock()
		set.stopping = ctx.Err() == nil // otherwise the storage may have restarted already
		set.copy.mu.Unlock()
		if !needNotWait(set) {
			set.copy.wake()
		}
	}
	for ctx.Err() == nil {
		sets = slices.DeleteFunc(sets, needNotWait)
		if len(sets) == 0 {
			return
		}
		select {
		case <-time.After(handOverPoll):
		case <-ctx.Done():
		}
	}
}

// cache records what the functions of this file need to know about the descriptor. copy.mu is held.
func (set *inSyncSet) cache(f leadership.Facts) {
	d := f.Descriptor
	set.led = nil
	if desc.HasInSyncSet(d) && set.copy.core.Opened(f) {
		set.led = d
		assert.Debug(d.ShardLeader.GetReplicaId() == uint64(f.Replica), "a copy reviews the set of another leader")
	}
	set.mayLeave = set.led == nil && desc.Replica(d, f.Replica).GetSync() != desc.Out && desc.SpareCopies(d) > 0
}

// cancelOnFault calls cancel with errCopyFailed as soon as a copy has to leave the set during the current step.
func (set *inSyncSet) cancelOnFault(cancel context.CancelCauseFunc) {
	set.copy.mu.Lock()
	set.cancelStop = cancel
	set.copy.mu.Unlock()
	set.review() // a copy may have failed since this step was chosen
}

// onLeaveRequested is the leader's side of requestLeave.
func (set *inSyncSet) onLeaveRequested(id base.ReplicaID, reason string) {
	c := set.copy
	c.mu.Lock()
	c.core.OnLeaveRequested(id, reason, c.host.store.Now())
	c.mu.Unlock()
	set.review()
}

// reportSlowDisk tells the leader that the local disk is slow, if the copy follows in a shard with an in-sync set.
func (set *inSyncSet) reportSlowDisk(ctx context.Context, syncTime time.Duration) {
	c := set.copy
	d := c.descriptor()
	own, leader := desc.ReplicaOn(d, c.host.node), base.NodeID(d.GetShardLeader().GetNodeId())
	if own == nil || !desc.HasInSyncSet(d) || own.Kind != desc.Copy || leader == 0 || leader == c.host.node {
		return
	}
	req := &nodepb.LeaveSetRequest{RangeId: d.RangeId, ReplicaId: own.ReplicaId}
	req.SlowSyncMicros = syncTime.Microseconds()
	_, _ = nodepb.NewShardsClient(c.host.router.Conn(leader)).LeaveSet(ctx, req) // it is repeated every second
}

// onSlowDisk is the leader's side of reportSlowDisk.
func (set *inSyncSet) onSlowDisk(id base.ReplicaID, theirs, own time.Duration) {
	c := set.copy
	c.mu.Lock()
	c.core.OnSlowDisk(id, theirs, own, c.host.store.Now())
	c.mu.Unlock()
	set.review()
}

// onStatus notices from a new status that the copy is being rebuilt. It reports whether the copy has to be woken, so
// that it leaves the set. copy.mu is held.
func (set *inSyncSet) onStatus() (mustLeave bool) {
	rebuilding := set.copy.started && !set.copy.status.Held.Whole
	mustLeave = rebuilding && !set.rebuilding && set.mayLeave
	set.rebuilding = rebuilding
	return mustLeave
}

// onLeadershipLost ends the reviews. copy.mu is held.
func (set *inSyncSet) onLeadershipLost() { set.led = nil }

// onStorageEnded forgets the reasons for leaving the set. copy.mu is held.
func (set *inSyncSet) onStorageEnded() { set.stopping, set.rebuilding = false, false }
