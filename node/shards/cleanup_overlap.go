package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// The copies of a partitioned group may share one sorted store, in which a new copy would overwrite the keys of an old
// one. So a shard gets no call of the storage while another local copy overlaps it.

// errNotCut marks an overlap with a copy that cannot be cut.
var errNotCut = errors.New("the node has no data of the shard")

// awaitCut waits briefly until no other claim overlaps a copy. It fails at once if the overlap is known to last. The
// caller must not hold the claim's lock, which a cut needs.
func (cu *cleanup) awaitCut(ctx context.Context) error {
	if len(cu.registration.overlapping()) == 0 {
		return nil
	}
	timeout := time.After(cutWait)
	for first := true; ; first = false {
		changed := cu.registry.spansChanged(cu.copy.groupName)
		others := cu.registration.overlapping()
		if len(others) == 0 {
			return nil
		}
		for _, other := range others {
			if err := cu.lastingOverlap(other, first /* wake */); err != nil {
				return err
			}
		}
		select {
		case <-changed:
		case <-timeout:
			return overlapError(others[0])
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// lastingOverlap returns an error if the copy of another claim is not about to be cut. With wake, it makes that copy
// decide again, because the call for this copy may show that its shard has a leader now.
func (cu *cleanup) lastingOverlap(claim *metapb.ShardCopy, wake bool) error {
	c := cu.copy
	if claim.KeyspaceId != c.part.KeyspaceId {
		return errClaimed
	}
	other := cu.registry.owner(shardName{c.groupName, shard.ID(claim.Shard)})
	if other == nil {
		return nil
	}
	var state outdated
	other.mu.Lock()
	if other.cleanup.outdated != nil {
		state = *other.cleanup.outdated
	}
	other.mu.Unlock()
	if state.cutErr != nil {
		return fmt.Errorf("%w: %w", overlapError(claim), state.cutErr)
	}
	if wake {
		other.wake()
	}
	d := c.descriptor()
	acceptsLoss := func(known *metapb.RangeDescriptor) bool {
		return known != nil && reshard.IsRecovering(known) && c.isShardOf(known)
	}
	if acceptsLoss(d) && !slices.ContainsFunc(state.basis, acceptsLoss) {
		return nil // the next decision may cut a copy that was kept so far, or set it aside
	}
	if state.step.Action == reshard.SetCopyAside {
		return nil
	}
	cannotCut := state.step.Action == reshard.KeepCopy || d != nil && !reshard.IsSource(claim, d)
	if cannotCut && state.step.Reason != "" && claim.Generation < c.part.Generation &&
		cu.registry.owner(c.shardName) == nil {
		return fmt.Errorf("%w, and keeps its copy of %s: %s", errNotCut, other.shardName, state.step.Reason)
	}
	return nil
}
