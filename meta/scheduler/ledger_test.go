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

// A range without a known leader counts for no node. If its hand-over ended before the successor's report, the
// successor would seem to lead too little, and would receive a leader that it has to give back, again and again.
func TestHandOverLastsUntilSuccessorReports(t *testing.T) {
	const former base.NodeID = 1
	for name, c := range map[string]struct {
		byFormerLeader bool
		response       *kvpb.AssignResponse
	}{
		"successor is done":     {response: &kvpb.AssignResponse{Done: true}},
		"successor refuses":     {response: &kvpb.AssignResponse{Refused: "stale"}},
		"former leader refuses": {response: &kvpb.AssignResponse{Refused: "stale"}, byFormerLeader: true},
	} {
		t.Run(name, func(t *testing.T) {
			s := scheduler.New(scheduler.Config{Node: 1, Instance: 1 << 16, Index: base.KeyspaceMeta})
			nodes, replicas := threeNodes()
			nodes[0].Draining = true
			s.SetNodes(nodes, nil)
			d := &metapb.RangeDescriptor{RangeId: 100, KeyspaceId: 100, Generation: 1, Replicas: replicas}
			s.Update(d)
			now := base.Instant(time.Second)
			report := func(from base.NodeID, led ...*kvpb.RangeReport) {
				s.OnReport(from, &kvpb.ReportResponse{Version: 1, All: true, Ranges: led}, nil, now)
			}
			report(former, &kvpb.RangeReport{Descriptor_: d})
			s.Step(now)
			now = now.Add(scheduler.DecideGrace)
			s.Step(now)
			if s.Size() != 1 {
				t.Fatalf("got %d decisions, want a hand-over", s.Size())
			}
			handOver := s.Pending()[0]
			successor := handOver.Decision.Leader

			report(former)
			responder := successor
			if c.byFormerLeader {
				responder = former
			}
			c.response.Descriptor_ = desc.WithShardLeader(d, &metapb.ShardLeader{NodeId: uint64(successor)})
			s.OnAssigned(handOver.Range, handOver.Seq, responder, c.response, nil, now)
			s.Step(now)
			if s.Size() != 1 {
				t.Fatal("the hand-over ended while its range had no known leader")
			}

			report(successor, &kvpb.RangeReport{Descriptor_: c.response.Descriptor_})
			_, events := s.Step(now)
			if len(events) != 1 || events[0].Kind != scheduler.Done {
				t.Errorf("got the events %v, want that the hand-over is done", events)
			}
		})
	}
}
