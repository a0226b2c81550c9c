package operations

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/raftgroup"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	drain        = metapb.OperationKind_OPERATION_KIND_DRAIN
	decommission = metapb.OperationKind_OPERATION_KIND_DECOMMISSION
	relocate     = metapb.OperationKind_OPERATION_KIND_RELOCATE
)

// expectRefused checks that err is a base.Refused of a kind, whose text contains text.
func expectRefused(t *testing.T, err error, kind base.RefusalKind, text string) {
	t.Helper()
	var r *base.Refused
	if !errors.As(err, &r) || r.For != kind || !strings.Contains(r.Error(), text) {
		t.Errorf("got error %v, want a refusal of kind %d with %q", err, kind, text)
	}
}

// watchUntilEnd watches an operation until it has ended, and returns all states that it got.
func watchUntilEnd(t *testing.T, m *Manager, id uint64) (all []*metapb.Operation) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	if err := m.Watch(ctx, id, func(op *metapb.Operation) error { all = append(all, op); return nil }); err != nil {
		t.Fatalf("watch failed with %v after the states %v", err, all)
	}
	return all
}

// The leader of sys drives an operation. The next leader continues from the records.
func TestNextLeaderContinuesOperation(t *testing.T) {
	w := newWorld(t, 5, three...)
	follower, first := w.manager(false), w.manager(true)
	op, steps, err := follower.Begin(t.Context(), &metapb.Operation{Kind: decommission, Nodes: []uint64{3}}, false)
	if err != nil || op.OpId != 1 || len(steps) != 3 || !strings.Contains(steps[1], "4 replicas") {
		t.Fatalf(
			"Begin: got %v, steps %q, error %v; want operation 1, and 3 steps of which the second moves 4 replicas",
			op, steps, err)
	}
	if n := w.node(t, follower, 3); n.State != metapb.NodeState_NODE_STATE_LEAVING || n.Generation != 2 {
		t.Errorf("node record after Begin: got %v, want LEAVING at generation 2", n)
	}
	first.Start()
	var seen *metapb.Operation
	for seen == nil || seen.Total == 0 { // until the leader has recorded the progress
		next := follower.nextChange()
		if seen, err = follower.Operation(t.Context(), 1); err != nil {
			t.Fatal(err)
		}
		if seen.Total == 0 {
			<-next
		}
	}
	if seen.Total != 4 || seen.Left != 4 {
		t.Errorf("first progress: got %d of %d replicas left, want 4 of 4", seen.Left, seen.Total)
	}
	first.Stop()

	for _, r := range []string{
		"r1 ks1 [-∞, +∞) gen 7: 1@n1 2@n2 4@n4 next 5",
		"r2 ks2 [-∞, +∞) gen 7: 1@n1 2@n2 4@n4 next 5",
		"r3 ks3 [-∞, +∞) gen 7: 1@n2 2@n1 4@n4 next 5",
		"r100 ks100 [-∞, m) gen 7: 2@n1 3@n2 4@n4 next 5",
	} {
		w.put(t, r)
	}
	second := w.manager(true)
	stepMoves(t, second) // no replica is left, but earlier decisions may still add some
	if n := w.node(t, follower, 3); n.State != metapb.NodeState_NODE_STATE_LEAVING {
		t.Errorf("node record before SettleTime has passed: got %v, want LEAVING", n)
	}
	w.advance(operation.SettleTime)
	second.Start()
	defer second.Stop()
	all := watchUntilEnd(t, follower, 1)
	if last := all[len(all)-1]; last.State != metapb.OperationState_OPERATION_STATE_DONE ||
		last.Left != 0 || last.Total != 4 {
		t.Errorf("watched states: got %v, want the last to be DONE with 0 of 4 replicas left", all)
	}
	if n := w.node(t, follower, 3); n.State != metapb.NodeState_NODE_STATE_LEFT || n.Epoch != 2 {
		t.Errorf("node record at the end: got %v, want LEFT at epoch 2", n)
	}
}

// flappingStore is the store of a node that gains and loses the leadership of sys.
type flappingStore struct {
	localStore
	leader *atomic.Bool
}

