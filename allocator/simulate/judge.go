package simulate

import (
	"github.com/cairndb/cairn/allocator"
)

// The simulator checks constraints with its own code and not with the planner's, so that it can detect a bug in the
// planner's checks.

// meets reports whether the node matches the constraint.
func meets(n *Node, q allocator.Constraint) bool {
	if q.Key != "" {
		return hasTier(n, q.Key, q.Value)
	}
	for _, a := range n.Attributes {
		if a == q.Value {
			return true
		}
	}
	return false
}

// allowed reports whether a node satisfies the constraints that apply to all replicas of a range.
func allowed(n *Node, constraints []allocator.Constraint) bool {
	for _, q := range constraints {
		switch {
		case q.Kind == allocator.Forbidden && q.Replicas == 0 && meets(n, q),
			q.Kind == allocator.Required && q.Replicas == 0 && !meets(n, q):
			return false
		}
	}
	return true
}

// countViolations returns the number of replicas that are on forbidden nodes, or missing on required ones.
func (c *cluster) countViolations(replicas []int32, p *allocator.Placement) (n int) {
	for _, q := range p.Constraints {
		met := 0
		for _, r := range replicas {
			if meets(&c.nodes[r].Node, q) {
				met++
			}
		}
		covered := q.Replicas
		if covered == 0 {
			covered = len(replicas)
		}
		switch q.Kind {
		case allocator.Required:
			n += max(0, covered-met)
		case allocator.Forbidden: // at least `covered` replicas must be on nodes that do not match
			n += max(0, met-max(0, len(replicas)-covered))
		}
	}
	return n
}

func boolInt(b bool) int {
	if b {
		return 1
	}
	return 0
}

// updateFlags updates the flags of a range, and the counters of flagged ranges.
func (c *cluster) updateFlags(i int32) {
	g := &c.groups[i]
	p := &c.keyspaces[g.keyspace].Placement
	live := 0
	for _, n := range g.replicas {
		if c.nodes[n].alive {
			live++
		}
	}
	var f flags
	if c.countViolations(g.replicas, p) > 0 {
		f |= violating
	}
	if live <= len(g.replicas)/2 {
		f |= unavailable
	}
	if live < c.wantedReplicas(p) {
		f |= underReplicated
	}
	count := func(bit flags, n *int) { *n += boolInt(f&bit != 0) - boolInt(g.flags&bit != 0) }
	count(violating, &c.violations)
	count(unavailable, &c.unavailable)
	count(underReplicated, &c.underReplicated)
	g.flags = f
}

// wantedReplicas returns the number of replicas that a range should have, given the current number of nodes.
func (c *cluster) wantedReplicas(p *allocator.Placement) int {
	if p.AtLeast == 0 {
		return p.Replicas
	}
	nodes := 0
	for i := range c.nodes {
		nodes += boolInt(c.nodes[i].inBalancePool())
	}
	if nodes >= p.Replicas {
		return p.Replicas
	}
	return p.AtLeast
}

func (c *cluster) updateAllFlags() {
	for i := range c.groups {
		c.updateFlags(int32(i))
	}
}

// countUndiverse counts the ranges that could be spread over more values of a locality tier, such as more zones.
func (c *cluster) countUndiverse(key string) (n int) {
	values := make([]string, len(c.nodes))
	for i := range c.nodes {
		for _, t := range c.nodes[i].Locality {
			if t.Key == key {
				values[i] = t.Value
			}
		}
	}
	possible := make([]int, len(c.keyspaces))
	for k := range c.keyspaces {
		set := map[string]bool{}
		for _, i := range c.eligible(c.keyspaces[k].Placement, (*node).inBalancePool) {
			set[values[i]] = true
		}
		possible[k] = min(len(set), c.keyspaces[k].Placement.Replicas)
	}
	for i := range c.groups {
		set := map[string]bool{}
		for _, r := range c.groups[i].replicas {
			set[values[r]] = true
		}
		n += boolInt(len(set) < possible[c.groups[i].keyspace])
	}
	return n
}
