package desc_test

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

// TestRecoverFencesPreviousReplicas recovers from a descriptor that missed up to 100 steps. The new one must be valid,
// must list no ID that any replica used in these steps, and must win over all of them in the index.
func TestRecoverFencesPreviousReplicas(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		survivor := desctest.Reachable(t, nodes)
		missed := []*metapb.RangeDescriptor{survivor}
		for range rapid.IntRange(0, 100).Draw(t, "missed steps") {
			last := missed[len(missed)-1]
			missed = append(missed, rapid.SampledFrom(desctest.Steps(last, nodes)).Draw(t, "step"))
		}
		next, err := desc.Recover(survivor, 3, survivor.End)
		if err != nil {
			t.Fatal(err)
		}
		if err := desc.Validate(next); err != nil || next.Recovery != survivor.Recovery+1 ||
			desc.Joint(next) || len(next.Replicas) != 1 {
			t.Fatalf("%s: %v", desc.Format(next), err)
		}
		for _, d := range missed {
			if d.Generation >= next.Generation {
				t.Fatalf("%s does not win over %s", desc.Format(next), desc.Format(d))
			}
			for _, r := range d.Replicas {
				if desc.Replica(next, base.ReplicaID(r.ReplicaId)) != nil || r.ReplicaId >= next.NextReplicaId {
					t.Fatalf("%s does not fence replica %d", desc.Format(next), r.ReplicaId)
				}
			}
		}
	})
}

func TestRecoverEndsMergeAndCutsRange(t *testing.T) {
	for _, d := range []string{
		"r9 default [b, x) gen 7: 1@n1 2@n2 next 3 frozen for r8 gen 4 at a",
		"r9 default [b, x) gen 7: 1@n1 2@n2 next 3 subsuming r10",
		"r9 default [b, x) gen 7: 1@n1(outgoing) 2@n2 3@n3(incoming) next 4",
	} {
		old := parse(t, d)
		next, err := desc.Recover(old, 2, []byte("k"))
		if err != nil || desc.Validate(next) != nil || desc.IsFrozen(next) ||
			next.Absorbing != 0 || string(next.End) != "k" {
			t.Errorf("Recover(%s): got %s, error %v", d, desc.Format(next), err)
		}
		for _, end := range []string{"", "a", "b", "y"} {
			if next, err := desc.Recover(old, 2, []byte(end)); err == nil {
				t.Errorf("Recover accepted the end key %q: %s", end, desc.Format(next))
			}
		}
	}
}

func TestHasQuorum(t *testing.T) {
	for _, c := range []struct {
		d     string
		alive []base.NodeID
		want  bool
	}{
		{"r9 default [b, x) gen 7: 1@n1 2@n2 3@n3 next 4", []base.NodeID{1}, false},
		{"r9 default [b, x) gen 7: 1@n1 2@n2 3@n3 next 4", []base.NodeID{1, 3}, true},
		{"r9 default [b, x) gen 7: 1@n1 2@n2 next 4", []base.NodeID{1}, false},
		{"r9 default [b, x) gen 7: 1@n1 2@n2(learner) next 4", []base.NodeID{1}, true},
		{"r9 default [b, x) gen 7: 1@n1 2@n2(learner) next 4", []base.NodeID{2}, false},
		{"r9 default [b, x) gen 7: 1@n1(outgoing) 2@n2 3@n3 4@n4(incoming) next 5", []base.NodeID{2, 3}, true},
		{"r9 default [b, x) gen 7: 1@n1(outgoing) 2@n2 3@n3 4@n4(incoming) next 5", []base.NodeID{2, 4}, false},
		{"r9 default [b, x) gen 7: 1@n1(outgoing) 2@n2 3@n3 4@n4(incoming) next 5", []base.NodeID{1, 2, 4}, true},
	} {
		got := desc.HasQuorum(parse(t, c.d), func(n base.NodeID) bool {
			for _, a := range c.alive {
				if a == n {
					return true
				}
			}
			return false
		})
		if got != c.want {
			t.Errorf("HasQuorum(%s, %v): got %t", c.d, c.alive, got)
		}
	}
}

// A merge with a recovered shard raises the count of recoveries, but not the IDs.
func TestIDsShowRecoveryAfterMerge(t *testing.T) {
	d := desc.Fork(&metapb.RangeDescriptor{Recovery: 1, NextReplicaId: 4, Shard: &metapb.ShardSettings{}})
	if got := desc.RecoveriesBefore(base.ReplicaID(d.NextReplicaId)); got != 2 {
		t.Errorf("got %d recoveries before replica %d, want 2", got, d.NextReplicaId)
	}
}
