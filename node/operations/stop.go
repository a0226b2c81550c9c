package operations

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// A quorum is enough for a range, but not for every shard. A witness and a stale copy form a majority, yet neither
// can serve clients. This file adds what the planner's count of voters cannot see.

// stopFindings returns the objections to stopping nodes together.
func (c *cluster) stopFindings(nodes []uint64) (findings []allocator.Finding) {
	rest := *c
	rest.ranges = nil
	for _, r := range c.ranges {
		if !r.hasOn(nodes, desc.Copy) && !r.hasOn(nodes, desc.Witness) {
			continue // nothing depends on an observer
		}
		what, next := r.whyCopiesAreNeeded(nodes)
		switch i := slices.IndexFunc(findings, func(f allocator.Finding) bool { return f.What == what }); {
		case what == "":
			// The planner requires a majority of fit voters to follow the next leader. An in-sync set needs no such
			// majority, and a copy that must not lead can still follow.
			r.unfit = slices.DeleteFunc(slices.Clone(r.unfit), func(n base.NodeID) bool {
				return desc.HasInSyncSet(r.RangeDescriptor) || desc.ReplicaOn(r.RangeDescriptor, n).GetNeverLeads()
			})
			rest.ranges = append(rest.ranges, r)
		case i >= 0:
			findings[i].Count++
		default:
			findings = append(findings,
				allocator.Finding{Range: base.RangeID(r.RangeId), Count: 1, Quorum: true, What: what, Next: next})
		}
	}
	return append(findings, allocator.SafeToStop(rest.snapshot(), nodeIDs(nodes))...)
}

// hasOn reports whether one of the nodes has a replica of the given kind.
func (r *rangeState) hasOn(nodes []uint64, kind metapb.ReplicaKind) bool {
	return slices.ContainsFunc(r.Replicas, func(p *metapb.Replica) bool {
		return p.Kind == kind && slices.Contains(nodes, p.NodeId)
	})
}

// whyCopiesAreNeeded returns why a shard could not take writes without its copies on the nodes, even if it kept its
// quorum, and the operator's next step. It returns "" if it could.
func (r *rangeState) whyCopiesAreNeeded(nodes []uint64) (what, next string) {
	if r.ShardLeader == nil || !r.hasOn(nodes, desc.Copy) {
		return "", ""
	}
	current, successors := 0, 0
	for _, p := range r.Replicas {
		node := base.NodeID(p.NodeId)
		if !desc.CanLead(r.RangeDescriptor, p) || slices.Contains(nodes, p.NodeId) || slices.Contains(r.behind, node) {
			continue
		}
		current++
		if !p.NeverLeads && !slices.Contains(r.unfit, node) {
			successors++
		}
	}
	switch hasSet := desc.HasInSyncSet(r.RangeDescriptor); {
	case hasSet && current == 0:
		return "a shard would lose its last copy that is in sync",
			"keep one of its copies running, and wait until cairn shard show lists that copy as in sync"
	case hasSet && current < r.minCopies:
		return fmt.Sprintf("a shard would keep %s in sync, and its writes wait for min_copies=%d",
				plural(current, "copy", "copies"), r.minCopies),
			fmt.Sprintf("wait until more copies are in sync, or run cairn policy set --keyspace %s min_copies=%d",
				r.Shard.Group, current)
	case current > 0 && successors == 0 && slices.Contains(nodes, r.leader):
		return "a shard would lose its leader, and too few of its other copies could take over",
			"correct the problems that cairn status names, or relax the policy never_lead"
	}
	return "", ""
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
