package scheduler_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/scheduler"
)

// The leader adds the observer, which then never catches up.
func TestNewObserverCountsAsMoveButDelaysNoHandOver(t *testing.T) {
	d, err := desctest.Parse("r4 default [a, z) gen 1: 1@n1 2@n2 3@n3 next 4")
	if err != nil {
		t.Fatal(err)
	}
	var nodes []*metapb.NodeRecord
	for id := range uint64(4) {
		nodes = append(nodes, &metapb.NodeRecord{
			NodeId: id + 1,
			State:  metapb.NodeState_NODE_STATE_ACTIVE,
			Agents: []*metapb.StorageAgent{{Group: "orders"}},
		})
	}
	s := scheduler.New(scheduler.Config{Node: 1, Instance: 1 << 16, Index: base.KeyspaceMeta})
	s.SetPolicies([]*metapb.PolicyRecord{
		{KeyspaceId: d.KeyspaceId, ShardGroup: "orders", Placement: &metapb.PlacementPolicy{Observers: 1}},
	})
	s.SetNodes(nodes, nil)
	s.Update(d)
	now := base.Instant(time.Hour)
	answer := func(a scheduler.Action) {
		switch {
		case a.Report != nil:
			report := &kvpb.ReportResponse{All: true, Version: 1, Incarnation: 1}
			if a.Node == 1 {
				report.Ranges = []*kvpb.RangeReport{{Descriptor_: d}}
			}
			s.OnReport(a.Node, report, nil, now)
		case a.Reserve != nil:
			s.OnReserved(a.Range, a.Node, a.Seq, &kvpb.ReserveResponse{Granted: true}, nil, now)
		default:
			if next, err := desc.AddLearnerOfKind(d, 4, desc.Observer); err == nil {
				d = next
			}
			s.OnAssigned(a.Range, a.Seq, 1, &kvpb.AssignResponse{Descriptor_: d, Withdrawn: a.Assign.Withdraw},
				nil, now)
		}
	}
	pendingAfter := func(wait time.Duration) []scheduler.Entry {
		for end := now.Add(wait); now < end; now = now.Add(50 * time.Millisecond) {
			actions, _ := s.Step(now)
			for _, a := range actions {
				answer(a)
			}
		}
		return s.Pending()
	}
	if got := pendingAfter(10 * time.Second); len(got) != 1 || len(got[0].Decision.Observers) != 1 {
		t.Fatalf("got %+v in flight, want the new observer", got)
	}
	nodes[0].Draining = true
	s.SetNodes(nodes, nil)
	if got := pendingAfter(time.Second); len(got) != 1 || got[0].Decision.Leader == 0 {
		t.Errorf("after a drain of the leader: got %+v in flight, want a hand-over", got)
	}
}
