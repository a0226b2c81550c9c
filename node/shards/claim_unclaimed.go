package shards

import (
	"context"
	"errors"
	"fmt"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// This file protects the data that a storage holds without a claim.

// checkUnclaimed must precede the creation of a copy. It returns an error if that could overwrite a copy that the node
// has not claimed. Such copies appear if the node loses its store, or the database returns with old data.
func (cl *claim) checkUnclaimed(ctx context.Context) error {
	c := cl.copy
	if !c.isPartitioned() || c.group.IsDataless() {
		return nil
	}
	if !cl.registry.mayHaveUnclaimed(c.groupName, cl.conflictsWith) {
		return nil
	}
	all, err := c.group.status(ctx)
	if err != nil {
		return err
	}
	unclaimed := cl.registry.recordUnclaimed(c.groupName, all)
	for _, st := range unclaimed {
		if !cl.conflictsWith(st) {
			continue
		}
		if err := cl.makeRoom(ctx, st); err != nil {
			return fmt.Errorf("the storage has a conflicting copy of %s that this node never requested: %w",
				shardName{c.groupName, st.ID}, err)
		}
	}
	return nil
}

// setLateSurvivorAside must precede the first call for a new copy of a rediscovered shard. The storage may still have
// the shard from the lost cluster, and no election has compared that data. It may have writes that the shard lacks, so
// neither Follow nor a later Drop may get it. The claim is locked.
func (cl *claim) setLateSurvivorAside(ctx context.Context, d *metapb.RangeDescriptor) error {
	c := cl.copy
	if cl.stored() != nil || d.Shard.Rediscovery == nil || d.ShardLeader == nil || c.group == nil {
		return nil
	}
	all, err := c.group.status(ctx, c.shard)
	if err != nil || c.group.IsDataless() || len(all) == 0 || all[0].Held.Missing {
		return err
	}
	isSurvivor := cl.registry.owner(c.shardName) == nil && all[0].Accepted.Recoveries() < d.Recovery
	if !isSurvivor || cl.conflictsWith(&all[0]) {
		return nil
	}
	if err := c.setAside(ctx, c.shard, nil /* note */, "it is from before the rediscovery of the shard"); err != nil {
		return fmt.Errorf("the storage has data from the lost cluster, which must be moved away: %w", err)
	}
	return c.group.Storage.Drop(ctx, c.shard)
}

// conflictsWith reports whether an unclaimed copy has the ID or some keys of this one, but is not the same shard.
func (cl *claim) conflictsWith(st *shard.Status) bool {
	c := cl.copy
	return st.ID == c.shard && st.Span != c.span || st.ID != c.shard && st.Span.Overlaps(c.span)
}

// makeRoom deletes an unclaimed copy that conflicts with this one, sets it aside, or returns why it has to stay.
func (cl *claim) makeRoom(ctx context.Context, st *shard.Status) error {
	assert.Debug(cl.conflictsWith(st) && !st.Held.Missing, "an unclaimed copy is deleted that is not in the way")
	c := cl.copy
	found := &metapb.ShardCopy{KeyspaceId: c.part.KeyspaceId, Shard: uint32(st.ID)}
	found.Start, found.End = []byte(st.Span.Start), []byte(st.Span.End)
	f := &reshard.ClaimFacts{Node: c.host.node, Claim: found}
	f.Copies = map[uint32]reshard.OutdatedCopy{
		found.Shard: {Position: positionOf(st.Held.Position), Whole: st.Held.Whole},
	}
	if err := c.host.readIndex(ctx, f); err != nil {
		return err
	}
	f.Elsewhere = c.host.findHolders(ctx, f.Cover())
	step := reshard.DecideUnclaimed(f)
	if step.Action != reshard.DropCopy {
		return cl.setUnclaimedAside(ctx, f, step.Reason)
	}
	if err := c.group.Storage.Drop(ctx, st.ID); err != nil {
		return err
	}
	event := &clusterpb.Event{Kind: clusterpb.Kind_KIND_COPY_DELETED, Message: step.Reason}
	c.host.recordEvent(shardName{c.groupName, st.ID}, event)
	return nil
}

// setUnclaimedAside sets aside a copy that must not be deleted. It waits until the shard of this copy is known to
// continue without that data, because an empty copy could otherwise take its place.
func (cl *claim) setUnclaimedAside(ctx context.Context, f *reshard.ClaimFacts, reason string) error {
	c, id := cl.copy, shard.ID(f.Claim.Shard)
	if _, err := c.group.keeper(); errors.Is(err, errNoKeeper) {
		return fmt.Errorf("%s: if this lasts, stop the database, and move that data away", reason)
	}
	d := c.descriptor()
	if d == nil || !reshard.IsRecovering(d) && c.host.askHolders(ctx, d) == nil {
		return errors.New(reason)
	}
	var note *kvpb.KeptCopy
	if old := f.Copies[f.Claim.Shard]; old.Whole && d.Shard.Rediscovery != nil { // it is a copy of the same group
		note = &kvpb.KeptCopy{Claim: f.Claim, Position: old.Position.Proto()}
	}
	if err := c.setAside(ctx, id, note, "this node never requested it, and "+reason); err != nil {
		return err
	}
	return c.group.Storage.Drop(ctx, id)
}