func (s flappingStore) State(id base.RangeID) (raftgroup.StateChange, bool) {
	return localStore{leads: s.leader.Load()}.State(id)
}

// Balancing may move the leadership of sys so often that no term lasts for SettleTime.
func TestDecommissionEndsWithShortTerms(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 5, three...)
		m, leader := w.manager(false), new(atomic.Bool)
		m.cfg.Store = flappingStore{localStore{world: w}, leader}
		if _, _, err := m.Begin(t.Context(), &metapb.Operation{Kind: decommission, Nodes: []uint64{5}},
			false); err != nil {
			t.Fatal(err)
		}
		for _, d := range w.ranges {
			d = proto.CloneOf(d)
			d.Replicas = slices.DeleteFunc(d.Replicas, func(r *metapb.Replica) bool { return r.NodeId == 5 })
			w.putDescriptor(t, d)
		}
		m.Start()
		defer m.Stop()
		for term, want := range []metapb.NodeState{
			metapb.NodeState_NODE_STATE_LEAVING, metapb.NodeState_NODE_STATE_LEAVING, metapb.NodeState_NODE_STATE_LEFT,
		} {
			for _, leads := range []bool{true, false} {
				leader.Store(leads)
				m.OnReplicaChanged(raftgroup.StateChange{Range: base.RangeSys})
				synctest.Wait()
			}
			if got := w.node(t, m, 5).State; got != want {
				t.Fatalf("after term %d: got %s, want %s", term, got, want)
			}
			w.advance(operation.SettleTime / 2)
		}
	})
}

// The pause between two scans of the index depends on the cost of a scan. The time that a scan waits for a range
// without a leader does not count.
func TestScanPauseIgnoresWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 5, three...)
		m := w.manager(true)
		w.onRead = func() { time.Sleep(5 * time.Second) } // in the bubble's time
		if err := m.moves.scanIndex(t.Context()); err != nil || m.moves.replicas.Of(3).Replicas == 0 {
			t.Fatalf("first scan: got %v, error %v; want replicas on n3", m.moves.replicas, err)
		}
		w.onRead = nil
		for _, r := range []string{
			"r1 ks1 [-∞, +∞) gen 7: 1@n1 2@n2 4@n4 next 5",
			"r2 ks2 [-∞, +∞) gen 7: 1@n1 2@n2 4@n4 next 5",
			"r3 ks3 [-∞, +∞) gen 7: 1@n2 2@n1 4@n4 next 5",
			"r100 ks100 [-∞, m) gen 7: 2@n1 3@n2 4@n4 next 5",
		} {
			w.put(t, r)
		}
		time.Sleep(operationPoll)
		if err := m.moves.scanIndex(t.Context()); err != nil || m.moves.replicas.Of(3).Replicas != 0 {
			t.Fatalf("second scan: got %d replicas on n3, error %v; want 0", m.moves.replicas.Of(3).Replicas, err)
		}
	})
}

// A drain that makes no progress reports the scheduler's reason. It is done when the node leads no range.
func TestStalledDrainReportsReason(t *testing.T) {
	w := newWorld(t, 4, three...)
	m := w.manager(true)
	op, _, err := m.Begin(t.Context(), &metapb.Operation{Kind: drain, Nodes: []uint64{3}}, false)
	if err != nil {
		t.Fatal(err)
	}
	step := func() *metapb.Operation {
		stepMoves(t, m)
		now, err := m.Operation(t.Context(), op.OpId)
		if err != nil {
			t.Fatal(err)
		}
		return now
	}
	if now := step(); now.Total != 1 || now.Waiting != "" {
		t.Errorf("first step: got %v, want a total of 1 and no reason", now)
	}
	if c := m.Counts(); c != (Counts{Running: 1}) {
		t.Errorf("counts: got %+v, want 1 running", c)
	}
	w.advance(operation.StalledAfter)
	if got, want := step().Waiting, "waiting because 1 leader is left, first r100: n4 is full"; got != want {
		t.Errorf("stalled drain: got reason %q, want %q", got, want)
	}
	w.down[3] = true
	if got, want := step().Waiting, "waiting because n3 does not report its leaders: connection refused"; got != want {
		t.Errorf("drain of a node that is down: got reason %q, want %q", got, want)
	}
	w.down[3], w.leader[100] = false, 1
	done := step()
	if done.State != metapb.OperationState_OPERATION_STATE_DONE {
		t.Errorf("drain of a node that leads no range: got %v, want DONE", done)
	}
	if again := step(); again.Generation != done.Generation {
		t.Errorf("record of an ended operation: got generation %d after another step, want %d",
			again.Generation, done.Generation)
	}
	if c := m.Counts(); c != (Counts{Done: 1}) {
		t.Errorf("counts: got %+v, want 1 done", c)
	}
}

