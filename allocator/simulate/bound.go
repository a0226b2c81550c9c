package simulate

import (
	"math"
	"slices"

	"github.com/cairndb/cairn/allocator"
)

// The lower bound of moves. Given the initial placement, the current nodes and policies, and the balance that was
// reached, no planner could have reached an equally good state with fewer moves:
//
//   - If a range now has more replicas on acceptable nodes than at the start, each additional replica took a move.
//   - If a range now has more of the replicas that a constraint requires, each of them took a move.
//   - A node that started with more replicas or bytes than the fullest node has now had to give away the difference,
//     at best by giving away its largest replicas. Each took a move, unless its range now has fewer replicas.
//   - A node that started with fewer replicas than the emptiest node has now had to receive the difference.
//
// The bound uses the balance that was reached, not the one that was requested. So it does not include work that the
// planner left undone; such work appears in the result as imbalance or as under-replicated ranges.

// boundState holds the intermediate results of minMoves.
type boundState struct {
	before       [][]int32 // by range: the nodes of its initial replicas
	mayStay      [][]bool  // by keyspace and node: whether a replica may stay there
	initialCount []int     // by node: initial replicas
	keptCount    []int     // by node: initial replicas that may stay
	keptBytes    []int64   // by node: total size of the initial replicas that may stay
}

// minMoves returns the least number of moves that leads from the given initial placement to a state as good as the
// current one.
func (c *cluster) minMoves(before [][]int32) int {
	b := &boundState{
		before:       before,
		initialCount: make([]int, len(c.nodes)),
		keptCount:    make([]int, len(c.nodes)),
		keptBytes:    make([]int64, len(c.nodes)),
	}
	for k := range c.keyspaces {
		stay := make([]bool, len(c.nodes))
		for i := range c.nodes {
			n := &c.nodes[i]
			lost := !n.alive && c.now-n.diedAt >= c.scenario.Suspect+c.keyspaces[k].Placement.FailedAfter
			stay[i] = !n.mustVacate() && !lost && allowed(&n.Node, c.keyspaces[k].Placement.Constraints)
		}
		b.mayStay = append(b.mayStay, stay)
	}
	missing, misplaced, spare := 0, 0, 0
	for i, initial := range before {
		m, x, s := c.compareRange(b, int32(i), initial)
		missing, misplaced, spare = missing+m, misplaced+x, spare+s
	}
	most, least, mostBytes := c.extremes()
	excess, deficit := 0, 0
	for i := range c.nodes {
		n := &c.nodes[i]
		if !n.inBalancePool() {
			continue
		}
		toGive := max(0, b.keptCount[i]-int(math.Floor(most*n.weight()+1e-6)))
		if over := b.keptBytes[i] - int64(mostBytes*n.weight()) - 1; over > 0 {
			toGive = max(toGive, c.replicasToFree(b, int32(i), over))
		}
		excess += toGive
		deficit += max(0, int(math.Ceil(least*n.weight()-1e-6))-b.initialCount[i])
	}
	return max(missing+max(misplaced, excess-spare), deficit)
}

// compareRange compares the initial and the current replicas of range i, and adds the initial ones to b. It returns how
// many replicas the range had to gain, how many more had to move for constraints, and how many it has dropped.
func (c *cluster) compareRange(b *boundState, i int32, initial []int32) (missing, misplaced, dropped int) {
	g := &c.groups[i]
	p := &c.keyspaces[g.keyspace].Placement
	stay := b.mayStay[g.keyspace]
	kept := func(replicas []int32) (n int) {
		for _, r := range replicas {
			n += boolInt(stay[r])
		}
		return n
	}
	initialKept := kept(initial)
	for _, r := range initial {
		b.initialCount[r]++
		if stay[r] {
			b.keptCount[r]++
			b.keptBytes[r] += g.bytes
		}
	}
	missing = max(0, min(p.Replicas, kept(g.replicas))-initialKept)
	dropped = max(0, initialKept-kept(g.replicas))
	for _, q := range p.Constraints {
		if q.Replicas == 0 || q.Kind != allocator.Required {
			continue
		}
		met := func(replicas []int32) (n int) {
			for _, r := range replicas {
				n += boolInt(stay[r] && meets(&c.nodes[r].Node, q))
			}
			return n
		}
		misplaced = max(misplaced, min(q.Replicas, met(g.replicas))-met(initial)-missing)
	}
	return missing, max(0, misplaced), dropped
}

// extremes returns the highest and the lowest replica count of any node, and the highest number of bytes. Each node's
// values are divided by its weight.
func (c *cluster) extremes() (most, least, mostBytes float64) {
	least = math.Inf(1)
	for i := range c.nodes {
		if n := &c.nodes[i]; n.inBalancePool() {
			most, least = max(most, float64(n.replicas)/n.weight()), min(least, float64(n.replicas)/n.weight())
			mostBytes = max(mostBytes, float64(n.bytes)/n.weight())
		}
	}
	if math.IsInf(least, 1) {
		least = 0
	}
	return most, least, mostBytes
}

// replicasToFree returns how many of the initial replicas of a node, largest first, add up to the given bytes.
func (c *cluster) replicasToFree(b *boundState, n int32, bytes int64) int {
	var sizes []int64
	for i, initial := range b.before {
		if slices.Contains(initial, n) && b.mayStay[c.groups[i].keyspace][n] {
			sizes = append(sizes, c.groups[i].bytes)
		}
	}
	slices.Sort(sizes)
	count := 0
	for ; bytes > 0 && count < len(sizes); count++ {
		bytes -= sizes[len(sizes)-1-count]
	}
	return count
}
