package shards

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// Copies whose data was rolled back
//
// The claim has the latest shard.Stamp of its copy. The storage makes a stamp durable before the claim gets it, so no
// crash leaves the data with an earlier stamp than the claim. Only an older backup or snapshot of the data does.
//
// Such a copy is still a valid prefix of the shard's log, so nothing is deleted, and it follows like any other. But it
// lacks writes that it has acknowledged, so its answer to Fence does not count until it has caught up with a leader.
//
// A member of a shard.Raft has also forgotten its votes. Its database gets the stamp with Start, and reports the member
// as lost if the data lacks it. So for such a copy, this file only records the stamps.

// rollback detects that the data of a copy was rolled back, and then waits until the copy has caught up.
type rollback struct {
	copy  *copyState
	claim *claim

	// goal is a position that a leader had after the rollback was detected, or zero if no leader has been asked yet.
	// The claim's lock guards it.
	goal leadership.Position
}

// advancedStamp is a result of shard.Stamper.AdvanceStamps.
type advancedStamp struct {
	stamp    shard.Stamp
	calledAt time.Time
}

// onAdvanced records a new stamp of the copy. It never waits for the claim's lock, and returns false if it has to be
// called again.
func (rb *rollback) onAdvanced(a advancedStamp) (done bool) {
	if !rb.claim.tryLock() {
		return false
	}
	defer rb.claim.unlock()
	if !rb.claim.hasDescribedDataSince(a.calledAt) {
		return true
	}
	if r := rb.claim.stored(); r.MemberId != 0 {
		return !r.MemberExists || rb.claim.recordStamp(a.stamp) == nil
	}
	if err := rb.check(a.stamp - 1); err != nil {
		return false
	}
	return rb.claim.recordStamp(a.stamp) == nil
}

// check marks the copy as rolled back if its data has an earlier stamp than its claim. The claim is locked.
func (rb *rollback) check(found shard.Stamp) error {
	c := rb.copy
	if found.Includes(shard.Stamp(rb.claim.stored().Stamp)) {
		return nil
	}
	rb.goal = leadership.Position{}
	err := rb.claim.rewrite(func(r *metapb.ShardCopy) {
		r.RolledBack = true
		r.Stamp = uint64(found)
	})
	if err != nil {
		return err
	}
	c.host.recordEvent(c.shardName, &clusterpb.Event{
		Kind:    clusterpb.Kind_KIND_COPY_LOST,
		Message: leadership.RolledBack + ", and cannot lead until it has caught up",
	})
	c.wake()
	return nil
}

// onFenced reports whether a copy that has answered Fence is rolled back. The claim is locked.
func (rb *rollback) onFenced(held shard.Held) (rolledBack bool, err error) {
	c := rb.copy
	_, hasStamps := c.group.Storage.(shard.Stamper)
	if a := c.group.agent; hasStamps && (a == nil || !a.LacksFeature(agentwire.FeatureStamp)) {
		err = rb.check(held.Candidacy.Stamp)
	}
	return c.rolledBack.Load(), err
}

// endIfCaughtUp returns an error while the copy is rolled back. That ends when the copy holds all that a leader has
// held after the rollback. A shard that has had no leader has acknowledged nothing.
func (rb *rollback) endIfCaughtUp(ctx context.Context, f leadership.Facts) error {
	if !rb.copy.rolledBack.Load() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	return rb.claim.withLock(ctx, func() error {
		if f.Descriptor.ShardLeader == nil {
			return rb.end()
		}
		if err := rb.checkCaughtUp(ctx, f); err != nil {
			return fmt.Errorf("%s, and %s", leadership.RolledBack, reasonOf(err))
		}
		return rb.end()
	})
}

// checkCaughtUp returns an error unless the copy has reached the goal. The goal stays fixed, because a follower may
// never reach the end of a busy leader's log. The claim is locked.
func (rb *rollback) checkCaughtUp(ctx context.Context, f leadership.Facts) (err error) {
	c := rb.copy
	if rb.goal == (leadership.Position{}) {
		rb.goal, err = rb.askLeader(ctx, f)
		if err != nil {
			return err
		}
	}
	all, err := c.group.status(ctx, c.shard)
	if err != nil {
		return fmt.Errorf("the storage does not answer: %s", reasonOf(err))
	}
	if len(all) == 0 || !all[0].Held.Whole || positionOf(all[0].Held.Position).Compare(rb.goal) < 0 {
		return errors.New("it is catching up with the leader")
	}
	return nil
}

// askLeader returns the position of the leader of the present term. A leader of an earlier term may lack writes that
// the copy has acknowledged, and so may one that no longer serves, if it was rolled back too.
func (rb *rollback) askLeader(ctx context.Context, f leadership.Facts) (leadership.Position, error) {
	c, leader := rb.copy, f.Descriptor.ShardLeader
	errNoLeader := errors.New("no other copy serves")
	if leader.Epoch != leadership.Epoch(f.Descriptor, f.Term) || base.NodeID(leader.NodeId) == c.host.node {
		return leadership.Position{}, errNoLeader
	}
	req := &nodepb.ReadPositionRequest{RangeId: uint64(c.id), Shard: uint32(c.shard)}
	resp, err := nodepb.NewShardsClient(c.host.router.Conn(base.NodeID(leader.NodeId))).ReadPosition(ctx, req)
	at := leadership.PositionOf(resp.GetPosition())
	if err != nil || resp.ServingEpoch != leader.Epoch || at == (leadership.Position{}) {
		return leadership.Position{}, errNoLeader
	}
	return at, nil
}

// end records that the copy has every write that still counts. The claim is locked.
func (rb *rollback) end() error {
	if rb.claim.stored() == nil { // a cut has released the claim
		return nil
	}
	return rb.claim.rewrite(func(r *metapb.ShardCopy) { r.RolledBack = false })
}
