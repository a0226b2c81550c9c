package operations

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// hasOn reports whether one of the nodes has a replica of the given kind.
func (r *rangeState) hasOn(nodes []uint64, kind metapb.ReplicaKind) bool {
	return slices.ContainsFunc(r.Replicas, func(p *metapb.Replica) bool {
		return p.Kind == kind && slices.Contains(nodes, p.NodeId)
	})
}

// isLastInSync reports whether the node has the only copy that is known to hold all writes of the shard.
func (r *rangeState) isLastInSync(node uint64) bool {
	return desc.HasInSyncSet(r.RangeDescriptor) && slices.Equal(desc.InSyncNodes(r.RangeDescriptor), []uint64{node})
}

// whyCannotLead returns why a voter must not lead its range, as a predicate for a message, or "".
func whyCannotLead(d *metapb.RangeDescriptor, p *metapb.Replica) string {
	switch {
	case p.Kind == desc.Witness:
		return "is a witness, which has no data"
	case p.NeverLeads:
		return "is excluded by the policy never_lead"
	case !desc.CanLead(d, p):
		return "is not in sync"
	}
	return ""
}
