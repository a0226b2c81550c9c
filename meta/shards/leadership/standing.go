package leadership

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// Standing returns Facts.Leads and Facts.Campaigns for a replica that has applied the descriptor d, and the log up to
// the entry with the given index and term.
//
// A new leader normally waits until it has applied the empty entry that begins its term, because only then does it know
// the latest descriptor. The successor in a planned hand-over starts earlier, which saves two syncs while clients wait.
// It fences its copy during the election, and proposes its epoch as soon as it has won. Two conditions make that safe:
//
//   - The replica has applied the whole log with which it campaigns. The empty entry changes nothing, so the replica
//     decides by the same descriptor as if it had waited.
//   - The epoch of the previous term is closed. A candidate may lose, or forget its term in a crash, but its fence then
//     refuses only epochs that have ended.
func Standing(
	st *raftgroup.StateChange, d *metapb.RangeDescriptor, appliedIndex, appliedTerm uint64,
) (leads, campaigns bool) {
	appliedAll := st.CampaignIndex != 0 && appliedIndex == st.CampaignIndex
	handedOver := yielded(d.GetShardLeader()) && d.ShardLeader.Epoch == Epoch(d, st.Term-1)
	if st.Role == raftgroup.Leader {
		return appliedTerm == st.Term || appliedAll && handedOver, false
	}
	return false, appliedAll && handedOver
}

// fenceAsCandidate asks the local copy for the answer that the replica will need if it wins the election.
func (c *Copy) fenceAsCandidate(f Facts) Step {
	if _, answered := c.answers[f.Replica]; answered || c.ownFenceFailed || !f.canLead(f.Replica) {
		return Step{}
	}
	return Step{Action: Fence, Epoch: c.epoch, Replicas: []base.ReplicaID{f.Replica}}
}
