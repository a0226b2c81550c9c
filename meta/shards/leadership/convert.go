package leadership

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Converting between majorities and an in-sync set
//
// A shard needs an in-sync set before it can get a witness. The rules for writes and for elections cannot change at the
// same moment, because the storage learns of a change only after its commit. So both directions pass through a state
// that satisfies both rules for elections: every voter has every acknowledged write.
//
//	majority    → converting   all voters become Joining, so that writes wait for all of them
//	converting  → in-sync set  when the storage has confirmed that; all voters become InSync
//	converting  → majority     when Confirm fails, or the epoch ends
//	in-sync set → majority     when all voters are InSync, and no witness is left or wanted

// OnConfirmFailed records that the storage has not confirmed the members of a generation in time.
func (c *Copy) OnConfirmFailed(epoch, generation uint64) {
	if epoch == c.epoch {
		c.failedGeneration = generation
	}
}

// startConversion returns the first step towards the rule that the policy needs. The storage has confirmed the present
// generation.
func (c *Copy) startConversion(f Facts) Step {
	d := f.Descriptor
	isWitness := func(r *metapb.Replica) bool { return r.Kind == desc.Witness }
	switch {
	case f.Policy == nil || d.GetShard().GetPaused() || desc.Joint(d):
	case f.Policy.Witnesses > 0 && desc.ModeOf(d) == desc.ModeMajority:
		for _, r := range f.otherCopies() {
			if isVoter(r) && !f.reaches(idOf(r)) {
				return Step{Reason: fmt.Sprintf("%s: %s is down", ConversionWaits, base.NodeID(r.NodeId))}
			}
		}
		step := c.convert(f, d.Shard.Acks, desc.Joining, "")
		step.Action = Convert
		return step
	case f.Policy.Witnesses == 0 && d.Shard.Converted && desc.AllVotersAre(d, desc.InSync) &&
		!slices.ContainsFunc(d.Replicas, isWitness):
		return c.convert(f, metapb.ShardAcks_SHARD_ACKS_MAJORITY, desc.Out,
			"converted back: a write needs a majority of the copies")
	}
	return Step{}
}

// ConversionWaits begins the reason why a shard does not get the in-sync set that its policy needs.
const ConversionWaits = "the shard cannot get a witness yet"

// continueConversion completes or undoes a conversion. It comes before all other work, because one failed copy stops
// all writes in this state.
func (c *Copy) continueConversion(f Facts) Step {
	switch f.Descriptor.Generation {
	case c.confirmedGeneration:
		return c.convert(f, metapb.ShardAcks_SHARD_ACKS_IN_SYNC, desc.InSync,
			"converted: a write needs all copies that are in sync")
	case c.failedGeneration:
		return c.convert(f, f.Descriptor.Shard.Acks, desc.Out,
			"conversion postponed: not all copies have acknowledged in time")
	}
	return Step{Action: Confirm, Epoch: c.epoch}
}

// convert returns the Change that sets the rule for acknowledgements, and puts all voters into one state.
func (c *Copy) convert(f Facts, acks metapb.ShardAcks, state metapb.SyncState, reason string) Step {
	next := newSetChange(f)
	for _, r := range next.after.Replicas {
		r.Sync = desc.Out
		if isVoter(r) {
			r.Sync = state
		}
	}
	next.after.Shard.MinCopies = 0 // only an in-sync set has it, and Review sets it before it removes any copy
	step := next.step(c.epoch)
	step.Change.Acks, step.Reason = &acks, reason
	return step
}