func TestRelocate(t *testing.T) {
	w := newWorld(t, 5, three...)
	m := w.manager(true)
	_, steps, err := m.Begin(t.Context(),
		&metapb.Operation{Kind: relocate, RangeId: 100, Voters: []uint64{1, 2, 5}, Leader: 5}, false)
	if err != nil ||
		!slices.Equal(steps, []string{"add a replica on n5", "remove the replica on n3", "transfer leadership to n5"}) {
		t.Fatalf("Begin: got steps %q, error %v; want a new replica on n5, none on n3, and n5 as leader", steps, err)
	}
	stepMoves(t, m)
	w.put(t, "r100 ks100 [-∞, m) gen 8: 2@n1 3@n2 5@n5 next 6")
	w.leader[100] = 5
	stepMoves(t, m)
	if op, err := m.Operation(t.Context(), 1); err != nil ||
		op.State != metapb.OperationState_OPERATION_STATE_DONE || op.Total != 3 {
		t.Errorf("relocated range: got %v, error %v; want DONE with a total of 3", op, err)
	}
}

// Only the first step of a relocation scans the index, even if the range was relocated before.
func TestSecondRelocationRemembersRange(t *testing.T) {
	w := newWorld(t, 5, three...)
	m := w.manager(true)
	begin := func(voters ...uint64) uint64 {
		t.Helper()
		op, _, err := m.Begin(t.Context(), &metapb.Operation{Kind: relocate, RangeId: 100, Voters: voters}, false)
		if err != nil {
			t.Fatal(err)
		}
		stepMoves(t, m)
		return op.OpId
	}
	expect := func(id uint64, state metapb.OperationState) {
		t.Helper()
		if op, err := m.Operation(t.Context(), id); err != nil || op.State != state {
			t.Errorf("got operation %v, error %v; want state %s", op, err, state)
		}
	}
	first := begin(1, 2, 5)
	w.put(t, "r100 ks100 [-∞, m) gen 8: 2@n1 3@n2 5@n5 next 6")
	stepMoves(t, m)
	expect(first, metapb.OperationState_OPERATION_STATE_DONE)
	second := begin(1, 2, 4)
	clear(w.kvs[base.KeyspaceMeta]) // a scan would not find the range
	stepMoves(t, m)
	expect(second, metapb.OperationState_OPERATION_STATE_RUNNING)
}

// The steps and the progress use the sizes that the ranges' leaders report.
func TestSizesFromLeaders(t *testing.T) {
	w := newWorld(t, 5, three...)
	w.size = map[base.RangeID]uint64{1: 1 << 20, 2: 1 << 20, 3: 1 << 20, 100: 300 << 20, 101: 7 << 20}
	m := w.manager(true)
	_, steps, err := m.Begin(t.Context(), &metapb.Operation{Kind: decommission, Nodes: []uint64{3}}, true)
	if err != nil || !slices.Contains(steps, "move about 303 MiB in 4 replicas to other nodes") {
		t.Errorf("decommission of n3: got steps %q, error %v; want one that moves 303 MiB in 4 replicas", steps, err)
	}
	if _, _, err = m.Begin(t.Context(), &metapb.Operation{Kind: relocate, RangeId: 100, Voters: []uint64{1, 4, 5}},
		false); err != nil {
		t.Fatal(err)
	}
	stepMoves(t, m)
	w.put(t, "r100 ks100 [-∞, m) gen 8: 2@n1 3@n2 5@n5 next 6")
	stepMoves(t, m)
	if op, err := m.Operation(t.Context(), 1); err != nil || op.BytesTotal != 600<<20 ||
		op.BytesLeft != 300<<20 || op.Left != 2 {
		t.Errorf("half of a relocation: got %v, error %v; want 300 of 600 MiB and 2 steps left", op, err)
	}
}

