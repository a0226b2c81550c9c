package simulate

import (
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/allocator"
)

// TestBoundIsNotAboveMoves: the lower bound never exceeds the actual number of moves between two random placements.
func TestBoundIsNotAboveMoves(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		nodes := rapid.IntRange(3, 7).Draw(t, "nodes")
		ranges := rapid.IntRange(1, 12).Draw(t, "ranges")
		constraints := rapid.SampledFrom([]string{
			"", ` constraints="+zone=a:1"`, ` constraints="-zone=b"`, ` constraints="+zone=a:2 -zone=c:1"`,
		}).Draw(t, "constraints")
		s, err := Parse("bound",
			fmt.Sprintf("nodes %d zone=a,b,c weight=1,2\nkeyspace k ranges=%d size=uniform(1MB,9MB)%s",
				nodes, ranges, constraints))
		if err != nil {
			t.Fatal(err)
		}
		s.assignNodeIDs()
		c := newCluster(s, allocator.Decide)
		placement := func(what string) (out [][]int32) {
			for range c.groups {
				all := make([]int32, nodes)
				for i := range all {
					all[i] = int32(i)
				}
				of := rapid.Permutation(all).Draw(t, what)[:rapid.IntRange(1, 3).Draw(t, "replicas")]
				out = append(out, slices.Clone(of))
			}
			return out
		}
		before, moves := placement("before"), 0
		after := before
		if rapid.Bool().Draw(t, "moved") {
			after = placement("after")
		}
		for i := range nodes {
			c.nodes[i].State = rapid.SampledFrom([]allocator.NodeState{
				allocator.Active, allocator.Active, allocator.Failed, allocator.Leaving,
			}).Draw(t, "state")
			c.nodes[i].alive = c.nodes[i].State != allocator.Failed
		}
		for i := range c.groups {
			c.change(int32(i), func(g *group) { g.replicas, g.leader = after[i], -1 })
			for _, n := range after[i] {
				if !slices.Contains(before[i], n) {
					moves++
				}
			}
		}
		bound := c.minMoves(before)
		if bound > moves {
			t.Fatalf("got a lower bound of %[2]d for %[1]d moves: %[3]v to %[4]v", moves, bound, before, after)
		}
	})
}

// TestBoundCountsNecessaryMoves: the bound counts each replica that has to move, exactly once.
func TestBoundCountsNecessaryMoves(t *testing.T) {
	s, err := Parse("tight", "nodes 4 zone=a,b weight=1\nkeyspace k ranges=1 size=uniform(1MB,9MB)")
	if err != nil {
		t.Fatal(err)
	}
	s.assignNodeIDs()
	c := newCluster(s, allocator.Decide)
	before := [][]int32{{0, 1, 2}}
	c.nodes[0].State, c.nodes[0].alive = allocator.Failed, false
	c.change(0, func(g *group) { g.replicas, g.leader = []int32{3, 1, 2}, -1 })
	if bound := c.minMoves(before); bound != 1 {
		t.Fatalf("got a lower bound of %d, want 1", bound)
	}
}
