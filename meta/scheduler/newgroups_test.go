package scheduler_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/scheduler"
)

// A group of twelve shards is created at second 10, and each of three nodes leads four of them. The third node is late.
func TestNewGroupIsNotBalancedBeforeAllLeadersAreKnown(t *testing.T) {
	const created, shards, never = 10, 12, 99
	for name, c := range map[string]struct {
		listed, reported int // the seconds at which the index and the report have the shards of the third node
		firstDecision    int
	}{
		"late report":      {created, created + 3, never},
		"late index entry": {created + 4, created + 6, never},
		"no report":        {created, never, created + 8},
		"no index entry":   {never, never, created + 8},
	} {
		t.Run(name, func(t *testing.T) {
			s := scheduler.New(scheduler.Config{Node: 1, Instance: 1 << 16, Index: base.KeyspaceMeta})
			nodes, replicas := threeNodes()
			s.SetNodes(nodes, nil)
			var led [3][]*kvpb.RangeReport
			for i := range uint32(shards) {
				d := &metapb.RangeDescriptor{RangeId: uint64(100 + i), Generation: 1, Replicas: replicas}
				d.KeyspaceId, d.Shard = uint64(base.KeyspaceID(100).AsManaged()), &metapb.ShardSettings{}
				if i > 0 {
					d.Start = desc.ShardKey(i)
				}
				if i < shards-1 {
					d.End = desc.ShardKey(i + 1)
				}
				led[i%3] = append(led[i%3], &kvpb.RangeReport{Descriptor_: d})
			}
			listed, reported, got := [3]int{created, created, c.listed}, [3]int{created, created, c.reported}, never
			for second := 0; second < 30 && got == never; second++ {
				now := base.Instant(time.Duration(second) * time.Second)
				for n := range 3 {
					report := &kvpb.ReportResponse{Version: uint64(second + 1), All: true}
					s.OnReport(base.NodeID(n+1), report, nil, now)
					for _, r := range led[n] {
						if second >= listed[n] {
							s.Update(r.Descriptor_)
						}
					}
					if second >= reported[n] {
						report.Ranges = led[n]
					}
					s.OnReport(base.NodeID(n+1), report, nil, now)
				}
				s.Step(now)
				if s.Size() > 0 {
					got = second
				}
			}
			if got != c.firstDecision {
				t.Errorf("got the first decision at second %d, want %d (%d: never)", got, c.firstDecision, never)
			}
		})
	}
}
