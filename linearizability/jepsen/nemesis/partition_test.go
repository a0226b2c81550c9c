package nemesis

import (
	"fmt"
	"slices"
	"testing"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// In a ring, each node reaches a majority, but not all nodes if there are five or more. Links are cut in both
// directions.
func TestRing(t *testing.T) {
	for n := 3; n <= 9; n++ {
		lost := ringEdges(cluster.DrawNodes(&cluster.Cluster{Nodes: make([]*cluster.Node, n)}, newRand(), n))
		for i := range n {
			reached := 1
			for j := range n {
				if j != i && !slices.Contains(lost, [2]int{i, j}) {
					reached++
				}
				if slices.Contains(lost, [2]int{i, j}) != slices.Contains(lost, [2]int{j, i}) {
					t.Errorf("%d nodes: the link between %d and %d is cut in only one direction", n, i, j)
				}
			}
			if reached <= n/2 || n >= 5 && reached == n {
				t.Errorf("%d nodes: node %d reaches %d nodes, want a majority but not all", n, i, reached)
			}
		}
	}
}

func TestPartitionEdges(t *testing.T) {
	c := &cluster.Cluster{}
	for i := range 5 {
		c.Nodes = append(c.Nodes, &cluster.Node{Name: fmt.Sprintf("node%d", i+1)})
	}
	for name, want := range map[string]struct {
		draw  drawPartition
		edges int
	}{
		"one of five":        {isolated(anyNode), 8},
		"two and three":      {halves, 12},
		"two, one, two":      {bridge, 8},
		"one pair":           {pairOnly, 2},
		"four to one":        {oneWay(anyNode, inbound), 4},
		"clients and one":    {clientsOff, 2},
		"a majority and few": {isolated(majority), 12},
		"all, from none":     {isolated(everyNode), 0},
	} {
		lost, what, err := want.draw(t.Context(), c, newRand())
		if err != nil || len(lost) != want.edges || what == "" {
			t.Errorf("%s: got %v, %q, error %v, want %d edges", name, lost, what, err, want.edges)
		}
	}
}

func newRand() *base.Rand { return base.NewRand(11) }
