package change

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Goal lists the nodes that should have the range's replicas. It must name at least one voter. It is unrelated to
// allocator.Goal, which is the reason for a decision. All lists are ascending.
type Goal struct {
	Voters    []base.NodeID
	Witnesses []base.NodeID // those of Voters that have no data
	Observers []base.NodeID
	// Awaited lists replicas that must catch up before the goal is reached, although no promotion waits for them.
	Awaited []base.NodeID
	Leader  base.NodeID // the wanted leader; 0 if any voter may lead
	// NeedsFit keeps a voter until its successor could take over as the leader.
	NeedsFit bool
}

// VotersOn returns the goal of having voters on exactly these nodes.
func VotersOn(nodes ...base.NodeID) Goal {
	g := Goal{Voters: slices.Clone(nodes)}
	slices.Sort(g.Voters)
	return g
}

// GoalOf returns the goal of having the voters and the observers of a descriptor.
func GoalOf(d *metapb.RangeDescriptor) Goal {
	return Goal{
		Voters:    Voters(d),
		Witnesses: sortedNodes(desc.NodesOfKind(d, desc.Witness)),
		Observers: sortedNodes(desc.NodesOfKind(d, desc.Observer)),
	}
}

// MatchesReplicas reports whether a descriptor has exactly the replicas of the goal, and no change in progress.
func (g Goal) MatchesReplicas(d *metapb.RangeDescriptor) bool {
	have := GoalOf(d)
	return len(d.Replicas) == len(g.Voters)+len(g.Observers) && slices.Equal(have.Voters, g.Voters) &&
		slices.Equal(have.Witnesses, g.Witnesses) && slices.Equal(have.Observers, g.Observers)
}

// FilledInPlace returns the nodes that receive their data only after they have their final place in the descriptor:
// new observers, and witnesses that become copies. d is the descriptor before the change.
func (g Goal) FilledInPlace(d *metapb.RangeDescriptor) (nodes []base.NodeID) {
	for _, n := range slices.Concat(g.Voters, g.Observers) {
		r := desc.ReplicaOn(d, n)
		if r == nil && g.kindOn(n) == desc.Observer || r.GetKind() == desc.Witness && g.kindOn(n) == desc.Copy {
			nodes = append(nodes, n)
		}
	}
	slices.Sort(nodes)
	return nodes
}

// kindOn returns the kind of replica that one of the goal's nodes should have.
func (g Goal) kindOn(n base.NodeID) metapb.ReplicaKind {
	switch {
	case slices.Contains(g.Witnesses, n):
		return desc.Witness
	case slices.Contains(g.Observers, n):
		return desc.Observer
	}
	return desc.Copy
}

// wants reports whether a replica can stay: it has the kind that its node should have, or it can become a copy.
func (g Goal) wants(r *metapb.Replica) bool {
	if kind := g.kindOn(node(r)); kind != desc.Copy && kind != r.Kind {
		return false
	}
	return slices.Contains(g.Voters, node(r)) || slices.Contains(g.Observers, node(r))
}

func sortedNodes(ids []uint64) (nodes []base.NodeID) {
	for _, n := range ids {
		nodes = append(nodes, base.NodeID(n))
	}
	slices.Sort(nodes)
	return nodes
}
