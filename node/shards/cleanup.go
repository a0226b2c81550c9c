package shards

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/stall"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/shards/agentclient"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/shard"
)

// cleanup disposes of the data of a copy for which no local replica stands any more. It drops the data, or cuts it into
// the shards that a split or merge has created.
type cleanup struct {
	copy         *copyState
	registry     *registry
	registration *registration
	claim        *claim
	retirement   *retirement

	outdated *outdated // nil while the copy takes ordinary steps; guarded by copy.mu
}

// outdated is the state of an outdated copy.
type outdated struct {
	since       time.Time
	step        reshard.ClaimStep         // the latest decision
	basis       []*metapb.RangeDescriptor // from which step was decided
	cutFailedAt time.Time                 // when the first failed Cut began
	cutErr      error                     // of the latest Cut
}

const replicaRemoved = "the shard has moved, or its group was dropped"

// drop deletes the data of a replica that was removed. If the node has no storage for the group, the claim remains, and
// the next start with a storage deletes the data. drop records an event unless reason is empty.
func (cu *cleanup) drop(ctx context.Context, reason string) error {
	c := cu.copy
	ctx, cancel := c.group.withStallTimeout(ctx, longCallTimeout, c.shard)
	defer cancel()
	if err := cu.claim.lock(ctx); err != nil {
		return err
	}
	defer cu.claim.unlock()
	kept, err := cu.dispose(ctx)
	if err != nil {
		return err
	}
	if cu.claim.stored() != nil && c.group != nil {
		if err := cu.claim.release(cu.claim.isDurable()); err != nil {
			return err
		}
		if reason != "" && !kept {
			c.host.recordEvent(c.shardName, &clusterpb.Event{Kind: clusterpb.Kind_KIND_COPY_DELETED, Message: reason})
		}
	}
	cu.registration.retire()
	return nil
}

// dispose deletes the claimed data, unless it has to be kept. The claim is locked.
func (cu *cleanup) dispose(ctx context.Context) (kept bool, err error) {
	c := cu.copy
	if c.group.raft() != nil {
		kept, err = cu.retirement.dispose(ctx)
		if errors.Is(err, errForeignMember) { // it is no longer in the way
			return true, nil
		}
		return kept, err
	}
	kept, err = cu.keepIfSuperseded(ctx)
	if err == nil && !kept {
		kept, err = cu.keepIfLossWasMissed(ctx)
	}
	if err != nil || cu.claim.stored() == nil || c.group == nil {
		return kept, err
	}
	c.flushLoans(ctx)
	return kept, stall.Explain(ctx, c.group.Storage.Drop(ctx, c.shard))
}

// keepIfSuperseded sets a removed copy aside if a recovery has removed it, because it may have writes that the
// recovered shard lacks. If the storage cannot do that, it releases the claim, and leaves the data. The claim is
// locked.
func (cu *cleanup) keepIfSuperseded(ctx context.Context) (kept bool, _ error) {
	c := cu.copy
	record := cu.claim.stored()
	if c.group == nil || record.GetReplicaId() == 0 {
		return false, nil
	}
	recoveries, err := cu.knownRecoveries()
	if err != nil || recoveries <= max(record.Recovery, desc.RecoveriesBefore(base.ReplicaID(record.ReplicaId))) {
		return false, err
	}
	if _, err := c.group.keeper(); !errors.Is(err, errNoKeeper) {
		return true, cu.setAside(ctx, "the shard was recovered from another copy")
	}
	if err := c.require(shard.Recovery); errors.Is(err, agentclient.ErrDetached) {
		return false, err
	} else if err != nil {
		return false, nil
	}
	// The copy must not replicate with the lost nodes if they return. A damaged copy may never answer Fence, and
	// waiting for it would keep the node from getting a new copy.
	epoch := leadership.Epoch(&metapb.RangeDescriptor{Recovery: recoveries}, 0 /* term */)
	if _, err := c.group.Storage.Fence(ctx, c.shard, shard.Epoch(epoch)); err != nil {
		c.host.logger.Warn("cannot fence a copy from before a recovery", "shard", c.shardName, "error", err)
	}
	cu.registration.markUnclaimed()
	if err := cu.claim.release(true /* sync */); err != nil {
		return false, err
	}
	c.host.recordEvent(c.shardName, &clusterpb.Event{
		Kind:    clusterpb.Kind_KIND_COPY_UNKNOWN,
		Message: "the shard was recovered from another copy; this one is kept",
	})
	return true, nil
}

// keepIfLossWasMissed sets a removed copy aside if it has not followed since the shard may have lost writes,
// because it may be the last copy with those. The claim is locked.
func (cu *cleanup) keepIfLossWasMissed(ctx context.Context) (kept bool, _ error) {
	c := cu.copy
	if c.group == nil || cu.claim.stored().GetReplicaId() == 0 {
		return false, nil
	}
	if _, err := c.group.keeper(); errors.Is(err, errNoKeeper) {
		return false, nil
	}
	all, err := c.group.status(ctx, c.shard)
	if err != nil || len(all) == 0 || all[0].Divergence.Reconciled == 0 {
		return false, err
	}
	d, err := c.readDescriptor(ctx)
	if err != nil {
		return false, fmt.Errorf("the removed copy is kept until the shard answers: %w", err)
	}
	lossEpoch := shard.Epoch(leadership.LossEpoch(d)) // 0 if the group was dropped
	if all[0].Divergence.Reconciled >= lossEpoch {
		return false, nil
	}
	return true, cu.setAside(ctx, fmt.Sprintf("it may have writes that the shard has lost at epoch %d", lossEpoch))
}

// setAside sets the claimed copy aside, if it exists. A later recovery may salvage a whole copy of a partitioned shard.
// The claim is locked.
func (cu *cleanup) setAside(ctx context.Context, reason string) error {
	c := cu.copy
	ctx, cancel := c.group.withStallTimeout(ctx, longCallTimeout, c.shard)
	defer cancel()
	all, err := c.group.status(ctx, c.shard)
	if err != nil || len(all) == 0 || all[0].Held.Missing {
		return err
	}
	var note *kvpb.KeptCopy
	if held := all[0].Held; held.Whole && c.isPartitioned() {
		note = &kvpb.KeptCopy{Claim: cu.claim.stored(), Position: positionOf(held.Position).Proto()}
	}
	return c.setAside(ctx, c.shard, note, reason)
}

// knownRecoveries returns how often the shard of a removed copy has been recovered. The replica's tombstone shows that,
// unless the shard has split or merged since. Then the descriptors of its successors do.
func (cu *cleanup) knownRecoveries() (recoveries uint64, _ error) {
	c := cu.copy
	tombstone, err := c.host.store.Tombstone(c.id)
	if tombstone != store.MergedTombstone {
		recoveries = desc.RecoveriesBefore(tombstone)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if cu.outdated != nil && cu.outdated.step.Action == reshard.DropCopy {
		facts := reshard.ClaimFacts{Claim: cu.claim.stored(), Descriptors: cu.outdated.basis}
		for _, d := range facts.Cover() {
			recoveries = max(recoveries, d.Recovery)
		}
	}
	return recoveries, err
}
