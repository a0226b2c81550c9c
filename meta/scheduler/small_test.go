package scheduler_test

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// TestSmallReplicasShareASlot: almost empty replicas share a slot, so that those of a new cluster arrive together.
// Large ones do not.
func TestSmallReplicasShareASlot(t *testing.T) {
	r := scheduler.NewReservations()
	ask := func(id uint64, bytes uint64) bool {
		req := &kvpb.ReserveRequest{Scheduler: 1, Seq: id, RangeId: id, Bytes: bytes, TimeoutMicros: 1e6}
		return r.Reserve(req, scheduler.Capacity{Moves: 2}, base.Instant(time.Second)).Granted
	}
	granted := 0
	for id := uint64(1); id <= 20; id++ {
		if ask(id, 1000) {
			granted++
		}
	}
	if granted != 2*scheduler.ReserveSmallShare {
		t.Errorf("got %d concurrent small replicas", granted)
	}
	if ask(30, scheduler.ReserveSmallBytes) {
		t.Error("a large replica was accepted without a free slot")
	}
	r = scheduler.NewReservations()
	if !ask(1, 64<<20) || !ask(2, 1000) || ask(3, 64<<20) || !ask(4, 1000) {
		t.Error("next to a large and a small replica: want room for another small one, but not for a large one")
	}
}

func TestShardOfUnknownSizeReservesFullSlot(t *testing.T) {
	for bytes, want := range map[uint64]int{0: 2, 1000: 2 * scheduler.ReserveSmallShare} {
		r, granted := scheduler.NewReservations(), 0
		for id := uint64(1); id <= 20; id++ {
			req := &kvpb.ReserveRequest{Scheduler: 1, Seq: id, RangeId: id, TimeoutMicros: 1e6}
			req.Group, req.Bytes = "db", bytes
			if r.Reserve(req, scheduler.Capacity{Moves: 2}, base.Instant(time.Second)).Granted {
				granted++
			}
		}
		if granted != want {
			t.Errorf("shards of %d bytes: got %d reservations at once, want %d", bytes, granted, want)
		}
	}
}

// newUnevenWorld returns a world in which the first node leads 40 ranges of the given size, and the fourth has none.
func newUnevenWorld(t *testing.T, bytes uint64) *world {
	w := newWorld(1, 4)
	for i := range 40 {
		d := parse(t, fmt.Sprintf("r%d ks100 [%03d, %03d) gen 5: 1@n1 2@n2 3@n3 next 4", 1000+i, i, i+1))
		w.addRange(d)
		w.ranges[base.RangeID(d.RangeId)].bytes = bytes
	}
	return w
}

func TestPlannerTakesNoUnknownSizeForSmall(t *testing.T) {
	for bytes, wantSmall := range map[uint64]bool{0: false, 1000: true} {
		w, moves := newUnevenWorld(t, bytes), 0
		w.watch.event = func(_ int, e scheduler.Event) {
			if e.Kind != scheduler.Decided || len(e.Decision.Adds) == 0 {
				return
			}
			moves++
			if e.Decision.Small != wantSmall {
				t.Errorf("move of %d bytes: got small = %t, want %t", bytes, e.Decision.Small, wantSmall)
			}
		}
		w.scheduler(0)
		w.run(20 * time.Second)
		if moves == 0 {
			t.Errorf("ranges of %d bytes: got no move to the empty node", bytes)
		}
	}
}

// A scheduler that starts early for a drain does not know which moves of its predecessor are still taking effect.
func TestEarlySchedulerDrainsButDoesNotBalance(t *testing.T) {
	w := newUnevenWorld(t, 1000)
	w.ranges[1000].leader = 2
	w.nodes[2].record.Draining = true
	began := w.now
	var firstDrain, firstOther time.Duration
	w.watch.event = func(_ int, e scheduler.Event) {
		switch {
		case e.Kind != scheduler.Decided:
		case e.Range == 1000:
			firstDrain = cmp.Or(firstDrain, w.now.Sub(began))
			w.nodes[2].record.Draining = false
		default:
			firstOther = cmp.Or(firstOther, w.now.Sub(began))
		}
	}
	w.scheduler(0)
	w.run(20 * time.Second)
	if firstDrain == 0 || firstDrain >= scheduler.DecideGrace || firstOther < scheduler.DecideGrace {
		t.Errorf("got the drain after %s and balancing after %s, want only the drain within %s:\n%s",
			firstDrain, firstOther, scheduler.DecideGrace, &w.log)
	}
}

