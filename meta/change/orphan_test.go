package change

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

func TestReplicaIsOrphaned(t *testing.T) {
	descriptor := func(id, generation, next uint64, at ...uint64) *metapb.RangeDescriptor {
		d := &metapb.RangeDescriptor{RangeId: id, Generation: generation, NextReplicaId: next}
		for i := 0; i < len(at); i += 2 {
			d.Replicas = append(d.Replicas, &metapb.Replica{ReplicaId: at[i], NodeId: at[i+1]})
		}
		return d
	}
	own := descriptor(7, 5, 4, 1, 1, 2, 2, 3, 3) // the descriptor of replica 3 on node 3
	for _, c := range []struct {
		name    string
		indexed *metapb.RangeDescriptor
		below   base.ReplicaID
		ok      bool
	}{
		{"removed", descriptor(7, 6, 8, 5, 4, 6, 5, 7, 6), 8, true},
		{"replaced on its node", descriptor(7, 6, 8, 5, 3, 6, 5, 7, 6), 5, true},
		{"still a member", descriptor(7, 6, 8, 3, 3, 6, 5), 0, false},
		{"index at the same generation", descriptor(7, 5, 8, 6, 5), 0, false},
		{"index at an older generation", descriptor(7, 4, 8, 6, 5), 0, false},
		{"index entry of another range", descriptor(8, 6, 8, 6, 5), 0, false},
		{"no index entry", nil, 0, false},
	} {
		if below, ok := Orphaned(own, 3, 3, c.indexed); below != c.below || ok != c.ok {
			t.Errorf("%s: got %d, %v; want %d, %v", c.name, below, ok, c.below, c.ok)
		}
	}
}

func TestReplicaIsSubsumed(t *testing.T) {
	const frozen = "r10 ks9 [k, p) gen 8: 1@n1 2@n2 3@n3 next 4 frozen for r9 gen 5 at b"
	const merged = "r9 ks9 [b, p) gen 9: 1@n1 2@n2 3@n3 next 4 subsuming r10"
	for _, c := range []struct {
		name, own, left, indexed string
		remnant                  bool
	}{
		{"merged, without a left replica here", frozen, "", merged, true},
		{"merged, also applied by the left replica here", frozen, merged, merged, true},
		{"merged, not yet applied by the left replica here", frozen,
			"r9 ks9 [b, k) gen 5: 1@n1 2@n2 3@n3 next 4", merged, false},
		{"left replica here is older than the freeze", frozen,
			"r9 ks9 [b, k) gen 4: 1@n1 2@n2 3@n3 next 4", merged, false},
		{"another range on the left here", frozen, "r7 ks9 [b, k) gen 5: 1@n1 2@n2 3@n3 next 4", merged, true},
		{"merged, then split inside", frozen, "", "r9 ks9 [b, l) gen 11: 1@n1 2@n2 3@n3 next 4", true},
		{"merged, then split at its start", frozen, "", "r12 ks9 [k, p) gen 11: 1@n1 2@n2 3@n3 next 4", true},
		{"merged, then subsumed by another range", frozen, "", "r8 ks9 [-∞, +∞) gen 20: 1@n4 2@n5 next 3", true},
		{"merged, without the freeze", "r10 ks9 [k, p) gen 7: 1@n1 2@n2 3@n3 next 4", "", merged, true},
		{"merged, without the freeze, with a left replica here", "r10 ks9 [k, p) gen 7: 1@n1 2@n2 3@n3 next 4",
			"r9 ks9 [b, k) gen 5: 1@n1 2@n2 3@n3 next 4", merged, true},
		{"range still exists", frozen, "", "r10 ks9 [k, p) gen 8: 1@n1 2@n2 3@n3 next 4", false},
		{"range still exists at a newer generation", frozen, "", "r10 ks9 [k, p) gen 12: 1@n1 2@n2 3@n3 next 4", false},
		{"index at the same generation", frozen, "", "r9 ks9 [b, p) gen 8: 1@n1 2@n2 3@n3 next 4", false},
		{"index from before the split", frozen, "", "r9 ks9 [b, p) gen 3: 1@n1 2@n2 3@n3 next 4", false},
		{"gap in the index", frozen, "", "r9 ks9 [b, k) gen 9: 1@n1 2@n2 3@n3 next 4", false},
		{"index entry of another keyspace", frozen, "", "r9 ks8 [b, p) gen 9: 1@n1 2@n2 3@n3 next 4", false},
		{"no index entry", frozen, "", "", false},
	} {
		parse := func(s string) *metapb.RangeDescriptor {
			if s == "" {
				return nil
			}
			d, err := desctest.Parse(s)
			if err != nil {
				t.Fatal(err)
			}
			return d
		}
		if got := IsSubsumed(parse(c.own), parse(c.left), parse(c.indexed)); got != c.remnant {
			t.Errorf("%s: got %v", c.name, got)
		}
	}
}
