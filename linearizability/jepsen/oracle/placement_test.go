package oracle

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// newOracle returns an oracle for machines in the given zones. The suffix ! marks a dead machine, and ? one that
// declares no locality.
func newOracle(zones string) *oracle {
	o := &oracle{}
	for _, word := range strings.Fields(zones) {
		m := machine{Machine: cluster.Machine{Zone: word[:1], Locality: "zone=" + word[:1]}}
		if strings.HasSuffix(word, "!") {
			m.fault = "killed"
		}
		if strings.HasSuffix(word, "?") {
			m.Locality = ""
		}
		o.machines = append(o.machines, m)
	}
	return o
}

func TestDemandHasOnlyPossibleRepairs(t *testing.T) {
	const firstThree set = 0b111
	for _, c := range []struct {
		name, zones string
		own         set
		serves      bool
		want        bool
	}{
		{"a spare in the zone", "a! b c a", firstThree, true, true},
		{"a spare in a fourth zone", "a! b c d", firstThree, true, true},
		{"a spare in a used zone", "a! b c b", firstThree, true, false},
		{"a spare in an unknown zone", "a! b c a?", firstThree, true, false},
		{"two zones promise only machines", "a! b a b", firstThree, true, true},
		{"no spare", "a! a a", firstThree, true, false},
		{"no source", "a! b c a", firstThree, false, false},
		{"no quorum of Cairn's ranges", "a! b c a b!", 0b10101, true, false},
	} {
		o := newOracle(c.zones)
		o.own = []ownRange{{voters: voters{c.own, c.own}}}
		o.shards = []*shardState{{serves: c.serves, copies: firstThree & o.where(machine.isSound)}}
		if got := o.demand().green; got != c.want {
			t.Errorf("%s: a healthy placement is demanded: %t, want %t", c.name, got, c.want)
		}
	}
}

func TestShardsCompeteForRoom(t *testing.T) {
	placements := []set{0b01110, 0b10110}
	left := map[room]bool{{3: 1, 4: 1}: true}
	for shard, want := range []int{2, 1, 0} {
		left = place(left, 0b00110, placements)
		if len(left) != want {
			t.Errorf("after shard %d, the room can be %v, want %d choices",
				shard, slices.Collect(maps.Keys(left)), want)
		}
	}
}

func TestFiveVotersMustSurviveTheirLargestZone(t *testing.T) {
	for zones, want := range map[string]bool{"a a b b c": true, "a a a b c": false, "a a b b! c": false} {
		o := newOracle(zones)
		if got := o.survivesAnyLoss(0b11111, o.where(machine.isUp)); got != want {
			t.Errorf("%s: survives any loss: %t, want %t", zones, got, want)
		}
	}
}
