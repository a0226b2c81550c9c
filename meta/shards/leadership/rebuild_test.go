package leadership

import (
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

func TestIntactCopyIsNotRebuiltFromDamagedLeader(t *testing.T) {
	for _, c := range []struct {
		name             string
		leader, follower string // their damage
		isBehind         bool
		wantRefusal      bool
	}{
		{name: "no damage"},
		{name: "damaged follower", follower: "page 1"},
		{name: "damaged leader", leader: "page 1", wantRefusal: true},
		{name: "both are damaged", leader: "page 1", follower: "page 2"},
		{name: "the follower does not work", leader: "page 1", isBehind: true},
	} {
		d := &metapb.RangeDescriptor{Shard: &metapb.ShardSettings{}}
		for id := uint64(1); id <= 3; id++ {
			d.Replicas = append(d.Replicas,
				&metapb.Replica{ReplicaId: id, NodeId: id, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER})
		}
		followers := []*clusterpb.FollowerStatus{{ReplicaId: 2, CaughtUp: !c.isBehind}, {ReplicaId: 3, CaughtUp: true}}
		st := &clusterpb.ShardStatus{Descriptor_: d, Copies: []*clusterpb.CopyStatus{
			{NodeId: 1, Serves: true, Followers: followers, Damage: c.leader},
			{NodeId: 2, Damage: c.follower},
		}}
		if err := CheckRebuild(st, 2); (err != nil) != c.wantRefusal {
			t.Errorf("%s: got %v, want a refusal: %t", c.name, err, c.wantRefusal)
		}
	}
}