// Two nodes start operations that exclude each other at the same time.
func TestOneOfTwoConflictingOperationsIsRefused(t *testing.T) {
	for range 20 {
		w := newWorld(t, 5, three...)
		kinds := []metapb.OperationKind{drain, decommission}
		errs := make([]error, len(kinds))
		var wg sync.WaitGroup
		for i, k := range kinds {
			m := w.manager(false)
			wg.Go(func() {
				_, _, errs[i] = m.Begin(t.Context(), &metapb.Operation{Kind: k, Nodes: []uint64{3}}, false)
			})
		}
		wg.Wait()
		if (errs[0] == nil) == (errs[1] == nil) {
			t.Fatalf("got errors %v, want exactly one", errs)
		}
		expectRefused(t, errors.Join(errs...), base.RefusedState, "operation 1 (")
		ops, err := w.manager(false).List(t.Context(), true)
		if err != nil || len(ops) != 1 {
			t.Fatalf("stored operations: got %v, error %v; want one", ops, err)
		}
	}
}

// After a write with an ambiguous result, the manager reads the records again instead of repeating the write.
func TestAmbiguousWriteIsNotRepeated(t *testing.T) {
	w := newWorld(t, 5, three...)
	m := w.manager(false)
	w.ambiguousWrites = 1
	op, _, err := m.Begin(t.Context(), &metapb.Operation{Kind: drain, Nodes: []uint64{3}}, false)
	if err != nil || op.OpId != 1 {
		t.Fatalf("Begin: got %v, error %v; want operation 1", op, err)
	}
	w.ambiguousWrites = 1
	if op, err = m.Change(t.Context(), 1, clusterpb.OperationChange_OPERATION_CHANGE_CANCEL, false); err != nil ||
		op.State != metapb.OperationState_OPERATION_STATE_CANCELLED {
		t.Fatalf("Change: got %v, error %v; want CANCELLED", op, err)
	}
	if n := w.node(t, m, 3); n.Draining || n.Cordoned || n.Generation != 3 {
		t.Errorf("node record after the cancelled drain: got %v, want neither draining nor cordoned, at generation 3",
			n)
	}
	p := &metapb.PolicyRecord{}
	if err := policy.Set(p, "moves=3"); err != nil {
		t.Fatal(err)
	}
	w.ambiguousWrites = 1
	if set, _, err := m.SetPolicy(t.Context(), &clusterpb.SetPolicyRequest{Policy: p}); err != nil ||
		set.Generation != 1 {
		t.Errorf("SetPolicy: got %v, error %v; want generation 1", set, err)
	}
	if ops, err := m.List(t.Context(), true); err != nil || len(ops) != 1 {
		t.Errorf("stored operations: got %v, error %v; want one", ops, err)
	}
}

