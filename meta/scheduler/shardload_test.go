package scheduler_test

import (
	"math"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// Clients start on all shards at once, and one of three nodes reports each second.
func TestShardsMoveOnlyForLastingImbalance(t *testing.T) {
	for _, skew := range []float64{0, 2} {
		s := scheduler.New(scheduler.Config{Node: 1, Instance: 1 << 16, Index: base.KeyspaceMeta})
		nodes, replicas := threeNodes()
		s.SetNodes(nodes, nil)
		var led [3][]*kvpb.RangeReport
		for i := range uint64(90) {
			d := &metapb.RangeDescriptor{
				RangeId:    100 + i,
				KeyspaceId: 100,
				Generation: 1,
				Replicas:   replicas,
				Shard:      &metapb.ShardSettings{},
			}
			s.Update(d)
			led[i%3] = append(led[i%3], &kvpb.RangeReport{Descriptor_: d})
		}
		for second := 1; second < 50; second++ {
			n, now := second%3, base.Instant(time.Duration(second)*time.Second)
			for _, r := range led[n] {
				r.RequestsPerSecond = 100 * (1 + skew*float64(n)) * max(0, 1-math.Exp2(float64(10-second)/5))
			}
			s.OnReport(base.NodeID(n+1), &kvpb.ReportResponse{Version: uint64(second), All: true, Ranges: led[n]},
				nil, now)
			s.Step(now)
		}
		if (s.Size() > 0) != (skew > 0) {
			t.Errorf("skew %v: got %d decisions, want some only with skew", skew, s.Size())
		}
	}
}

// One node leads all six results of some splits.
func TestNewShardsMoveOnlyWhenSettledAndMeasured(t *testing.T) {
	for _, unsettled := range []bool{false, true} {
		s := scheduler.New(scheduler.Config{Node: 1, Instance: 1 << 16, Index: base.KeyspaceMeta})
		nodes, replicas := threeNodes()
		s.SetNodes(nodes, nil)
		var led []*kvpb.RangeReport
		for i := range uint32(6) {
			d := &metapb.RangeDescriptor{RangeId: uint64(100 + i), KeyspaceId: 100, Generation: 1, Replicas: replicas}
			d.Shard = &metapb.ShardSettings{
				Partition: metapb.ShardPartition_SHARD_PARTITION_KEY,
				Id:        i + 1,
				Origin:    &metapb.ShardCut{},
				Unsettled: unsettled,
			}
			s.Update(d)
			led = append(led, &kvpb.RangeReport{Descriptor_: d, Bytes: 1 << 30, RequestsPerSecond: 100})
		}
		for second := range 16 {
			now := base.Instant(time.Duration(second) * time.Second)
			s.OnReport(1, &kvpb.ReportResponse{Version: uint64(second + 1), All: true, Ranges: led}, nil, now)
			s.Step(now)
			if s.Size() > 0 && (unsettled || second < 8) {
				t.Fatalf("unsettled=%t: got %d decisions after %d s, want none", unsettled, s.Size(), second)
			}
		}
		if !unsettled && s.Size() != 4 {
			t.Errorf("got %d decisions, want 4 hand-overs", s.Size())
		}
	}
}

func threeNodes() (nodes []*metapb.NodeRecord, replicas []*metapb.Replica) {
	for n := range uint64(3) {
		nodes = append(nodes, &metapb.NodeRecord{NodeId: n + 1, State: metapb.NodeState_NODE_STATE_ACTIVE})
		replicas = append(replicas, &metapb.Replica{
			ReplicaId: n + 1,
			NodeId:    n + 1,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	return nodes, replicas
}
