package configsync

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

func TestHandOverOnlyWhileRolloutWaitsForNode(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*metapb.Operation)
		want   bool
	}{
		"applying": {func(*metapb.Operation) {}, true},
		"rolling back": {func(op *metapb.Operation) {
			op.Rollout.From, op.Rollout.To, op.Rollout.Reverting = 2, 3, true
		}, true},
		"failed version": {func(op *metapb.Operation) { op.Rollout.Reverting = true }, false},
		"not judged safe": {func(op *metapb.Operation) {
			op.Rollout.Phase = metapb.RolloutPhase_ROLLOUT_PHASE_RESERVED
		}, false},
		"paused": {func(op *metapb.Operation) { op.State = metapb.OperationState_OPERATION_STATE_PAUSED },
			false},
		"another node":     {func(op *metapb.Operation) { op.Nodes = []uint64{8} }, false},
		"another document": {func(op *metapb.Operation) { op.Rollout.Document = "other" }, false},
		"a hold":           {func(op *metapb.Operation) { op.Rollout = nil }, false},
	} {
		op := &metapb.Operation{
			State: metapb.OperationState_OPERATION_STATE_RUNNING, Nodes: []uint64{7},
			Rollout: &metapb.Rollout{Document: "pg", From: 1, To: 2, Phase: metapb.RolloutPhase_ROLLOUT_PHASE_APPLYING},
		}
		c.change(op)
		if got := waitsFor(op, 7, "pg", 2); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
