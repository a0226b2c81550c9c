package shards

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// A shard is recovered again before the survivor of its second recovery has started. The terms of different clusters
// say nothing about which of them has the later writes.
func TestPositionsOfMembersAreOrderedByCluster(t *testing.T) {
	d := &metapb.RangeDescriptor{Recovery: 2, Shard: &metapb.ShardSettings{Raft: &metapb.ShardRaft{Cluster: 72}}}
	var previous shard.Epoch
	for recoveries, term := range []uint64{9, 5, 3} {
		n := uint64(recoveries)
		id := shard.Identity{Cluster: 70 + n, Member: n*desc.RecoveryStep + 1}
		got := describeMember(&shard.RaftStatus{Identity: id, LastTerm: term, LastIndex: 1}, d).Held.Position.Epoch
		if got <= previous {
			t.Errorf("after %d recoveries: got epoch %d, want more than %d", recoveries, got, previous)
		}
		previous = got
	}
}
