package allocator_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

func parseLocality(text string) (locality []allocator.Tier) {
	for part := range strings.SplitSeq(text, ",") {
		if key, value, ok := strings.Cut(part, "="); ok {
			locality = append(locality, allocator.Tier{Key: key, Value: value})
		}
	}
	return locality
}

// Nine nodes are in three zones, and every range has a voter in each. A tenth node joins in zone a, but describes its
// locality differently. No range may then depend on zone a.
func TestBalancingKeepsZonesApartIfTiersDiffer(t *testing.T) {
	for _, c := range []struct {
		usual, odd string
		getsRanges bool
	}{
		{usual: "zone=%s", odd: "region=eu,zone=a", getsRanges: true},
		{usual: "region=eu,zone=%s", odd: "zone=a", getsRanges: true},
		{usual: "region=eu,zone=%s", odd: "zone=a,region=eu", getsRanges: true},
		{usual: "zone=%s,rack=1", odd: "rack=2,zone=a", getsRanges: true},
		{usual: "region=eu,zone=%s", odd: "region=eu"},
		{usual: "zone=%s", odd: "az=a"},
		{usual: "zone=%s", odd: ""},
	} {
		s, zoneOf := allocator.NewSnapshot(), map[base.NodeID]string{10: "a"}
		for id := base.NodeID(1); id <= 9; id++ {
			zoneOf[id] = string("cab"[id%3])
			locality := parseLocality(fmt.Sprintf(c.usual, zoneOf[id]))
			s.SetNode(allocator.Node{ID: id, State: allocator.Active, Locality: locality})
		}
		for i := range 48 {
			first := base.NodeID(i%3*3 + 1)
			s.Put(allocator.Range{
				ID:       base.RangeID(i + 1),
				Keyspace: base.FirstFreeID,
				Leader:   first,
				Replicas: []allocator.Replica{{Node: first}, {Node: first + 1}, {Node: first + 2}},
			})
		}
		s.SetNode(allocator.Node{ID: 10, State: allocator.Active, Locality: parseLocality(c.odd)})
		outcomes, _ := allocator.Forecast(s, func() bool { return true })
		exposed := 0
		for _, o := range outcomes {
			var zones []string
			for _, r := range o.After.Replicas {
				zones = append(zones, zoneOf[r.Node])
			}
			slices.Sort(zones)
			if len(slices.Compact(zones)) < 3 {
				exposed++
			}
		}
		if held := s.Holding(10).Replicas; exposed > 0 || (held > 0) != c.getsRanges {
			t.Errorf("%+v: %d of 48 ranges depend on one zone, want 0; the new node holds %d", c, exposed, held)
		}
	}
}

func TestUnrelatedTierDoesNotLowerPromise(t *testing.T) {
	s := allocator.NewSnapshot()
	s.SetPolicy(allocator.DefaultPolicy())
	for i, tier := range []string{"zone", "zone", "zone", "rack"} {
		locality := []allocator.Tier{{Key: tier, Value: fmt.Sprint(i)}}
		s.SetNode(allocator.Node{ID: base.NodeID(i + 1), State: allocator.Active, Locality: locality})
	}
	if got := allocator.Promised(s, 0 /* keyspace: the default */).Name; got != "zone" {
		t.Errorf("got the promise %q, want zone", got)
	}
}
