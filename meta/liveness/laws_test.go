package liveness

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// healthStep is the interval at which the product steps the table.
const healthStep = 250 * time.Millisecond

// legal lists the legal transitions, independently of the product's code.
var legal = map[metapb.NodeState][]metapb.NodeState{
	metapb.NodeState_NODE_STATE_JOINING: {metapb.NodeState_NODE_STATE_ACTIVE,
		metapb.NodeState_NODE_STATE_LEFT, metapb.NodeState_NODE_STATE_REPLACED},
	metapb.NodeState_NODE_STATE_ACTIVE: {metapb.NodeState_NODE_STATE_SUSPECT,
		metapb.NodeState_NODE_STATE_LEAVING, metapb.NodeState_NODE_STATE_REPLACED},
	metapb.NodeState_NODE_STATE_SUSPECT: {
		metapb.NodeState_NODE_STATE_ACTIVE, metapb.NodeState_NODE_STATE_FAILED, metapb.NodeState_NODE_STATE_LEAVING,
		metapb.NodeState_NODE_STATE_LEFT, metapb.NodeState_NODE_STATE_REPLACED,
	},
	metapb.NodeState_NODE_STATE_FAILED: {metapb.NodeState_NODE_STATE_ACTIVE,
		metapb.NodeState_NODE_STATE_LEFT, metapb.NodeState_NODE_STATE_REPLACED},
	metapb.NodeState_NODE_STATE_LEAVING: {metapb.NodeState_NODE_STATE_ACTIVE,
		metapb.NodeState_NODE_STATE_LEFT, metapb.NodeState_NODE_STATE_REPLACED},
}

// checkChange verifies a change of a record: the transition is legal, the generation increases by one, and a fencing
// change increases the epoch.
func checkChange(t failer, before, after *metapb.NodeRecord) {
	if after.State != before.State {
		ok := false
		for _, to := range legal[before.State] {
			ok = ok || to == after.State
		}
		if !ok {
			t.Fatalf("illegal transition from %s to %s", StateName(before.State), StateName(after.State))
		}
	}
	if changed := !proto.Equal(before, after); changed != (after.Generation == before.Generation+1) ||
		!changed && after.Generation != before.Generation {
		t.Fatalf("the generation changed from %d to %d: %v, %v", before.Generation, after.Generation, before, after)
	}
	raised := uint64(0)
	if after.State != before.State {
		switch after.State {
		case metapb.NodeState_NODE_STATE_FAILED, metapb.NodeState_NODE_STATE_LEFT, metapb.NodeState_NODE_STATE_REPLACED:
			raised = 1
		}
	}
	if after.Epoch != before.Epoch+raised {
		t.Fatalf("%s → %s: the epoch changed from %d to %d",
			StateName(before.State), StateName(after.State), before.Epoch, after.Epoch)
	}
}

func lawOfRecords(t *rapid.T) {
	r := &metapb.NodeRecord{
		NodeId:      3,
		State:       metapb.NodeState_NODE_STATE_JOINING,
		Generation:  1,
		Address:     "a:1",
		Incarnation: 1,
	}
	for range rapid.IntRange(1, 40).Draw(t, "events") {
		before := proto.CloneOf(r)
		var after *metapb.NodeRecord
		var err error
		e := Event(rapid.IntRange(0, int(numEvents)-1).Draw(t, "event"))
		if e == Announced {
			said := proto.CloneOf(r)
			said.Incarnation += rapid.Uint64Range(0, 1).Draw(t, "starts")
			// These fields of an announcement must be ignored.
			said.Epoch, said.Generation, said.State, said.Cordoned, said.Draining = 0, 0, 0, false, false
			after, err = Announce(r, said, "because", 7)
			if err == nil && (after.Cordoned != r.Cordoned || after.Draining != r.Draining) {
				t.Fatalf("an announcement reverted decisions of others: %v, %v", r, after)
			}
		} else {
			after, err = Apply(r, e, "because", 7)
		}
		if !proto.Equal(before, r) {
			t.Fatalf("%s modified its argument", e)
		}
		if err != nil {
			continue
		}
		checkChange(t, before, after)
		if again, err := Apply(after, e, "because", 9); e != Announced && (err != nil || again != after) {
			t.Fatalf("repeated %s: got %v, error %v", e, again, err)
		}
		r = after
	}
}

// TestRecordTransitionsAreLegal: all transitions are legal, generations and epochs only increase, and repeating an
// event has no effect.
func TestRecordTransitionsAreLegal(t *testing.T) { rapid.Check(t, lawOfRecords) }

func drawWorld(t *rapid.T, least uint64) *world {
	w := newWorld(t, rapid.Uint64Range(least, 7).Draw(t, "nodes"))
	w.lead(rapid.Uint64Range(1, uint64(len(w.records))).Draw(t, "leader"))
	w.now = base.Instant(rapid.Int64Range(1, 4).Draw(t, "start")) * base.Instant(healthStep)
	w.run(10 * time.Second)
	return w
}

