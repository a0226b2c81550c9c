package allocator_test

import (
	"fmt"
	"testing"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// cluster has many nodes in three zones, with evenly distributed ranges of different sizes and loads.
type cluster struct {
	snap   *allocator.Snapshot
	nodes  int
	ranges int
	moved  map[string]bool // replicas that were moved, by range and target
	twice  int             // of these, how many were moved again
	moves  int
}

func member(i int, state allocator.NodeState) allocator.Node {
	return allocator.Node{ID: base.NodeID(i + 1), State: state, Locality: []allocator.Tier{
		{Key: "zone", Value: fmt.Sprint(i % 3)}, {Key: "rack", Value: fmt.Sprint(i % 30)},
	}}
}

func newCluster(nodes, ranges, perNode int) *cluster {
	c := &cluster{snap: allocator.NewSnapshot(), nodes: nodes, ranges: ranges, moved: map[string]bool{}}
	p := allocator.DefaultPolicy()
	p.MovesPerNode, p.Moves = perNode, nodes*perNode
	c.snap.SetPolicy(p)
	for i := range nodes {
		c.snap.SetNode(member(i, allocator.Active))
	}
	rand := base.NewRand(1)
	perZone := nodes / 3
	for i := range ranges {
		r := allocator.Range{ID: base.RangeID(base.FirstFreeID + i), Keyspace: base.FirstFreeID, Generation: 1,
			Bytes: 32<<20 + rand.Int63n(32<<20), Load: float64(rand.Int63n(1000))}
		for z := range 3 {
			r.Replicas = append(r.Replicas, allocator.Replica{
				Node: base.NodeID(z + 3*((i+z*7*(i/perZone))%perZone) + 1),
			})
		}
		r.Leader = r.Replicas[i%3].Node
		c.snap.Put(r)
	}
	return c
}

// settle carries out decisions until there are none, and returns the number of planner passes.
func (c *cluster) settle(limit int) (passes int) {
	for ; ; passes++ {
		got, _ := allocator.Decide(c.snap, uint64(passes), limit)
		if len(got) == 0 {
			return passes
		}
		for _, d := range got {
			c.snap.Begin(d)
		}
		for _, d := range got {
			r, _ := c.snap.Range(d.Range)
			c.snap.Put(carriedOut(r, d))
			c.snap.End(d.Range)
			c.moves += len(d.Adds)
			for _, n := range d.Removes {
				if c.moved[fmt.Sprint(d.Range, n)] {
					c.twice++
				}
			}
			for _, n := range d.Adds {
				c.moved[fmt.Sprint(d.Range, n)] = true
			}
		}
	}
}

// TestMovesAreMinimal: lost replicas are replaced and new nodes filled evenly, with a minimum of moves, and no replica
// moves twice. The zones are equal, so nothing else prevents an even distribution. Runs with two and with unlimited
// concurrent moves.
func TestMovesAreMinimal(t *testing.T) {
	for _, perNode := range []int{2, 1000} {
		c := newCluster(90, 9000, perNode)
		c.settle(1000)
		if c.moves != 0 {
			t.Errorf("%d concurrent moves: got %d moves in a balanced cluster, want none", perNode, c.moves)
		}
		lost := 0
		for i := range 3 {
			lost += c.snap.Holding(base.NodeID(i + 1)).Replicas
			c.snap.SetNode(member(i, allocator.Failed))
			c.settle(1000) // one node after the other, because some ranges have replicas on two of them
		}
		c.verify(t, "three nodes lost", lost, perNode)
		for i := range 9 {
			c.snap.SetNode(member(c.nodes+i, allocator.Active))
		}
		c.nodes += 9
		c.settle(1000)
		c.verify(t, "nine nodes added", 3*c.ranges*9/(c.nodes-3), perNode)
	}
}

func (c *cluster) verify(t *testing.T, what string, bound, perNode int) {
	t.Helper()
	if float64(c.moves) > 1.05*float64(bound) {
		t.Errorf("%s, %d concurrent moves: got %d moves, want at most %d", what, perNode, c.moves, bound)
	}
	if c.twice > 0 {
		t.Errorf("%s, %d concurrent moves: %d replicas were moved twice", what, perNode, c.twice)
	}
	var most, sum [3]float64
	n := 0.0
	for _, x := range c.snap.Nodes() {
		h := c.snap.Holding(x.ID)
		if x.State != allocator.Active {
			if h.Replicas != 0 {
				t.Errorf("%s, %d concurrent moves: %s still has %d replicas", what, perNode, x.ID, h.Replicas)
			}
			continue
		}
		n++
		for i, v := range []float64{float64(h.Replicas), float64(h.Bytes), h.Load} {
			most[i] = max(most[i], v)
			sum[i] += v
		}
	}
	bands := [...]float64{1.02, 1.02, 1.05} // load imbalance within the policy's threshold causes no moves
	for i, d := range []string{"replicas", "bytes", "load"} {
		if r := most[i] * n / sum[i]; r > bands[i] {
			t.Errorf("%s, %d concurrent moves: the highest node has %.3f times the mean of %s", what, perNode, r, d)
		}
	}
	c.moves, c.twice = 0, 0
	clear(c.moved)
}

// BenchmarkDecide measures a first pass over all ranges, a pass after the loss of a node, and a pass without changes.
func BenchmarkDecide(b *testing.B) {
	b.Run("full", func(b *testing.B) {
		c := newCluster(300, 60_000, 2)
		for b.Loop() {
			c.snap.SetPolicy(c.snap.Policy()) // marks all ranges as changed
			allocator.Decide(c.snap, 1, 1000)
		}
	})
	b.Run("node-lost", func(b *testing.B) {
		c := newCluster(300, 60_000, 2)
		c.settle(1000)
		for b.Loop() {
			c.snap.SetNode(member(0, allocator.Failed))
			allocator.Decide(c.snap, 1, 1000)
			c.snap.SetNode(member(0, allocator.Active))
			allocator.Decide(c.snap, 1, 1000)
		}
	})
	b.Run("idle", func(b *testing.B) {
		c := newCluster(300, 60_000, 2)
		c.settle(1000)
		for b.Loop() {
			allocator.Decide(c.snap, 1, 1000)
		}
	})
}

// TestPassesAreBoundedAfterZoneLoss: after many nodes of a zone start to leave, each pass examines a limited number of
// ranges, balancing waits until all are examined, and equal histories give equal decisions.
func TestPassesAreBoundedAfterZoneLoss(t *testing.T) {
	// A zone has 30 nodes, which all hold the same number of replicas.
	const nodes, ranges, leave = 90, allocator.MaxClassifiedPerPass * 3 / 2, 26
	var snaps [2]*allocator.Snapshot
	for i := range snaps {
		c := newCluster(nodes, ranges, 2)
		allocator.Decide(c.snap, 0, 1000) // examines all ranges
		for n := range leave {
			c.snap.SetNode(member(3*n, allocator.Leaving)) // leaving nodes do not count as a network fault
			for zone := range 3 {                          // empty nodes, as targets for balancing
				c.snap.SetNode(member(nodes+3*n+zone, allocator.Active))
			}
		}
		snaps[i] = c.snap
	}
	if got, want := snaps[0].Unprocessed(), ranges*leave/30; got != want {
		t.Fatalf("got %d ranges to examine, want %d", got, want)
	}
	for pass := uint64(1); snaps[0].Unprocessed() > 0; pass++ {
		before := snaps[0].Unprocessed()
		got, held := allocator.Decide(snaps[0], pass, ranges)
		other, otherHeld := allocator.Decide(snaps[1], pass, ranges)
		if fmt.Sprint(got, held) != fmt.Sprint(other, otherHeld) {
			t.Fatalf("pass %d: two planners with the same history and seed differ", pass)
		}
		left := snaps[0].Unprocessed()
		if seen := before - left; seen > allocator.MaxClassifiedPerPass || seen == 0 {
			t.Fatalf("pass %d examined %d ranges", pass, seen)
		}
		for _, d := range got {
			if d.Goal == allocator.GoalBalance && left > 0 {
				t.Fatalf("pass %d: balancing before all ranges are examined: %+v", pass, d)
			}
			for _, s := range snaps {
				s.Begin(d)
			}
		}
	}
}