func TestImpossibleRequestsAreRefused(t *testing.T) {
	w := newWorld(t, 4, three...)
	m, ctx := w.manager(false), t.Context()
	begin := func(op *metapb.Operation) error { _, _, err := m.Begin(ctx, op, false); return err }
	expectRefused(t, begin(nil), base.RefusedMalformed, "missing operation")
	expectRefused(t, begin(&metapb.Operation{Kind: drain, Nodes: []uint64{9}}),
		base.RefusedUnknown, "nodes of this cluster: n1, n2, n3, n4")
	expectRefused(t, begin(&metapb.Operation{Kind: relocate, RangeId: 7, Voters: []uint64{1}}),
		base.RefusedUnknown, "no range r7")
	expectRefused(t, begin(&metapb.Operation{Kind: drain, Nodes: []uint64{1, 2, 3}}),
		base.RefusedState, "would have no leader")
	expectRefused(t, begin(&metapb.Operation{Kind: decommission, Nodes: []uint64{2, 3}}),
		base.RefusedState, "add nodes")
	w.down[4] = true
	expectRefused(t, begin(&metapb.Operation{Kind: relocate, RangeId: 100, Voters: []uint64{1, 2, 4}}),
		base.RefusedState, "n4 does not respond")
	w.down[3], w.down[4] = true, false
	expectRefused(t, begin(&metapb.Operation{Kind: drain, Nodes: []uint64{1, 2}}),
		base.RefusedState, "would have no leader")
	if _, err := m.Change(ctx, 7, clusterpb.OperationChange_OPERATION_CHANGE_CANCEL, false); true {
		expectRefused(t, err, base.RefusedUnknown, "operation 7 does not exist")
	}
	if _, err := m.CheckTransfer(ctx, 101, 3); true {
		expectRefused(t, err, base.RefusedState, "choose one of n1, n2, n4")
	}
	if ops, err := m.List(ctx, true); err != nil || len(ops) != 0 {
		t.Errorf("stored operations: got %v, error %v; want none", ops, err)
	}
	for id := uint64(1); id <= 4; id++ {
		if n := w.node(t, m, id); n.Generation != 1 {
			t.Errorf("node record after refused requests: got %v, want it unchanged", n)
		}
	}
}

func TestRemoveNode(t *testing.T) {
	w := newWorld(t, 4, three...)
	m, ctx := w.manager(false), t.Context()
	remove := func(id uint64, dry bool) error {
		_, err := m.ChangeNode(ctx, &clusterpb.ChangeNodeRequest{
			NodeId: id,
			Change: clusterpb.NodeChange_NODE_CHANGE_REMOVE,
			DryRun: dry,
		})
		return err
	}
	expectRefused(t, remove(9, false), base.RefusedUnknown, "unknown node n9")
	expectRefused(t, remove(3, false), base.RefusedState, "it is active")
	w.setState(t, m, 3, metapb.NodeState_NODE_STATE_FAILED)
	expectRefused(t, remove(3, false), base.RefusedState, "n3 is alive")
	w.down[3], w.down[2] = true, true
	expectRefused(t, remove(3, false), base.RefusedState, "has lost its quorum")
	w.down[2] = false
	if err := remove(3, true); err != nil || w.node(t, m, 3).State == metapb.NodeState_NODE_STATE_LEFT {
		t.Errorf("dry run: got error %v, node record %v; want it unchanged", err, w.node(t, m, 3))
	}
	for range 2 { // removing it again has no effect
		if err := remove(3, false); err != nil || w.node(t, m, 3).State != metapb.NodeState_NODE_STATE_LEFT ||
			w.node(t, m, 3).Epoch != 2 {
			t.Errorf("removed node: got error %v, node record %v; want LEFT at epoch 2", err, w.node(t, m, 3))
		}
	}
}

// n1 and n3 are a majority of the old voters, but not of the new ones.
func TestRemoveNodeKeepsBothQuorumsOfJointRange(t *testing.T) {
	w := newWorld(t, 4, "r1 ks1 [-∞, +∞) gen 5: 1@n2 next 2", "r2 ks2 [-∞, +∞) gen 5: 1@n2 next 2",
		"r3 ks3 [-∞, +∞) gen 5: 1@n2 next 2",
		"r100 ks100 [-∞, +∞) gen 5: 1@n2 2@n1 3@n3(outgoing) 4@n4(incoming) next 5")
	w.down[3] = true
	_, err := w.manager(false).ChangeNode(t.Context(), &clusterpb.ChangeNodeRequest{
		NodeId: 1,
		Change: clusterpb.NodeChange_NODE_CHANGE_REMOVE,
		Force:  true,
	})
	expectRefused(t, err, base.RefusedState, "would have no quorum without n1")
}

func TestForceRemoveLiveNode(t *testing.T) {
	w := newWorld(t, 4, three...)
	m := w.manager(false)
	req := &clusterpb.ChangeNodeRequest{NodeId: 3, Change: clusterpb.NodeChange_NODE_CHANGE_REMOVE, Force: true}
	w.down[2] = true
	_, err := m.ChangeNode(t.Context(), req)
	expectRefused(t, err, base.RefusedState, "would have no quorum without n3")
	w.down[2] = false
	if _, err := m.ChangeNode(t.Context(), req); err != nil ||
		w.node(t, m, 3).State != metapb.NodeState_NODE_STATE_LEFT {
		t.Errorf("got error %v, node record %v; want LEFT", err, w.node(t, m, 3))
	}
}

