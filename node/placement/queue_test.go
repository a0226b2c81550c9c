package placement

import (
	"context"
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/scheduler"
)

// TestQueueIsBoundedWhileNodesDoNotAnswer: the scheduler requests reports faster than they time out.
func TestQueueIsBoundedWhileNodesDoNotAnswer(t *testing.T) {
	const nodes = 2 * change.MaxSchedulerRequests
	var records []*metapb.NodeRecord
	for id := range uint64(nodes) {
		records = append(records, &metapb.NodeRecord{NodeId: id + 1, State: metapb.NodeState_NODE_STATE_ACTIVE})
	}
	s := scheduler.New(scheduler.Config{Node: 1, Index: base.KeyspaceMeta})
	s.SetNodes(records, nil)
	var q actionQueue
	now, asked := base.Instant(1), make(map[base.NodeID]bool)
	for range 10 {
		actions, _ := s.Step(now)
		q.push(actions)
		if q.len() > nodes {
			t.Fatalf("got %d queued actions, want at most %d", q.len(), nodes)
		}
		now = now.Add(change.SchedulerRequestTimeout)
		for range change.MaxSchedulerRequests {
			a := q.pop()
			asked[a.Node] = true
			s.OnReport(a.Node, nil, context.DeadlineExceeded, now)
		}
	}
	if len(asked) != nodes {
		t.Errorf("got requests to %d nodes, want %d", len(asked), nodes)
	}
}

func TestNewerActionReplacesQueuedOne(t *testing.T) {
	assign, reserve := &kvpb.Assignment{}, &kvpb.ReserveRequest{}
	older := []scheduler.Action{
		{Node: 1, Range: 7, Assign: assign},
		{Node: 1, Range: 7, Reserve: reserve},
		{Node: 2, Range: 7, Reserve: reserve},
		{Node: 1, Range: 8, Reserve: reserve},
		{Node: 1, Range: 8, Assign: assign},
		{Node: 1, Report: &kvpb.ReportRequest{}},
	}
	newer := []scheduler.Action{
		{Node: 2, Range: 7, Assign: &kvpb.Assignment{Withdraw: true}},
		{Node: 1, Range: 7, Reserve: &kvpb.ReserveRequest{Release: true}},
	}
	var q actionQueue
	q.push(older)
	q.push(newer)
	var got []scheduler.Action
	for q.len() > 0 {
		got = append(got, q.pop())
	}
	if want := slices.Concat(newer, older[2:]); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
