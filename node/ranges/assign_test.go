package ranges

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
)

// assign assigns voters to the default range, at its current generation.
func (w *world) assign(scheduler, seq uint64, timeout time.Duration, voters ...uint64) *kvpb.AssignResponse {
	return w.controller.assign(base.RangeDefault, &kvpb.Assignment{
		Scheduler:          scheduler,
		Seq:                seq,
		ExpectedGeneration: w.descriptor(base.RangeDefault).Generation,
		Voters:             voters,
		TimeoutMicros:      uint64(timeout.Microseconds()),
	})
}

// renew renews an assignment, and returns its progress.
func (w *world) renew(seq uint64, timeout time.Duration) *kvpb.AssignResponse {
	return w.controller.assign(base.RangeDefault, &kvpb.Assignment{
		Scheduler:     1,
		Seq:           seq,
		TimeoutMicros: uint64(timeout.Microseconds()),
	})
}

func (w *world) hasReplicaOn(node base.NodeID) bool {
	return desc.ReplicaOn(w.descriptor(base.RangeDefault), node) != nil
}

// The leader follows an assignment, and reports what it waits for and which replicas lag. It stops when the assignment
// is not renewed.
func TestAssign(t *testing.T) {
	w := newWorld(t)
	first := w.descriptor(base.RangeDefault)

	stale := w.controller.assign(base.RangeDefault, &kvpb.Assignment{
		Scheduler:          1,
		Seq:                1,
		ExpectedGeneration: 9,
		Voters:             []uint64{1, 2},
		TimeoutMicros:      1e6,
	})
	if stale.Refused == "" || !desc.Equal(stale.Descriptor_, first) {
		t.Errorf("assignment for another generation: got %v, want a refusal with the descriptor %s",
			stale, desc.Format(first))
	}
	if resp := w.controller.assign(77, &kvpb.Assignment{}); resp.Refused == "" {
		t.Errorf("assignment for a range without a local replica: got %v, want a refusal", resp)
	}

	w.assign(1, 2, time.Minute, 1)
	w.until("an assignment of the current voters is done", func() bool { return w.renew(2, time.Minute).Done })
	if now := w.descriptor(base.RangeDefault); !desc.Equal(now, first) {
		t.Errorf("after an assignment of the current voters: got %s, want %s", desc.Format(now), desc.Format(first))
	}

	if resp := w.assign(1, 3, time.Minute, 1, 2); resp.Refused != "" {
		t.Fatalf("assignment of another voter: got refusal %q", resp.Refused)
	}
	w.until("n2 has a learner, and the leader waits for it", func() bool {
		resp := w.renew(3, time.Second)
		return w.hasReplicaOn(2) && strings.Contains(resp.Waiting, "n2 has not caught up") &&
			strings.Contains(resp.Doing, "n2")
	})
	w.until("the replica on n2 is reported as lagging", func() bool {
		return slices.Equal(w.lagging(base.RangeDefault), []uint64{2})
	})

	// The assignment is not renewed any more. While it is valid, it excludes those of other schedulers.
	if resp := w.assign(5, 1, time.Minute, 1); resp.Refused == "" {
		t.Errorf("assignment by a second scheduler: got %v, want a refusal", resp)
	}
	w.until("the assignment has expired", func() bool { return w.assign(5, 1, time.Minute, 1).Refused == "" })
	w.until("the learner is removed", func() bool { return !w.hasReplicaOn(2) })
}

// A withdrawn assignment ends at once, although its timeout is long. It is not followed again if it arrives once more.
func TestWithdrawAssignment(t *testing.T) {
	w := newWorld(t)
	generation := w.descriptor(base.RangeDefault).Generation
	assignment := func(timeout time.Duration) *kvpb.Assignment {
		return &kvpb.Assignment{
			Scheduler:          1,
			Seq:                1,
			ExpectedGeneration: generation,
			Voters:             []uint64{1, 2},
			TimeoutMicros:      uint64(timeout.Microseconds()),
		}
	}
	if resp := w.controller.assign(base.RangeDefault, assignment(time.Hour)); resp.Refused != "" {
		t.Fatalf("first assignment: got refusal %q", resp.Refused)
	}
	w.until("n2 has a learner", func() bool { return w.hasReplicaOn(2) })
	before := w.descriptor(base.RangeDefault)
	w.until("the assignment is withdrawn", func() bool {
		withdrawal := assignment(0)
		withdrawal.Withdraw = true
		return w.controller.assign(base.RangeDefault, withdrawal).Withdrawn
	})
	if resp := w.controller.assign(base.RangeDefault, assignment(time.Hour)); resp.Refused == "" {
		t.Errorf("withdrawn assignment: got %v, want a refusal", resp)
	}
	st, _, err := w.store.Status(t.Context(), base.RangeDefault)
	must(t, err)
	if step, done, _ := w.controller.nextStep(&st, change.Observe(&st, nil), w.store.Now()); !done {
		t.Errorf("after the withdrawal: got step %+v, want none", step)
	}
	if now := w.descriptor(base.RangeDefault); !desc.Equal(now, before) {
		t.Errorf("after the withdrawal: got %s, want %s", desc.Format(now), desc.Format(before))
	}
	if resp := w.assign(5, 1, time.Minute, 1); resp.Refused != "" {
		t.Errorf("assignment by another scheduler after the withdrawal: got refusal %q", resp.Refused)
	}
	w.until("the learner is removed", func() bool { return !w.hasReplicaOn(2) })
}

// An alignment takes precedence over an assignment, and expires within seconds. So the client of an aborted merge does
// not delay repairs.
func TestAlignmentExpires(t *testing.T) {
	w := newWorld(t)
	st, _, err := w.store.Status(t.Context(), base.RangeDefault)
	must(t, err)
	w.controller.align(st.Descriptor, change.GoalOf(st.Descriptor)) // the range is already on these nodes
	if resp := w.assign(1, 1, time.Minute, 2); resp.Refused != "" {
		t.Fatalf("assignment during an alignment: got refusal %q", resp.Refused)
	}
	if step, done, busy := w.controller.nextStep(&st, change.Observe(&st, nil), w.store.Now()); !done || busy == "" {
		t.Errorf("during an alignment: got step %+v, busy %q; want no step, and a reason", step, busy)
	}
	if step, _, busy := w.controller.nextStep(&st, change.Observe(&st, nil),
		w.store.Now().Add(change.AssignTimeout+time.Second)); step.Propose == nil || busy != "" {
		t.Errorf("after an alignment: got step %+v, busy %q; want a step of the assignment", step, busy)
	}
}
