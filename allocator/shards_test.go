package allocator_test

import (
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

func TestBalancePrefersShardsThatCopyQuickly(t *testing.T) {
	for quick := base.RangeID(100); quick < 112; quick++ {
		s := allocator.NewSnapshot()
		for n := range base.NodeID(4) {
			s.SetNode(allocator.Node{ID: n + 1, State: allocator.Active})
		}
		for id := base.RangeID(100); id < 112; id++ {
			r := allocator.Range{
				ID:         id,
				Keyspace:   100,
				Generation: 1,
				Leader:     base.NodeID(id%3 + 1),
				Replicas:   []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}},
			}
			if id != quick {
				r.CopyTime = time.Hour
			}
			s.Put(r)
		}
		if got, _ := allocator.Decide(s, 1, 1); len(got) != 1 || got[0].Range != quick {
			t.Errorf("got %+v, want a move of %s", got, quick)
		}
	}
}

func TestBalanceCopiesShardsOnlyForOtherShards(t *testing.T) {
	for name, c := range map[string]struct {
		shards    base.RangeID
		third     allocator.Kind
		wantMoves bool
	}{
		"one shard":                {1, allocator.Copy, false},
		"one shard with a witness": {1, allocator.Witness, false},
		"four shards":              {4, allocator.Copy, true},
	} {
		s, group := allocator.NewSnapshot(), base.KeyspaceID(101).AsManaged()
		shard := allocator.Range{
			Keyspace: group,
			Leader:   1,
			Replicas: []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3, Kind: c.third}},
		}
		if c.third == allocator.Witness {
			shard.MinCopies = 1
			s.SetPolicy(allocator.Policy{Keyspaces: map[base.KeyspaceID]allocator.Placement{
				group: {Replicas: 2, Witnesses: 1},
			}})
		}
		for n := range base.NodeID(4) { // n4 has just joined
			s.SetNode(allocator.Node{ID: n + 1, State: allocator.Active})
		}
		for id := range base.RangeID(12) {
			s.Put(allocator.Range{
				ID:       id + 1,
				Keyspace: 100,
				Leader:   1,
				Replicas: []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}},
				Busy:     "it cannot move",
			})
		}
		for id := range c.shards {
			shard.ID = 100 + id
			s.Put(shard)
		}
		got, _ := allocator.Decide(s, 1, 10)
		clones := func(d allocator.Decision) bool { return len(d.Adds) > 0 && d.KindOn(d.Adds[0]) == allocator.Copy }
		if slices.ContainsFunc(got, clones) != c.wantMoves {
			t.Errorf("%s: got %+v, want moves of data: %t", name, got, c.wantMoves)
		}
	}
}

func TestBalanceHandsShardsOverOnlyForOtherShards(t *testing.T) {
	for name, c := range map[string]struct {
		shards []allocator.Range // only Leader and Load are used
		others base.NodeID       // leads three of Cairn's own ranges
		want   int
	}{
		"one shard":              {[]allocator.Range{{Leader: 1, Load: 500}}, 1, 0},
		"even shards":            {[]allocator.Range{{Leader: 1}, {Leader: 1}, {Leader: 2}, {Leader: 3}}, 1, 0},
		"uneven shards":          {[]allocator.Range{{Leader: 1}, {Leader: 1}, {Leader: 2}}, 1, 1},
		"hidden by other ranges": {[]allocator.Range{{Leader: 1}, {Leader: 1}, {Leader: 2}, {Leader: 2}}, 3, 1},
		"loads differ slightly": {[]allocator.Range{
			{Leader: 1, Load: 1000}, {Leader: 1, Load: 10},
			{Leader: 2, Load: 955}, {Leader: 2, Load: 10},
			{Leader: 3, Load: 955}, {Leader: 3, Load: 10},
		}, 1, 0},
		"loads differ by a usual fluctuation": {[]allocator.Range{
			{Leader: 1, Load: 1000}, {Leader: 1, Load: 10},
			{Leader: 2, Load: 920}, {Leader: 2, Load: 10},
			{Leader: 3, Load: 920}, {Leader: 3, Load: 10},
		}, 1, 0},
		"two hot shards meet": {[]allocator.Range{
			{Leader: 1, Load: 500},
			{Leader: 1, Load: 500},
			{Leader: 2, Load: 500},
			{Leader: 3},
		}, 1, 1},
	} {
		s := allocator.NewSnapshot()
		replicas := []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}}
		for n := range base.NodeID(3) {
			s.SetNode(allocator.Node{ID: n + 1, State: allocator.Active})
			s.Put(allocator.Range{
				ID:         base.RangeID(n + 1),
				Keyspace:   100,
				Generation: 1,
				Leader:     c.others,
				Replicas:   replicas,
				Busy:       "its leader cannot move",
			})
		}
		for i, r := range c.shards {
			r.ID, r.Keyspace, r.Generation, r.Replicas = base.RangeID(100+i),
				base.KeyspaceID(101).AsManaged(), 1, replicas
			s.Put(r)
		}
		if got, _ := allocator.Decide(s, 1, 10); len(got) != c.want {
			t.Errorf("%s: got %+v, want %d hand-overs", name, got, c.want)
		}
	}
}

func TestDiversityKeepsThePrimary(t *testing.T) {
	for leader, want := range map[base.NodeID]base.NodeID{1: 4, 4: 1} {
		s := allocator.NewSnapshot()
		for i, zone := range []string{"a", "b", "c", "a"} {
			s.SetNode(allocator.Node{
				ID:       base.NodeID(i + 1),
				State:    allocator.Active,
				Locality: []allocator.Tier{{Key: "zone", Value: zone}},
			})
		}
		// Another range makes the primary's node the fuller one of its zone.
		s.Put(allocator.Range{
			ID:         1,
			Keyspace:   100,
			Generation: 1,
			Leader:     2,
			Replicas:   []allocator.Replica{{Node: leader}, {Node: 2}, {Node: 3}},
		})
		s.Put(allocator.Range{
			ID:         100,
			Keyspace:   base.KeyspaceID(101).AsManaged(),
			Generation: 1,
			Leader:     leader,
			Replicas:   []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 4}},
		})
		if got, _ := allocator.Decide(s, 1, 1); len(got) != 1 || !slices.Equal(got[0].Removes, []base.NodeID{want}) {
			t.Errorf("leader %s: got %+v, want the removal of the copy on %s", leader, got, want)
		}
	}
}
