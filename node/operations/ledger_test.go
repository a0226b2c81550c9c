package operations

import (
	"errors"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/policy"
)

// loseNextAnswer makes the next write succeed with an ambiguous result, and calls meanwhile before the following read.
func (w *world) loseNextAnswer(meanwhile func()) {
	w.ambiguousWrites = 1
	w.onRead = func() {
		if w.ambiguousWrites == 0 {
			w.onRead = nil
			meanwhile()
		}
	}
}

func TestAmbiguousHoldIsStoredOnce(t *testing.T) {
	w := newWorld(t, 5, three...)
	m := w.manager(false)
	w.loseNextAnswer(func() { w.advance(time.Second) })
	resp, err := m.SafeToStop(t.Context(), []uint64{3}, time.Hour)
	if ops := activeOperations(t, m); err != nil || len(ops) != 1 || ops[0].OpId != resp.HoldOpId {
		t.Errorf("got %v, error %v, operations %v; want only the hold of the response", resp, err, ops)
	}
}

func TestAmbiguousBeginDoesNotRepeatEndedOperation(t *testing.T) {
	w := newWorld(t, 5, three...)
	m, ctx := w.manager(false), t.Context()
	w.loseNextAnswer(func() {
		if _, err := m.Change(ctx, 1, clusterpb.OperationChange_OPERATION_CHANGE_CANCEL, false); err != nil {
			t.Error(err)
		}
	})
	op, _, err := m.Begin(ctx, &metapb.Operation{Kind: drain, Nodes: []uint64{3}}, false)
	if ops := activeOperations(t, m); err != nil || op.OpId != 1 || len(ops) > 0 {
		t.Errorf("got %v, error %v, active operations %v; want operation 1, and none active", op, err, ops)
	}
}

func TestOverwrittenAmbiguousWriteIsNotReportedAsRefused(t *testing.T) {
	w := newWorld(t, 5, three...)
	m := w.manager(false)
	set := func(generation uint64, setting string) error {
		p := &metapb.PolicyRecord{Generation: generation}
		if err := policy.Set(p, setting); err != nil {
			t.Fatal(err)
		}
		_, _, err := m.SetPolicy(t.Context(), &clusterpb.SetPolicyRequest{Policy: p})
		return err
	}
	w.loseNextAnswer(func() {
		if err := set(1, "moves=4"); err != nil {
			t.Error(err)
		}
	})
	if err := set(0, "moves=3"); !errors.As(err, new(*base.Ambiguous)) {
		t.Errorf("got error %v, want an ambiguous result", err)
	}
}
