package diagnosis

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// QuorumInDoubt reports whether the health of the nodes is missing, or more than one node is down. The index may then
// be unavailable or out of date, so a Cluster needs its Ranges.
func QuorumInDoubt(members *clusterpb.ListNodesResponse) bool {
	down := 0
	for _, n := range members.GetNodes() {
		if s := n.Record.State; s == metapb.NodeState_NODE_STATE_SUSPECT || s == metapb.NodeState_NODE_STATE_FAILED {
			down++
		}
	}
	return members != nil && members.ToldBy == 0 || down > 1
}

// checkQuorum prefers the reports of the replicas to the index. Only the index knows the ranges of which no replica has
// answered.
func (c *checker) checkQuorum() {
	var lost []uint64
	checked, missing := map[uint64]bool{}, map[uint64]bool{}
	check := func(d *metapb.RangeDescriptor, leader uint64) {
		checked[d.RangeId] = true
		if down := missingQuorum(d, c.reachable); len(down) > 0 && !c.reachable[leader] {
			lost = append(lost, d.RangeId)
			for _, id := range down {
				missing[id] = true
			}
		}
	}
	for _, r := range c.cluster.Ranges {
		check(r.Descriptor_, r.LeaderNode)
	}
	for _, d := range c.cluster.Records.Ranges {
		if base.RangeID(d.RangeId) == base.RangeRoot { // no index lists it, so d is from a cache that may be very old
			checked[d.RangeId] = true
		}
		if !checked[d.RangeId] {
			check(d, 0 /* leader: unknown */)
		}
	}
	if len(lost) > 0 {
		slices.Sort(lost)
		nodes := slices.Sorted(maps.Keys(missing))
		c.add(noQuorum, &clusterpb.ProblemSubjects{Nodes: nodes, Ranges: lost},
			fmt.Sprintf("no quorum for %d of %d ranges and shards without %s",
				len(lost), len(checked), c.names.List(nodes)),
			"start these nodes or repair the network. Only if their disks are gone for good: cairn recover --help")
	} else if m := c.cluster.Members; m != nil && m.ToldBy == 0 {
		c.add(unchecked, onCluster(), "the node at --host has no recent health data, so STATE may be out of date",
			"if it has just started, ask again; otherwise ask another node with --host")
	}
}

// missingQuorum returns the nodes of the unreachable voters of a range, or nil if the other voters are a majority.
func missingQuorum(d *metapb.RangeDescriptor, reachable map[uint64]bool) (down []uint64) {
	up := 0
	for _, r := range d.Replicas {
		if _, votes := desc.Votes(r.Role); votes && reachable[r.NodeId] {
			up++
		} else if votes {
			down = append(down, r.NodeId)
		}
	}
	if up > len(down) {
		return nil
	}
	return down
}