// TestSlowTimeCountsFromSchedulerStart: a new scheduler counts the time for which a node is slow from its own start,
// not from that of its process. So its replicas stay for as long as the policy requires.
func TestSlowTimeCountsFromSchedulerStart(t *testing.T) {
	d := scheduler.New(scheduler.Config{Node: 1, Instance: 1 << 16, Index: base.KeyspaceMeta})
	active, voter := metapb.NodeState_NODE_STATE_ACTIVE, metapb.ReplicaRole_REPLICA_ROLE_VOTER
	r := &metapb.RangeDescriptor{
		RangeId:       4,
		KeyspaceId:    4,
		Generation:    1,
		NextReplicaId: 4,
		Replicas: []*metapb.Replica{
			{ReplicaId: 1, NodeId: 1, Role: voter},
			{ReplicaId: 2, NodeId: 2, Role: voter},
			{ReplicaId: 3, NodeId: 3, Role: voter},
		},
	}
	d.Update(r)
	now := base.Instant(14 * time.Hour)
	look := func() {
		d.SetNodes([]*metapb.NodeRecord{
			{NodeId: 1, State: active},
			{NodeId: 2, State: active},
			{NodeId: 3, State: active},
			{NodeId: 4, State: active},
		},
			[]*metapb.NodeHealth{{NodeId: 3, Slow: "its disk is"}})
	}
	look()
	decides := func() bool {
		actions, _ := d.Step(now)
		for _, a := range actions {
			if a.Report == nil {
				return true
			}
			report := &kvpb.ReportResponse{All: true, Version: 1, Incarnation: 1}
			if a.Node == 1 {
				report.Ranges = []*kvpb.RangeReport{{Descriptor_: r}}
			}
			d.OnReport(a.Node, report, nil, now)
		}
		return false
	}
	began := now
	for ; now.Sub(began) < scheduler.Policies(nil).SlowAfter; now = now.Add(scheduler.DecideInterval) {
		if decides() {
			t.Fatalf("a replica leaves the slow node %s after the start of the scheduler", now.Sub(began))
		}
		look()
	}
	for ; now.Sub(began) < scheduler.Policies(nil).SlowAfter+time.Minute; now = now.Add(scheduler.DecideInterval) {
		if decides() {
			return
		}
		look()
	}
	t.Error("no replica leaves the slow node")
}

// TestNewLeaderIsNotTreatedAsIdle: a new leader has not measured its load yet. Its node must not look idle, so that it
// does not get additional leaders, which would move back later.
func TestNewLeaderIsNotTreatedAsIdle(t *testing.T) {
	const ranges = 30
	for _, load := range []float64{3, 40, 1000} {
		w := newWorld(1, 3)
		for i := range ranges {
			d := parse(t, fmt.Sprintf("r%d ks100 [%03d, %03d) gen 5: 1@n1 2@n2 3@n3 next 4", 1000+i, i, i+1))
			w.addRange(d)
			w.ranges[base.RangeID(d.RangeId)].load = load
		}
		handed := 0
		w.watch.event = func(_ int, e scheduler.Event) {
			if e.Kind == scheduler.Done && e.Goal == allocator.GoalLeader {
				handed++
			}
		}
		w.scheduler(0)
		w.run(2 * time.Minute)
		leads := make(map[base.NodeID]int)
		for _, r := range w.ranges {
			leads[r.leader]++
		}
		if handed > ranges*2/3+2 || leads[1] > ranges/3+2 {
			t.Errorf("at %g requests/s: got %d leadership transfers: %v", load, handed, leads)
		}
	}
}

// The founders of a cluster do not serve until the first ranges have a second voter. So a scheduler that finds such a
// range unchanged only waits for the reports of all nodes, even if it has taken over from another node. Otherwise it
// also waits until the assignments of its predecessor have expired, unless that would hold up a drain.
func TestSchedulerSkipsGracePeriodForNewClusterOrDrain(t *testing.T) {
	for name, c := range map[string]struct {
		id         base.RangeID
		generation uint64
		draining   bool
		skips      bool
	}{
		"unchanged first range": {base.RangeDefault, 1, false, true},
		"changed first range":   {base.RangeDefault, 9, false, false},
		"later range":           {100, 1, false, false},
		"draining leader":       {100, 1, true, true},
	} {
		d := scheduler.New(scheduler.Config{Node: 2, Instance: 1 << 16, Index: base.KeyspaceMeta})
		r := &metapb.RangeDescriptor{
			RangeId:       uint64(c.id),
			KeyspaceId:    uint64(c.id),
			Generation:    c.generation,
			NextReplicaId: 2,
			Replicas:      []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}},
		}
		d.Update(r)
		active := metapb.NodeState_NODE_STATE_ACTIVE
		d.SetNodes([]*metapb.NodeRecord{
			{NodeId: 1, State: active, Draining: c.draining},
			{NodeId: 2, State: active},
			{NodeId: 3, State: active},
		}, nil)
		now := base.Instant(time.Second)
		actions, _ := d.Step(now)
		for i, a := range actions {
			if a.Report == nil {
				t.Fatalf("%s: got %v before any node has reported its ranges", name, a)
			}
			report := &kvpb.ReportResponse{All: true, Version: 1, Incarnation: 1}
			if a.Node == 1 {
				report.Ranges = []*kvpb.RangeReport{{Descriptor_: r}}
			}
			d.OnReport(a.Node, report, nil, now)
			if i+1 < len(actions) {
				if more, _ := d.Step(now); len(more) > 0 {
					t.Fatalf("%s: got %v before all nodes have reported their ranges", name, more)
				}
			}
		}
		actions, _ = d.Step(now)
		if decided := len(actions) > 0; decided != c.skips {
			t.Errorf("%s: got %v after all nodes have reported their ranges", name, actions)
		}
		actions, _ = d.Step(now.Add(scheduler.DecideGrace))
		if !c.skips && len(actions) == 0 {
			t.Errorf("%s: no decision after the grace period", name)
		}
	}
}
