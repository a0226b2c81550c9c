package simulate

import (
	"math"
	"slices"
)

// The lower bound of moves. Given the initial placement, the current nodes and policies, and the balance that was
// reached, no planner could have reached an equally good state with fewer moves:
//
//   - a range needs one new replica for each that it has gained on nodes where replicas may stay;
//   - a range that lacked replicas required by a constraint needs these moved;
//   - a node that held more replicas or bytes than the fullest one does now had to give replicas away, at least as many
//     as its largest ones make up the difference; each is a new replica elsewhere, unless its range has fewer now;
//   - a node that held fewer than the emptiest one does now had to receive the difference.
//
// The bound uses the balance that was reached, not the one that was requested. So it does not include work that the
// planner left undone; that shows as imbalance or as under-replicated ranges.

// boundState is shared by the parts of the bound.
type boundState struct {
	before [][]int32
	stay   [][]bool // by keyspace and node: whether a replica may stay there
	had    []int    // by node: initial replicas
	count  []int    // by node: initial replicas that may stay
	bytes  []int64
}

func (c *cluster) bound(before [][]int32) int {
	b := &boundState{
		before: before,
		had:    make([]int, len(c.nodes)),
		count:  make([]int, len(c.nodes)),
		bytes:  make([]int64, len(c.nodes)),
	}
	for k := range c.keyspaces {
		stay := make([]bool, len(c.nodes))
		for i := range c.nodes {
			n := &c.nodes[i]
			lost := !n.alive && c.now-n.died >= c.s.Suspect+c.keyspaces[k].Placement.FailedAfter
			stay[i] = !n.mustVacate() && !lost && allowed(&n.Node, c.keyspaces[k].Placement.Constraints)
		}
		b.stay = append(b.stay, stay)
	}
	missing, misplaced, spare := 0, 0, 0
	for i, was := range before {
		m, x, s := c.boundOf(b, int32(i), was)
		missing, misplaced, spare = missing+m, misplaced+x, spare+s
	}
	most, least, mostBytes := c.extremes()
	excess, lack := 0, 0
	for i := range c.nodes {
		n := &c.nodes[i]
		if !n.inBalance() {
			continue
		}
		give := max(0, b.count[i]-int(math.Floor(most*n.weight()+1e-6)))
		if over := b.bytes[i] - int64(mostBytes*n.weight()) - 1; over > 0 {
			give = max(give, c.largest(b, int32(i), over))
		}
		excess += give
		lack += max(0, int(math.Ceil(least*n.weight()-1e-6))-b.had[i])
	}
	return max(missing+max(misplaced, excess-spare), lack)
}

// boundOf returns the needs of one range: missing replicas, misplaced ones, and the number that it has lost.
func (c *cluster) boundOf(b *boundState, i int32, was []int32) (missing, misplaced, spare int) {
	g := &c.groups[i]
	p := &c.keyspaces[g.keyspace].Placement
	stay := b.stay[g.keyspace]
	kept := func(replicas []int32) (n int) {
		for _, r := range replicas {
			n += boolInt(stay[r])
		}
		return n
	}
	good := kept(was)
	for _, r := range was {
		b.had[r]++
		if stay[r] {
			b.count[r]++
			b.bytes[r] += g.bytes
		}
	}
	missing = max(0, min(p.Replicas, kept(g.replicas))-good)
	spare = max(0, good-kept(g.replicas))
	for _, q := range p.Constraints {
		if q.Replicas == 0 || q.Kind != 0 {
			continue
		}
		met := func(replicas []int32) (n int) {
			for _, r := range replicas {
				n += boolInt(stay[r] && meets(&c.nodes[r].Node, q))
			}
			return n
		}
		misplaced = max(misplaced, min(q.Replicas, met(g.replicas))-met(was)-missing)
	}
	return missing, max(0, misplaced), spare
}

// extremes returns the current maximum and minimum replica count, and the maximum bytes, of a node, divided by its
// weight.
func (c *cluster) extremes() (most, least, mostBytes float64) {
	least = math.Inf(1)
	for i := range c.nodes {
		if n := &c.nodes[i]; n.inBalance() {
			most, least = max(most, float64(n.count)/n.weight()), min(least, float64(n.count)/n.weight())
			mostBytes = max(mostBytes, float64(n.bytes)/n.weight())
		}
	}
	if math.IsInf(least, 1) {
		least = 0
	}
	return most, least, mostBytes
}

// largest returns how many of the initial replicas of a node, largest first, add up to the given bytes.
func (c *cluster) largest(b *boundState, n int32, over int64) int {
	var sizes []int64
	for i, was := range b.before {
		if slices.Contains(was, n) && b.stay[c.groups[i].keyspace][n] {
			sizes = append(sizes, c.groups[i].bytes)
		}
	}
	slices.Sort(sizes)
	give := 0
	for ; over > 0 && give < len(sizes); give++ {
		over -= sizes[len(sizes)-1-give]
	}
	return give
}
