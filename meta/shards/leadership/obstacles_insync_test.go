package leadership_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

func TestUnfitLeaderHandsOverUnlessMinCopiesNeedsIt(t *testing.T) {
	const voter = metapb.ReplicaRole_REPLICA_ROLE_VOTER
	for minCopies, wantObstacle := range map[uint32]bool{1: false, 2: true} {
		d := &metapb.RangeDescriptor{
			Shard: &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_IN_SYNC, MinCopies: minCopies},
			Replicas: []*metapb.Replica{
				{ReplicaId: 1, NodeId: 1, Role: voter, Sync: desc.InSync},
				{ReplicaId: 2, NodeId: 2, Role: voter, Sync: desc.InSync},
				{ReplicaId: 3, NodeId: 3, Role: voter, Kind: desc.Witness},
			},
		}
		// The witness counts as down, because it never connects to the leader's database.
		f := leadership.Facts{Descriptor: d, Replica: 1, Down: []base.ReplicaID{3}}
		got := leadership.Obstacles(f, map[base.ReplicaID]string{1: "would not start again"})[2]
		if (got != "") != wantObstacle {
			t.Errorf("min_copies=%d: got obstacle %q, want one: %t", minCopies, got, wantObstacle)
		}
	}
}
