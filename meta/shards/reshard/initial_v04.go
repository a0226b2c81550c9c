package reshard

import "github.com/cairndb/cairn/api/metapb"

// rotatedNodes returns the first nodes of shard i of a group that version 0.4 has created. Such a record has no sets,
// but a list of nodes over which the copies rotate. The result must never change, because some nodes may have created
// their replicas already.
func rotatedNodes(g *metapb.ShardGroup, copies, i int) (nodes []uint64) {
	n, stride := len(g.Nodes), 1
	if g.Strides > 0 {
		stride <<= i / n % int(g.Strides)
	} else if n > 1 {
		stride += i / n % (n - 1)
	}
	taken := make(map[uint64]bool, copies)
	at := i % n
	for range copies {
		for taken[g.Nodes[at]] {
			at = (at + 1) % n
		}
		nodes = append(nodes, g.Nodes[at])
		taken[g.Nodes[at]] = true
		at = (at + stride) % n
	}
	for w := range int(g.Witnesses) {
		nodes = append(nodes, g.WitnessNodes[(i+w)%len(g.WitnessNodes)])
	}
	return nodes
}
