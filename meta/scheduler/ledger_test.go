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

// The successor answers an assignment before any report shows that it leads.
func TestHandOverIsDecidedOnce(t *testing.T) {
	s := scheduler.New(scheduler.Config{Node: 1, Instance: 1 << 16, Index: base.KeyspaceMeta})
	nodes, replicas := threeNodes()
	nodes[0].Draining = true
	s.SetNodes(nodes, nil)
	d := &metapb.RangeDescriptor{RangeId: 100, KeyspaceId: 100, Generation: 1, Replicas: replicas}
	s.Update(d)
	now := base.Instant(time.Second)
	report := func(leader base.NodeID) {
		led := []*kvpb.RangeReport{{Descriptor_: d}}
		s.OnReport(leader, &kvpb.ReportResponse{Version: 1, All: true, Ranges: led}, nil, now)
	}
	report(1)
	successor, decisions := base.NodeID(0), map[uint64]bool{}
	for range 10 {
		now = now.Add(time.Second)
		actions, _ := s.Step(now)
		for _, a := range actions {
			if a.Assign != nil {
				successor, decisions[a.Seq] = base.NodeID(a.Assign.Leader), true
				d = desc.WithShardLeader(d, &metapb.ShardLeader{NodeId: a.Assign.Leader})
				refusal := &kvpb.AssignResponse{Refused: "stale", Descriptor_: d}
				s.OnAssigned(a.Range, a.Seq, successor, refusal, nil, now)
			}
		}
	}
	report(successor)
	s.Step(now)
	if len(decisions) != 1 || s.Size() != 0 {
		t.Errorf("got %d decisions, of which %d remain; want one, which has ended", len(decisions), s.Size())
	}
}
