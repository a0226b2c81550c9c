package leadership_test

import (
	"maps"
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

func TestHandOverNeedsSuccessorAndMajorityWithoutObstacles(t *testing.T) {
	type ids = []base.ReplicaID
	d := &metapb.RangeDescriptor{}
	for id := uint64(1); id <= 3; id++ {
		d.Replicas = append(d.Replicas,
			&metapb.Replica{NodeId: id, ReplicaId: id, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER})
	}
	for name, c := range map[string]struct{ reporting, down, want ids }{
		"none":                        {nil, ids{3}, nil},
		"one follower":                {ids{2}, nil, ids{2}},
		"the leader":                  {ids{1}, nil, nil},
		"the leader and a follower":   {ids{1, 2}, nil, ids{2, 3}},
		"the leader, and one is down": {ids{1}, ids{3}, ids{2, 3}},
	} {
		reported := map[base.ReplicaID]string{}
		for _, id := range c.reporting {
			reported[id] = "broken"
		}
		got := leadership.Obstacles(leadership.Facts{Descriptor: d, Replica: 1, Down: c.down}, reported)
		if !slices.Equal(slices.Sorted(maps.Keys(got)), c.want) {
			t.Errorf("%s: got obstacles %v, want them for %v", name, got, c.want)
		}
	}
}
