package scheduler

import (
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

func TestTroubleIsExcusedOnlyBrieflyAndOnlyAfterSuccess(t *testing.T) {
	s, now := New(Config{}), base.Instant(time.Hour)
	d := &metapb.RangeDescriptor{RangeId: 100, KeyspaceId: 100, Generation: 1}
	var nodes []*metapb.NodeRecord
	for id := uint64(1); id <= 3; id++ {
		nodes = append(nodes, &metapb.NodeRecord{NodeId: id, State: metapb.NodeState_NODE_STATE_ACTIVE})
		d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: id, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER})
	}
	s.SetNodes(nodes, nil)
	s.Update(d)
	report := func(m *kvpb.RangeReport) {
		resp := &kvpb.ReportResponse{All: true, Version: 1}
		if m != nil {
			m.Descriptor_, resp.Ranges = d, []*kvpb.RangeReport{m}
		}
		s.OnReport(1, resp, nil, now)
	}
	check := func(after time.Duration, when, want string) {
		t.Helper()
		now = now.Add(after)
		s.Step(now)
		got := "kept"
		switch v := VerdictOf(s.Verdicts().Totals[0]); {
		case v.Unknown:
			got = "unknown"
		case v.Outage != allocator.NoOutage:
			got = v.Outage.String()
		case !v.Kept():
			got = "broken"
		}
		if got != want {
			t.Errorf("%s: got %s, want %s", when, got, want)
		}
	}
	check(0, "before any report", "unknown")
	report(&kvpb.RangeReport{Behind: []uint64{3}})
	check(time.Second, "a copy has never caught up", "broken")
	report(&kvpb.RangeReport{})
	check(time.Second, "all is well", "kept")

	report(nil)
	check(time.Second, "a hand-over has started", "kept")
	report(&kvpb.RangeReport{Behind: []uint64{2, 3}, NotServing: true})
	check(settleTime-2*time.Second, "the new leader is not ready", "kept")
	report(&kvpb.RangeReport{NotServing: true})
	check(time.Second, "it stays so", "no leader")

	report(&kvpb.RangeReport{})
	report(&kvpb.RangeReport{Behind: []uint64{3}})
	check(time.Second, "a copy falls behind", "kept")
	nodes[2].State = metapb.NodeState_NODE_STATE_SUSPECT
	s.SetNodes(nodes, nil)
	check(0, "its node is suspect", "broken")
}

// The status compares these nodes with its own view, because a scheduler can hear of a suspect node later.
func TestVerdictsNameTheNodesThatCountAsWorking(t *testing.T) {
	s := New(Config{})
	s.SetNodes([]*metapb.NodeRecord{
		{NodeId: 1, State: metapb.NodeState_NODE_STATE_ACTIVE},
		{NodeId: 2, State: metapb.NodeState_NODE_STATE_SUSPECT},
		{NodeId: 3, State: metapb.NodeState_NODE_STATE_LEAVING},
		{NodeId: 4, State: metapb.NodeState_NODE_STATE_FAILED},
	}, nil)
	if got, want := s.Verdicts().LiveNodes, []uint64{1, 3}; !slices.Equal(got, want) {
		t.Errorf("got the live nodes %v, want %v", got, want)
	}
}
