package placement

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// Reserved and incoming replicas count alike. A reservation expires unless it is renewed. A busy node accepts only
// urgent replicas.
func TestReserve(t *testing.T) {
	now := base.Instant(time.Second)
	state := capacity{Capacity: scheduler.Capacity{Moves: 2}}
	a := newAdmission(func() capacity { return state }, func() base.Instant { return now })
	expect := func(when string, id uint64, urgent, accepted bool) {
		t.Helper()
		req := &kvpb.ReserveRequest{
			Scheduler:     1,
			Seq:           id,
			RangeId:       id,
			Bytes:         64 << 20,
			TimeoutMicros: 1_000_000,
			Urgent:        urgent,
		}
		if reason := a.reserve(req).Refused; (reason == "") != accepted {
			t.Errorf("%s: got refusal %q, want accepted %t", when, reason, accepted)
		}
	}
	expect("no replicas", 101, false, true)
	state.incoming = []base.RangeID{101}
	expect("the reserved replica is incoming", 102, false, true)
	expect("two reservations", 103, false, false)
	now = now.Add(2 * time.Second)
	state.incoming = []base.RangeID{201, 202}
	expect("two incoming replicas without reservations", 101, false, false)
	state.incoming = nil
	expect("after they have arrived", 101, false, true)
	state.busyReason = "its writes take long"
	expect("busy node", 102, false, false)
	expect("busy node, urgent replica", 102, true, true)
	state.RejectReason = "it is cordoned"
	expect("cordoned node, urgent replica", 103, true, false)
}

func TestOnlyActiveNodesAcceptReplicas(t *testing.T) {
	for _, c := range []struct {
		record *metapb.NodeRecord
		accept bool
	}{
		{&metapb.NodeRecord{State: metapb.NodeState_NODE_STATE_ACTIVE}, true},
		{&metapb.NodeRecord{State: metapb.NodeState_NODE_STATE_ACTIVE, Cordoned: true}, false},
		{&metapb.NodeRecord{State: metapb.NodeState_NODE_STATE_ACTIVE, Draining: true}, false},
		{&metapb.NodeRecord{State: metapb.NodeState_NODE_STATE_SUSPECT}, false},
		{&metapb.NodeRecord{State: metapb.NodeState_NODE_STATE_FAILED}, false},
		{&metapb.NodeRecord{State: metapb.NodeState_NODE_STATE_LEAVING}, false},
		{&metapb.NodeRecord{State: metapb.NodeState_NODE_STATE_LEFT}, false},
		{&metapb.NodeRecord{State: metapb.NodeState_NODE_STATE_REPLACED}, false},
		{&metapb.NodeRecord{State: metapb.NodeState_NODE_STATE_JOINING}, false},
	} {
		if reason := rejectReason(c.record); (reason == "") != c.accept {
			t.Errorf("%v: got reject reason %q, want accepted %t", c.record, reason, c.accept)
		}
	}
}
