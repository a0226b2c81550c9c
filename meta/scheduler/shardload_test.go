package scheduler_test

import (
	"math"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/api/rangepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/scheduler"
)

// Clients start on all shards at once, and one of three nodes reports each second.
func TestShardsMoveOnlyForLastingImbalance(t *testing.T) {
	for _, skew := range []float64{0, 2} {
		s := scheduler.New(scheduler.Config{Node: 1, Instance: 1 << 16, Index: base.KeyspaceMeta, First: true})
		var nodes []*metapb.NodeRecord
		var replicas []*metapb.Replica
		for n := range uint64(3) {
			nodes = append(nodes, &metapb.NodeRecord{NodeId: n + 1, State: metapb.NodeState_NODE_STATE_ACTIVE})
			replicas = append(replicas, &metapb.Replica{
				ReplicaId: n + 1,
				NodeId:    n + 1,
				Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			})
		}
		s.SetNodes(nodes, nil)
		var led [3][]*rangepb.RangeReport
		for i := range uint64(90) {
			d := &metapb.RangeDescriptor{
				RangeId:    100 + i,
				KeyspaceId: 100,
				Generation: 1,
				Replicas:   replicas,
				Shard:      &metapb.ShardSettings{},
			}
			s.Update(d)
			led[i%3] = append(led[i%3], &rangepb.RangeReport{Descriptor_: d})
		}
		for second := 1; second < 50; second++ {
			n, now := second%3, base.Instant(time.Duration(second)*time.Second)
			for _, r := range led[n] {
				r.RequestsPerSecond = 100 * (1 + skew*float64(n)) * max(0, 1-math.Exp2(float64(10-second)/5))
			}
			s.OnReport(base.NodeID(n+1), &rangepb.ReportResponse{Version: uint64(second), All: true, Ranges: led[n]},
				nil, now)
			s.Step(now)
		}
		if (s.Size() > 0) != (skew > 0) {
			t.Errorf("skew %v: got %d decisions, want some only with skew", skew, s.Size())
		}
	}
}
