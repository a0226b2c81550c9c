package change_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
)

func TestSwapsKeepOneVoterInEachZone(t *testing.T) {
	for _, zones := range []string{"abcabc", "abcacb", "abcbac", "abcbca", "abccab", "abccba"} { // of n1 to n6
		d := &metapb.RangeDescriptor{RangeId: 100, KeyspaceId: 100, Generation: 1, NextReplicaId: 4}
		for id := uint64(1); id <= 3; id++ {
			d.Replicas = append(d.Replicas,
				&metapb.Replica{NodeId: id, ReplicaId: id, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER})
		}
		w := newWorld(d)
		for {
			seen := w.observe()
			seen.Locality = func(n base.NodeID) []*metapb.LocalityTier {
				if n == 0 {
					return nil
				}
				return []*metapb.LocalityTier{{Key: "zone", Value: zones[n-1 : n]}}
			}
			step, done := change.Next(w.desc, seen, change.VotersOn(4, 5, 6))
			if done {
				break
			}
			if !w.do(step) {
				t.Fatalf("%s: got no progress: %s", zones, step.Reason)
			}
			used := map[byte]bool{}
			for _, n := range change.Voters(w.desc) {
				used[zones[n-1]] = true
			}
			if len(used) != 3 {
				t.Fatalf("%s: got %s, want voters in three zones", zones, desc.Format(w.desc))
			}
		}
	}
}
