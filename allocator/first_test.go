package allocator_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// The planner finds nothing to repair in a new group, and almost nothing to balance.
func TestFirstSetsLeaveLittleToThePlanner(t *testing.T) {
	const keyspace = base.FirstFreeID
	for _, c := range []struct {
		zones            string // one letter for each node
		replicas, ranges int
	}{
		{"abc", 3, 9},
		{"aaaaaa", 3, 6},
		{"aaaaa", 3, 10},
		{"aabbcc", 3, 48},
		{"aaabbbccc", 3, 256},
		{"aaabbbccc", 3, 2400},
		{"aaabbbccc", 5, 256},
		{"aaaaabbcc", 3, 256},
		{"aaabb", 3, 100},
		{"aabbccdde", 3, 90},
		{strings.Repeat("abc", 10), 3, 600},
		{strings.Repeat("abcde", 20), 3, 3000},
	} {
		s := allocator.NewSnapshot()
		s.SetPolicy(allocator.Policy{Default: allocator.Placement{Replicas: c.replicas}, ScatterWidth: 12})
		for i, zone := range c.zones {
			locality := []allocator.Tier{{Key: "zone", Value: string(zone)}}
			s.SetNode(allocator.Node{ID: base.NodeID(i + 1), State: allocator.Active, Locality: locality})
		}
		sets := allocator.FirstSets(s, keyspace, c.ranges)
		if len(sets) > allocator.MaxFirstSets {
			t.Fatalf("%+v: got %d sets, want at most %d", c, len(sets), allocator.MaxFirstSets)
		}
		for i := range c.ranges {
			r := allocator.Range{ID: base.RangeID(i + 1), Keyspace: keyspace, Leader: sets[i%len(sets)][0]}
			for _, n := range sets[i%len(sets)] {
				r.Replicas = append(r.Replicas, allocator.Replica{Node: n})
			}
			s.Put(r)
		}
		outcomes, _ := allocator.Forecast(s, func() bool { return true })
		if len(outcomes) > c.ranges/100 {
			t.Errorf("%+v: the planner changes %d ranges, want at most 1 %%, such as %s",
				c, len(outcomes), fmt.Sprint(outcomes[0].Before.Replicas, outcomes[0].After.Replicas))
		}
	}
}

// The report of a node that has just started may still say that its agent is not attached.
func TestFirstSetsPreferFaultyNodeToCordonedOne(t *testing.T) {
	s := allocator.NewSnapshot()
	s.SetPolicy(allocator.Policy{Default: allocator.Placement{Replicas: 1, Group: "orders"}})
	s.SetNode(allocator.Node{ID: 1, State: allocator.Active, Cordoned: true})
	down := map[string]allocator.Fault{"orders": {Effect: allocator.Down}}
	s.SetNode(allocator.Node{ID: 2, State: allocator.Active, Faults: down})
	if got := fmt.Sprint(allocator.FirstSets(s, base.FirstFreeID, 2)); strings.Contains(got, "n1") {
		t.Errorf("got the sets %s, want none with the cordoned n1", got)
	}
}

// A drain or a failover passes a node's leaders to its followers, and the leaders send the data in a repair.
func TestFirstSetsSpreadTheFollowersOfEachLeader(t *testing.T) {
	for _, c := range []struct {
		zones         string // one letter for each node
		ranges, peers int    // peers is the number of nodes that may follow a leader
	}{
		{"aaaaa", 1000, 4},
		{"aaaaaaaaa", 2400, 8},
		{"aabbcc", 96, 4},
		{"aaabbbccc", 1000, 6},
	} {
		s := allocator.NewSnapshot()
		s.SetPolicy(allocator.Policy{Default: allocator.Placement{Replicas: 3}, ScatterWidth: 12})
		for i, zone := range c.zones {
			locality := []allocator.Tier{{Key: "zone", Value: string(zone)}}
			s.SetNode(allocator.Node{ID: base.NodeID(i + 1), State: allocator.Active, Locality: locality})
		}
		sets, shared := allocator.FirstSets(s, base.FirstFreeID, c.ranges), map[[2]base.NodeID]int{}
		for i := range c.ranges {
			members := sets[i%len(sets)]
			for _, follower := range members[1:] {
				shared[[2]base.NodeID{members[0], follower}]++
			}
		}
		mean := 2 * float64(c.ranges) / float64(len(c.zones)*c.peers)
		if most := slices.Max(slices.Collect(maps.Values(shared))); float64(most) > 1.1*mean+1 {
			t.Errorf("%+v: a node follows one leader in %d ranges, want about %.0f", c, most, mean)
		}
	}
}
