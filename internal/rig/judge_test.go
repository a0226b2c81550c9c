package rig

import (
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
)

func TestJudgeFindsEventsWithoutCause(t *testing.T) {
	// The machine "a" has the node 1, "b" has 2, and "c" has 3.
	act := func(second int64, machine string, effects effect) cause {
		return cause{time.Unix(second, 0), machine, effects}
	}
	record := func(second int64, kind clusterpb.Kind, node, peer uint64, message string) event {
		e := &clusterpb.Event{UnixMicros: second * 1e6, Kind: kind, NodeId: node, PeerNodeId: peer, Message: message}
		if peer != 0 {
			e.Epoch = uint64(second)
		}
		return event{e, string(rune('a' + node - 1))}
	}
	const leader, loss = clusterpb.Kind_KIND_LEADER_CHANGED, clusterpb.Kind_KIND_POSSIBLE_LOSS
	var (
		first     = record(1, leader, 1, 0, "first leader")
		repeated  = record(2, leader, 1, 1, "failover: the copy on n1 has stopped leading")
		handOver  = record(15, leader, 1, 2, "planned hand-over")
		aToB      = record(20, leader, 2, 1, "failover: n1 has restarted")
		reworded  = record(20, leader, 2, 1, "took over")
		asyncLoss = record(21, loss, 2, 1, "failover with asynchronous replication: the new leader is at offset 1")
		recovery  = record(21, loss, 2, 1, "an operator accepted the loss of copies")
		setAside  = record(22, loss, 3, 0, "set aside: the WAL")
		copyLost  = record(22, clusterpb.Kind_KIND_COPY_LOST, 3, 0, "the storage no longer has the data")
		killA     = act(10, "a", failover)
		killB     = act(10, "b", failover)
		killC     = act(10, "c", failover)
	)
	for name, test := range map[string]struct {
		causes       []cause
		events, want []event
	}{
		"repeated first election":      {events: []event{repeated}},
		"switchover":                   {events: []event{handOver}},
		"failover without a fault":     {nil, []event{aToB}, []event{aToB}},
		"unknown kind of election":     {nil, []event{reworded}, []event{reworded}},
		"fault of the primary":         {[]cause{killA}, []event{aToB, asyncLoss, setAside}, nil},
		"fault of one standby":         {[]cause{killC, killC}, []event{aToB, asyncLoss}, []event{aToB, asyncLoss}},
		"fault of both standbys":       {[]cause{killB, killC}, []event{aToB}, nil},
		"fault after the failover":     {[]cause{act(30, "a", failover)}, []event{aToB}, []event{aToB}},
		"fault before a switchover":    {[]cause{killA}, []event{handOver, aToB}, []event{aToB}},
		"crash loses a copy":           {[]cause{killC}, []event{copyLost}, []event{copyLost}},
		"deleted copy":                 {[]cause{act(10, "c", lostCopy)}, []event{copyLost, setAside}, nil},
		"another copy was deleted":     {[]cause{act(10, "b", lostCopy)}, []event{copyLost}, []event{copyLost}},
		"bystander sets data aside":    {[]cause{killA}, []event{aToB, setAside}, []event{setAside}},
		"loss that was never accepted": {[]cause{killA, killB}, []event{recovery}, []event{recovery}},
		"loss that the test accepted":  {[]cause{act(10, "", lostRows)}, []event{recovery, setAside}, nil},
	} {
		j := judge{causes: test.causes, established: time.Unix(5, 0)}
		if got := j.unexplained(append([]event{first}, test.events...)); !slices.Equal(got, test.want) {
			t.Errorf("%s: got %v, want %v", name, got, test.want)
		}
	}
}