// TestBrokenLinkCausesNoSuspicion: while a single link is broken, no node becomes suspect, for any duration and any
// change of the leader.
func TestBrokenLinkCausesNoSuspicion(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := drawWorld(t, 3)
		n := uint64(len(w.records))
		a := rapid.Uint64Range(1, n-1).Draw(t, "a")
		w.sever(a, rapid.Uint64Range(a+1, n).Draw(t, "b"), true)
		for range 4 {
			w.run(time.Duration(rapid.Int64Range(1, 90).Draw(t, "for")) * time.Second)
			if rapid.Bool().Draw(t, "leader changes") {
				w.lead(rapid.Uint64Range(1, n).Draw(t, "leader"))
			}
		}
		if len(w.events) > 0 {
			t.Fatalf("one broken link: got transitions %q, want none", w.events)
		}
	})
}

// TestFailedNodesAreDetected: if k of n nodes fail, exactly these become suspect. They are declared failed if the other
// nodes are a majority, and stay suspect otherwise.
func TestFailedNodesAreDetected(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := drawWorld(t, 2)
		n := 0
		for id := range w.records {
			if id != w.leader && rapid.Bool().Draw(t, "silent") {
				w.down[id] = true
				n++
			}
		}
		w.run(10 * time.Second)
		expect := func(state metapb.NodeState) {
			for id, r := range w.records {
				want := metapb.NodeState_NODE_STATE_ACTIVE
				if w.down[id] {
					want = state
				}
				if r.State != want {
					t.Fatalf("n%d is %s, want %s; nodes down: %v; %q",
						id, StateName(r.State), StateName(want), w.down, w.events)
				}
			}
		}
		expect(metapb.NodeState_NODE_STATE_SUSPECT)
		w.run(failedAfter + 10*time.Second)
		if 2*n < len(w.records) {
			expect(metapb.NodeState_NODE_STATE_FAILED)
		} else {
			expect(metapb.NodeState_NODE_STATE_SUSPECT)
		}
	})
}

// TestShortPausesCauseNoSuspicion: nodes that pause for less than the window do not become suspect, even repeatedly.
func TestShortPausesCauseNoSuspicion(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := drawWorld(t, 3)
		for range rapid.IntRange(1, 5).Draw(t, "pauses") {
			id := rapid.Uint64Range(1, uint64(len(w.records))).Draw(t, "who")
			if id == w.leader {
				w.now = w.now.Add(time.Duration(rapid.Int64Range(0, 20).Draw(t, "for")) * healthStep)
			} else {
				w.down[id] = true
				w.run(time.Duration(rapid.Int64Range(0, 11).Draw(t, "for")) * healthStep)
				w.down[id] = false
			}
			w.run(5 * time.Second)
		}
		if len(w.events) > 0 {
			t.Fatalf("pauses below the window: got transitions %q, want none", w.events)
		}
	})
}

// TestTransitionsAreLegalUnderFaults: with arbitrary faults and repairs, all transitions are legal and have a reason.
func TestTransitionsAreLegalUnderFaults(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := drawWorld(t, 2)
		w.policy.FailedAfter = 20 * time.Second
		n := uint64(len(w.records))
		who := func() uint64 { return rapid.Uint64Range(1, n).Draw(t, "who") }
		for range rapid.IntRange(1, 20).Draw(t, "faults") {
			switch rapid.IntRange(0, 4).Draw(t, "fault") {
			case 0:
				w.sever(who(), who(), rapid.Bool().Draw(t, "cut"))
			case 1:
				w.down[who()] = rapid.Bool().Draw(t, "down")
			case 2:
				w.lead(who())
			case 3:
				_ = w.announce(who())
			case 4:
				id := who()
				if r, err := Apply(w.records[id], Event(rapid.IntRange(int(Cordon), int(numEvents)-1).Draw(t, "event")),
					"asked for", 1); err == nil {
					w.records[id] = r
					w.tell()
				}
			}
			for range rapid.IntRange(1, 60).Draw(t, "looks") {
				w.now = w.now.Add(healthStep)
				if w.now%base.Instant(time.Second) == 0 {
					w.beat()
				}
				before := make(map[uint64]*metapb.NodeRecord)
				for id, r := range w.records {
					before[id] = r
				}
				w.step()
				for id, r := range w.records {
					checkChange(t, before[id], r)
				}
			}
			for _, h := range w.table.Health(w.now) {
				if h.Why == "" && !IsFinal(w.records[h.NodeId].State) {
					t.Fatalf("no explanation for the state of n%d", h.NodeId)
				}
			}
		}
	})
}
