package leadership

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// A leader that hears nothing from its followers cannot tell whether their databases are cut off, or its own. So it
// asks the nodes of the other voters to connect to all of them. The result only ends an epoch, delays a change of the
// in-sync set, or chooses among safe copies. So a wrong result loses no write.

// Probe is one round in which the other voters of a shard try to reach the database of one copy, the suspect. It is not
// safe for concurrent use.
type Probe struct {
	descriptor   *metapb.RangeDescriptor
	suspect      base.ReplicaID
	neverReached bool
	reached      map[base.NodeID][]base.ReplicaID // the answers so far
}

// MayProbe reports whether a shard would replace a leader that is cut off. It does not if Cairn does not choose the
// leader, or if the other voters are too few to form a quorum.
//
// An asynchronous leader may have clients that still reach it, and a failover would lose their writes. So such a leader
// is replaced only if neverReached is set: no node has reached it since before its election. The floor limits the loss.
func MayProbe(d *metapb.RangeDescriptor, neverReached bool) bool {
	mode := desc.ModeOf(d)
	isOther := func(n base.NodeID) bool { return uint64(n) != d.ShardLeader.GetNodeId() }
	isReplaceable := mode == desc.ModeMajority || mode == desc.ModeInSync || mode == desc.ModeAsync && neverReached
	return isReplaceable && !d.Shard.Paused && desc.HasQuorum(d, isOther)
}

// NewProbe begins a round. neverReached is as in MayProbe.
func NewProbe(d *metapb.RangeDescriptor, suspect base.ReplicaID, neverReached bool) *Probe {
	return &Probe{
		descriptor:   d,
		suspect:      suspect,
		neverReached: neverReached,
		reached:      map[base.NodeID][]base.ReplicaID{},
	}
}

// Nodes returns the nodes to ask.
func (p *Probe) Nodes() (nodes []base.NodeID) {
	for _, r := range p.descriptor.Replicas {
		if isVoter(r) && idOf(r) != p.suspect {
			nodes = append(nodes, base.NodeID(r.NodeId))
		}
	}
	return nodes
}

// OnAnswer records the copies whose databases a node has reached. The list is empty if the node has not answered.
func (p *Probe) OnAnswer(node base.NodeID, reached []base.ReplicaID) { p.reached[node] = reached }

// Result reports whether the suspect is cut off: a quorum of the voters has not reached it, but has reached one other
// copy that may lead. So a node that reaches no database, such as a witness behind a firewall, does not count. final
// is set if the missing answers cannot change the result.
func (p *Probe) Result() (cutOff, final bool) {
	if !MayProbe(p.descriptor, p.neverReached) {
		return false, true
	}
	cutOff = p.hasBetterCopy(false /* ifMissing */)
	return cutOff, cutOff == p.hasBetterCopy(true /* ifMissing */)
}

// Unreached reports whether no node has reached the suspect, although one has reached another copy. Unlike Result, it
// needs no quorum, so it only ranks the suspect in an election. final is set if the missing answers cannot change the
// result.
func (p *Probe) Unreached() (unreached, final bool) {
	for _, reached := range p.reached {
		if slices.Contains(reached, p.suspect) {
			return false, true
		}
		unreached = unreached || len(reached) > 0
	}
	return unreached, len(p.reached) == len(p.Nodes())
}

// hasBetterCopy reports whether a quorum prefers one copy to the suspect. ifMissing stands for each missing answer.
func (p *Probe) hasBetterCopy(ifMissing bool) bool {
	d := p.descriptor
	return slices.ContainsFunc(d.Replicas, func(other *metapb.Replica) bool {
		prefersOther := func(n base.NodeID) bool {
			reached, answered := p.reached[n]
			if !answered {
				return ifMissing && idOf(desc.ReplicaOn(d, n)) != p.suspect
			}
			return slices.Contains(reached, idOf(other)) && !slices.Contains(reached, p.suspect)
		}
		mayTakeOver := idOf(other) != p.suspect && desc.CanLead(d, other) && !other.NeverLeads
		return mayTakeOver && desc.HasQuorum(d, prefersOther)
	})
}