// setState sets the state of a node, as the failure detector would.
func (w *world) setState(t *testing.T, m *Manager, id uint64, s metapb.NodeState) {
	r, err := m.ledger.readRecords(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	rec, err := r.node(id)
	if err != nil {
		t.Fatal(err)
	}
	rec.State = s
	w.mu.Lock()
	defer w.mu.Unlock()
	w.set(r.nodeKeys[id], rec)
}

// The answer covers all nodes together, including those on hold.
func TestSafeToStop(t *testing.T) {
	w := newWorld(t, 5, three...)
	m, ctx := w.manager(false), t.Context()
	safeToStop := func(hold time.Duration, nodes ...uint64) *clusterpb.SafeToStopResponse {
		t.Helper()
		resp, err := m.SafeToStop(ctx, nodes, hold)
		if err != nil {
			t.Fatal(err)
		}
		return resp
	}
	if resp := safeToStop(0, 3); !resp.Safe || resp.Ranges != 5 || resp.HoldOpId != 0 {
		t.Errorf("n3: got %v, want it safe for 5 ranges, without a hold", resp)
	}
	if resp := safeToStop(time.Hour, 1, 2); resp.Safe || resp.HoldOpId != 0 ||
		len(resp.Findings) == 0 || resp.Findings[0].Next == "" {
		t.Errorf("n1 and n2: got %v, want them unsafe with a next step, without a hold", resp)
	}
	held := safeToStop(time.Hour, 3)
	if !held.Safe || held.HoldOpId != 1 {
		t.Fatalf("hold of n3: got %v, want it safe with hold 1", held)
	}
	if resp := safeToStop(0, 1); resp.Safe || !strings.Contains(resp.Findings[0].What, "n3 as stopped") {
		t.Errorf("n1 while n3 is on hold: got %v, want it unsafe because of n3", resp)
	}
	if resp := safeToStop(0, 5); !resp.Safe {
		t.Errorf("n5 without replicas: got %v, want it safe", resp)
	}
	if _, err := m.Change(ctx, 1, clusterpb.OperationChange_OPERATION_CHANGE_CANCEL, false); err != nil {
		t.Fatal(err)
	}
	if resp := safeToStop(0, 1); !resp.Safe {
		t.Errorf("n1 after the hold: got %v, want it safe", resp)
	}
	w.down[2] = true
	if resp := safeToStop(0, 1); resp.Safe {
		t.Errorf("n1 while n2 is down: got %v, want it unsafe", resp)
	}
	if _, err := m.SafeToStop(ctx, []uint64{1}, 48*time.Hour); true {
		expectRefused(t, err, base.RefusedMalformed, "too long")
	}
	if _, err := m.SafeToStop(ctx, []uint64{9}, 0); true {
		expectRefused(t, err, base.RefusedUnknown, "unknown node n9")
	}
}

func TestPolicies(t *testing.T) {
	w := newWorld(t, 4, three...)
	m, ctx := w.manager(false), t.Context()
	set := func(ks string, gen uint64, assignments ...string) ([]string, error) {
		p := &metapb.PolicyRecord{Generation: gen}
		for _, a := range assignments {
			if err := policy.Set(p, a); err != nil {
				t.Fatal(err)
			}
		}
		_, warnings, err := m.SetPolicy(ctx, &clusterpb.SetPolicyRequest{Keyspace: ks, Policy: p})
		return warnings, err
	}
	if warnings, err := set("", 0, "replace_after=2m", "constraints=+zone=z1:1"); err != nil || len(warnings) > 0 {
		t.Errorf("policy that the nodes satisfy: got warnings %q, error %v; want none", warnings, err)
	}
	if _, err := set("", 0, "replace_after=3m"); true {
		expectRefused(t, err, base.RefusedChanged, "generation 1")
	}
	if _, err := set("shards", 0, "constraints=+zone=mars"); true {
		expectRefused(t, err, base.RefusedState, "zone=z1 (2 nodes), zone=z2 (1 node)")
	}
	if warnings, err := set("shards", 0, "constraints=~ssd"); err != nil || len(warnings) == 0 {
		t.Errorf("preference that no node satisfies: got warnings %q, error %v; want a warning", warnings, err)
	}
	if warnings, err := set("shards", 1, "replicas=5"); err != nil || len(warnings) == 0 {
		t.Errorf("more replicas than nodes: got warnings %q, error %v; want a warning", warnings, err)
	}
	if _, err := set("x", 0, "replicas=3"); err == nil || !strings.Contains(err.Error(), "keyspace x does not exist") {
		t.Errorf("policy for an unknown keyspace: got error %v, want one with \"keyspace x does not exist\"", err)
	}
	stored, effective, err := m.Policy(ctx, &clusterpb.GetPolicyRequest{Keyspace: "shards"})
	if err != nil || stored.Generation != 2 || effective.Placement.Replicas != 5 ||
		len(effective.Placement.Constraints) != 1 {
		t.Errorf("policy of shards: got %v, effective %v, error %v; want generation 2, 5 replicas and one constraint",
			stored, effective, err)
	}
	if _, effective, err = m.Policy(ctx, &clusterpb.GetPolicyRequest{}); err != nil ||
		effective.Cluster.FailedAfterMillis != 120_000 || effective.Cluster.MovesPerNode == 0 {
		t.Errorf("policy of the cluster: got %v, error %v; want replace_after=2m and a default for moves",
			effective, err)
	}
}

// Each new operation deletes the oldest ended ones in excess of operationsKept.
func TestOldOperationsAreDeleted(t *testing.T) {
	w := newWorld(t, 5, three...)
	m, ctx := w.manager(false), t.Context()
	for i := range operationsKept + 5 {
		op, _, err := m.Begin(ctx, &metapb.Operation{Kind: drain, Nodes: []uint64{5}}, false)
		if err != nil || op.OpId != uint64(i+1) {
			t.Fatalf("Begin: got %v, error %v; want operation %d", op, err, i+1)
		}
		if _, err := m.Change(ctx, op.OpId, clusterpb.OperationChange_OPERATION_CHANGE_CANCEL, false); err != nil {
			t.Fatal(err)
		}
	}
	ops, err := m.List(ctx, true)
	if err != nil || len(ops) > operationsKept+1 || ops[len(ops)-1].OpId != operationsKept+5 ||
		operation.Active(ops[0]) {
		t.Errorf("got %d operations, error %v; want at most %d with the newest", len(ops), err, operationsKept+1)
	}
}

func TestLongOperationIsKeptAfterItEnds(t *testing.T) {
	m, ctx := newWorld(t, 5, three...).manager(false), t.Context()
	begin := func(node uint64) uint64 {
		op, _, err := m.Begin(ctx, &metapb.Operation{Kind: drain, Nodes: []uint64{node}}, false)
		if err != nil {
			t.Fatal(err)
		}
		return op.OpId
	}
	cancel := func(id uint64) {
		if _, err := m.Change(ctx, id, clusterpb.OperationChange_OPERATION_CHANGE_CANCEL, false); err != nil {
			t.Fatal(err)
		}
	}
	long := begin(4)
	for range operationsKept {
		cancel(begin(5))
	}
	cancel(long)
	begin(5)
	if _, err := m.Operation(ctx, long); err != nil {
		t.Errorf("got error %v, want the operation that ended last", err)
	}
}

// A dry run returns the same steps and writes nothing.
func TestDryRunWritesNothing(t *testing.T) {
	w := newWorld(t, 5, three...)
	m, ctx := w.manager(false), t.Context()
	writes := 0
	w.onWrite = func() { writes++ }
	for _, asked := range []*metapb.Operation{
		{Kind: drain, Nodes: []uint64{3}},
		{Kind: decommission, Nodes: []uint64{3}},
		{Kind: relocate, RangeId: 100, Voters: []uint64{1, 2}},
	} {
		op, steps, err := m.Begin(ctx, asked, true)
		if err != nil || op.OpId != 0 || len(steps) == 0 {
			t.Errorf("dry run of %s: got %v, steps %q, error %v; want steps and no operation id",
				asked.Kind, op, steps, err)
		}
	}
	if rec, err := m.ChangeNode(ctx, &clusterpb.ChangeNodeRequest{
		NodeId: 3,
		Change: clusterpb.NodeChange_NODE_CHANGE_CORDON,
		DryRun: true,
	}); err != nil || !rec.Cordoned {
		t.Errorf("dry run of a cordon: got %v, error %v; want a cordoned node", rec, err)
	}
	if p, _, err := m.SetPolicy(ctx, &clusterpb.SetPolicyRequest{
		Policy: &metapb.PolicyRecord{Placement: &metapb.PlacementPolicy{Replicas: 5}},
		DryRun: true,
	}); err != nil || p.Generation != 1 {
		t.Errorf("dry run of a policy: got %v, error %v; want generation 1", p, err)
	}
	if writes != 0 {
		t.Errorf("got %d writes, want 0", writes)
	}
	if _, _, err := m.Begin(ctx, &metapb.Operation{Kind: drain, Nodes: []uint64{3}}, false); err != nil {
		t.Fatal(err)
	}
	if op, err := m.Change(ctx, 1, clusterpb.OperationChange_OPERATION_CHANGE_CANCEL, true); err != nil ||
		op.State != metapb.OperationState_OPERATION_STATE_CANCELLED {
		t.Errorf("dry run of a cancellation: got %v, error %v; want CANCELLED", op, err)
	}
	if again, _, err := m.Begin(ctx, &metapb.Operation{Kind: drain, Nodes: []uint64{3}}, true); err != nil ||
		again.OpId != 1 || writes != 1 {
		t.Errorf(
			"dry run of an active operation: got %v, error %v, %d writes; want operation 1 and the one earlier write",
			again, err, writes)
	}
}

// A drain continues without a node that an operator uncordons, and ends with its last node.
func TestUncordonReleasesNodeFromDrain(t *testing.T) {
	w := newWorld(t, 5, three...)
	m, ctx := w.manager(false), t.Context()
	if _, _, err := m.Begin(ctx, &metapb.Operation{Kind: drain, Nodes: []uint64{3, 4}}, false); err != nil {
		t.Fatal(err)
	}
	for _, id := range []uint64{3, 4} {
		rec, err := m.ChangeNode(ctx, &clusterpb.ChangeNodeRequest{
			NodeId: id,
			Change: clusterpb.NodeChange_NODE_CHANGE_UNCORDON,
		})
		op, opErr := m.Operation(ctx, 1)
		last := id == 4
		if err != nil || opErr != nil || rec.Draining || rec.Cordoned ||
			operation.Active(op) == last || len(op.Nodes) != 1 {
			t.Errorf(
				"uncordon of n%d: got %v, error %v; operation %v, error %v; want an active node, and the operation to end with n4",
				id, rec, err, op, opErr)
		}
	}
}

func TestOnlyProgressingDrainIsPolledQuickly(t *testing.T) {
	for name, c := range map[string]struct {
		kinds  []metapb.OperationKind
		waited time.Duration
		want   time.Duration
	}{
		"new drain":              {[]metapb.OperationKind{drain}, 0, drainPoll},
		"stalled drain":          {[]metapb.OperationKind{drain}, operation.StalledAfter, operationPoll},
		"drain and decommission": {[]metapb.OperationKind{drain, decommission}, 0, operationPoll},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, 6, three...)
			m := w.manager(true)
			for i, kind := range c.kinds {
				op := &metapb.Operation{Kind: kind, Nodes: []uint64{uint64(3 + i)}}
				if _, _, err := m.Begin(t.Context(), op, false); err != nil {
					t.Fatal(err)
				}
			}
			stepMoves(t, m)
			w.advance(c.waited)
			stepMoves(t, m)
			if next, err := m.moves.Step(t.Context()); err != nil || next.after != c.want {
				t.Errorf("got the next step after %s, error %v; want %s", next.after, err, c.want)
			}
		})
	}
}
