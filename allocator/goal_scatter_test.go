package allocator

import (
	"fmt"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// A cluster that grows, or replaces nodes, scatters its ranges over all pairs of nodes unless the planner gathers them.
func TestScatterWidthBoundsRiskOfTwoFailures(t *testing.T) {
	for _, ranges := range []base.RangeID{700, 2000} { // with 700, one replica is more than the policy's imbalance
		t.Run(fmt.Sprint(int(ranges)), func(t *testing.T) { checkScatter(t, ranges) })
	}
}

func checkScatter(t *testing.T, ranges base.RangeID) {
	const nodes, width = 100, 12
	s := NewSnapshot()
	node := func(id base.NodeID, state NodeState) {
		s.SetNode(Node{ID: id, State: state, Locality: []Tier{{"zone", fmt.Sprint(id % 3)}}})
	}
	for id := range base.NodeID(nodes) {
		node(id+1, Active)
	}
	for id := range ranges {
		founders := []Replica{{Node: 1}, {Node: 2}, {Node: 3}}
		s.Put(Range{ID: 100 + id, Keyspace: 100, Bytes: 1 << 20, Leader: 1, Replicas: founders})
	}
	settle := func(step string) float64 {
		t.Helper()
		passes, before := 0, s.balanceMoves
		if _, finished := Forecast(s, func() bool { passes++; return passes < 10_000 }); !finished {
			t.Fatalf("%s: the planner does not finish", step)
		}
		counts, widest := peerCounts{snap: s, byNode: map[slot]map[slot]int{}}, 0
		for at := range slot(nodes) {
			widest = max(widest, len(counts.peersOf(at)))
		}
		t.Logf("%s: risk %.1f %%, at most %d peers, %d moves for balance in %d passes",
			step, 100*risk(s), widest, s.balanceMoves-before, passes)
		return risk(s)
	}
	if wide := settle("grown without a limit"); wide < 0.2 {
		t.Errorf("got a risk of %.2f without a limit, want more than 0.2", wide)
	}
	s.SetPolicy(Policy{ScatterWidth: width})
	narrowed := settle("narrowed")
	node(7, Failed)
	repaired := settle("repaired")
	node(nodes+3, Active)
	if replaced := settle("replaced"); max(narrowed, repaired, replaced) > 0.15 {
		t.Errorf("got risks of %.3f, %.3f and %.3f, want at most 0.15", narrowed, repaired, replaced)
	}
	for id, at := range s.byRange {
		var v view
		s.fillView(at, &v)
		if s.costOf(&v, v.voters).proximity > 0 {
			t.Fatalf("%s has two replicas in one zone", id)
		}
	}
}

// Every third node is far away, and leads nothing. Only the nodes that share a range with it know the distance.
func TestLoadDoesNotMoveToNodesOfUnknownDistance(t *testing.T) {
	const far = 80 * time.Millisecond
	s := NewSnapshot()
	for a := base.NodeID(1); a < 12; a += 3 {
		s.SetNode(Node{ID: a, State: Active, Distances: map[base.NodeID]time.Duration{a + 2: far}})
		s.SetNode(Node{ID: a + 1, State: Active, Distances: map[base.NodeID]time.Duration{a + 2: far}})
		s.SetNode(Node{ID: a + 2, State: Active, Distances: map[base.NodeID]time.Duration{a: far, a + 1: far}})
		for i := range base.RangeID(30) {
			replicas := []Replica{{Node: a}, {Node: a + 1}, {Node: a + 2}}
			s.Put(Range{ID: 100*base.RangeID(a) + i, Keyspace: 100, Load: 100, Leader: a + 2, Replicas: replicas})
		}
	}
	passes := 0
	Forecast(s, func() bool { passes++; return passes < 1000 })
	if s.balanceMoves > 0 || s.Holding(3).Leaders > 0 {
		t.Errorf("got %d moved replicas, and %d leaders on a far node, want none", s.balanceMoves, s.Holding(3).Leaders)
	}
}

// risk returns the share of the pairs of live nodes whose loss stops some range.
func risk(s *Snapshot) float64 {
	fatal, alive := map[[2]slot]bool{}, 0
	for id, at := range s.byRange {
		replicas := s.entries[at].replicas[:s.entries[at].numReplicas]
		for i, a := range replicas {
			for _, b := range replicas[:i] {
				if Judge(s, id, s.idOf(a.node), s.idOf(b.node)).Outage != NoOutage {
					fatal[[2]slot{min(a.node, b.node), max(a.node, b.node)}] = true
				}
			}
		}
	}
	for i := range s.nodes {
		if s.nodes[i].alive() {
			alive++
		}
	}
	return float64(len(fatal)) / float64(alive*(alive-1)/2)
}
