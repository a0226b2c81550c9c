package simulate

import (
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// The initial placement does not use the planner: each replica goes to the least loaded node among those that satisfy
// the constraints and are far from the other replicas. The planner corrects the remaining imbalance before the run
// starts (converge).

// placementCandidates is the maximum number of nodes compared for one replica. In a large cluster, a random subset
// works as well.
const placementCandidates = 48

// createRanges creates the ranges of a keyspace.
func (c *cluster) createRanges(k int32) {
	ks := &c.keyspaces[k]
	if ks.Ranges == 0 {
		return
	}
	size, load := ks.Size.sample(ks.Ranges, c.rand), ks.Load.sample(ks.Ranges, c.rand)
	candidates := c.eligible(ks.Placement, func(n *node) bool { return n.inBalancePool() && !n.Cordoned })
	for i := range ks.Ranges {
		g := group{
			id:         base.RangeID(base.FirstFreeID + len(c.groups)),
			generation: 1,
			keyspace:   k,
			leader:     -1,
			bytes:      int64(size[i]),
			baseLoad:   load[i],
			load:       load[i],
		}
		if len(ks.On) > 0 {
			for _, id := range ks.On {
				g.replicas = append(g.replicas, c.nodeIndex[id])
			}
			g.leader = g.replicas[0]
		} else {
			g.replicas = c.choosePlacement(candidates, &ks.Placement)
			g.leader = c.chooseLeader(g.replicas, &ks.Placement)
		}
		c.addGroup(g)
	}
}

// eligible returns the nodes that f accepts and that the placement's constraints allow. If there are no such nodes, it
// returns all nodes.
func (c *cluster) eligible(p allocator.Placement, f func(*node) bool) (out []int32) {
	for i := range c.nodes {
		if f(&c.nodes[i]) && allowed(&c.nodes[i].Node, p.Constraints) {
			out = append(out, int32(i))
		}
	}
	if len(out) > 0 {
		return out
	}
	for i := range c.nodes {
		out = append(out, int32(i))
	}
	return out
}

func (c *cluster) choosePlacement(candidates []int32, p *allocator.Placement) (out []int32) {
	for len(out) < min(p.Replicas, len(candidates)) {
		best, bestScore := int32(-1), 0.0
		for range min(placementCandidates, len(candidates)) {
			n := candidates[0]
			if len(candidates) <= placementCandidates {
				candidates = append(candidates[1:], n) // compare each node once
			} else {
				n = candidates[c.rand.Int63n(int64(len(candidates)))]
			}
			if slices.Contains(out, n) {
				continue
			}
			if score := c.placementCost(out, n, p); best < 0 || score < bestScore {
				best, bestScore = n, score
			}
		}
		if best >= 0 {
			out = append(out, best)
		}
	}
	slices.Sort(out)
	return out
}

// placementCost is the cost of placing one more replica on a node. Unsatisfied constraints weigh most, then shared
// locality tiers, then the node's usage.
func (c *cluster) placementCost(replicas []int32, i int32, p *allocator.Placement) float64 {
	n := &c.nodes[i]
	score := float64(n.replicas) / n.weight() / float64(len(c.groups)+1)
	for depth, t := range n.Locality {
		for _, other := range replicas {
			if hasTier(&c.nodes[other].Node, t.Key, t.Value) {
				score += 100 / float64(int(1)<<depth)
			}
		}
	}
	for _, q := range p.Constraints {
		met := 0
		for _, other := range replicas {
			if meets(&c.nodes[other].Node, q) {
				met++
			}
		}
		switch {
		case q.Kind == allocator.Required && q.Replicas > met && meets(&n.Node, q):
			score -= 10_000
		case q.Kind == allocator.Preferred && meets(&n.Node, q) && (q.Replicas == 0 || q.Replicas > met):
			score -= 1_000
		}
	}
	return score
}

// chooseLeader returns the least loaded of the replicas that match the first satisfiable leader preference.
func (c *cluster) chooseLeader(replicas []int32, p *allocator.Placement) int32 {
	for _, q := range p.Leaders {
		var good []int32
		for _, n := range replicas {
			if meets(&c.nodes[n].Node, q) {
				good = append(good, n)
			}
		}
		if len(good) > 0 {
			replicas = good
			break
		}
	}
	return slices.MinFunc(replicas, func(a, b int32) int {
		x, y := c.nodes[a].load/c.nodes[a].weight(), c.nodes[b].load/c.nodes[b].weight()
		switch {
		case x < y:
			return -1
		case x > y:
			return 1
		}
		return c.nodes[a].leaders - c.nodes[b].leaders
	})
}
