package diagnosis

import (
	"cmp"
	"fmt"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/scheduler"
)

// checkLocalities reports the nodes whose locality has other tiers than those of most nodes. The planner must assume
// that such a node shares a domain with others, so it may leave the node empty.
func (c *checker) checkLocalities() {
	var members []*clusterpb.NodeEntry
	var localities [][]allocator.Tier
	for _, n := range c.cluster.Status.Nodes {
		if !liveness.IsFinal(n.Node.State) {
			members, localities = append(members, n), append(localities, scheduler.Locality(n.Node))
		}
	}
	usual := allocator.NewDomains(localities).UsualTiers()
	tiersOf := func(n *clusterpb.NodeEntry) string { return allocator.TiersOf(scheduler.Locality(n.Node)) }
	for _, nodes := range groupBy(members, tiersOf) {
		if tiersOf(nodes[0]) == usual {
			continue
		}
		ids := idsOf(nodes)
		c.add(localitiesDiffer, onNodes(ids...),
			fmt.Sprintf("the locality tiers of %s (%s) differ from those of other nodes (%s), "+
				"so Cairn cannot tell which nodes fail together",
				c.names.List(ids), cmp.Or(tiersOf(nodes[0]), "none"), usual),
			"restart each such node with a --locality that has the same tiers as the others, in the same order")
	}
}
