package reshard

import (
	"fmt"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

// The expected nodes are those that version 0.4 derives.
func TestGroupsOfVersion04KeepTheirFirstNodes(t *testing.T) {
	nodes := []uint64{1, 2, 3, 4, 5}
	for _, c := range []struct {
		group *metapb.ShardGroup
		want  string // of the shards 0, 4, 7 and 13
	}{
		{&metapb.ShardGroup{Nodes: nodes}, "[[1 2 3] [5 1 2] [3 5 2] [4 2 5]]"},
		{&metapb.ShardGroup{Nodes: nodes, Strides: 2}, "[[1 2 3] [5 1 2] [3 5 2] [4 5 1]]"},
		{
			&metapb.ShardGroup{Nodes: nodes, Strides: 1, Witnesses: 1, WitnessNodes: []uint64{6, 7}},
			"[[1 2 3 6] [5 1 2 6] [3 4 5 7] [4 5 1 7]]",
		},
	} {
		c.group.Shards = 16
		first := &metapb.RangeDescriptor{Replicas: []*metapb.Replica{{}, {}, {}}}
		got := make([][]uint64, 4)
		for i, shard := range []int{0, 4, 7, 13} {
			for _, r := range InitialShard(&metapb.KeyspaceRecord{First: first, ShardGroup: c.group}, shard).Replicas {
				got[i] = append(got[i], r.NodeId)
			}
		}
		if fmt.Sprint(got) != c.want {
			t.Errorf("%v: got %v, want %s", c.group, got, c.want)
		}
	}
}
