package desc_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

func TestFloorEndsOnlyWithItsHistory(t *testing.T) {
	at := func(offset uint64) *metapb.ShardPosition { return &metapb.ShardPosition{Epoch: 7, Offset: offset} }
	must := func(d *metapb.RangeDescriptor, err error) *metapb.RangeDescriptor {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	d := desctest.InSyncShard("out out out", 7)
	d.Shard.Acks, d.Shard.Partition = metapb.ShardAcks_SHARD_ACKS_ASYNC, metapb.ShardPartition_SHARD_PARTITION_KEY
	d = desc.RaiseFloor(d, at(50), 0 /* reachedUnixMicros */)
	lead := func(d *metapb.RangeDescriptor, offset uint64) *metapb.RangeDescriptor {
		return desc.WithShardLeader(d, &metapb.ShardLeader{Epoch: 8, ReplicaId: 2, NodeId: 2, Position: at(offset)})
	}
	accepted := desc.Clone(d)
	accepted.Shard.AcceptLoss = true
	stop := &kvpb.ShardStop{Epoch: 7, Position: at(60), NewShards: []uint32{1, 2}}
	left, right, err := desc.SplitShard(d, []byte("m"), 101, stop)
	for name, c := range map[string]struct {
		next  *metapb.RangeDescriptor
		keeps bool
	}{
		"a leader at the floor":    {lead(d, 50), true},
		"a new member":             {must(desc.AddLearner(d, 4)), true},
		"an abandoned restore":     {desc.WithMark(d, &metapb.ReplacementMark{Id: 1, State: desc.Discarded}), true},
		"a leader below the floor": {lead(d, 49), false},
		"an accepted loss":         {lead(accepted, 60), false},
		"a recovery":               {must(desc.Recover(d, 2, nil /* end */)), false},
		"a restore or an upgrade":  {desc.Switch(d, &metapb.ShardLineage{FirstEpoch: 9}, d.Replicas[0], 0), false},
		"the left half":            {must(left, err), false},
		"the right half":           {right, false},
	} {
		if got := c.next.Shard.Floor; (got != nil) != c.keeps {
			t.Errorf("%s: got the floor %v, want one: %t", name, got, c.keeps)
		}
	}
}
