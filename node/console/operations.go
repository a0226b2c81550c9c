package console

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/meta/operation"
)

// addOperations adds the documents, the active operations, and the latest ended ones.
func (s *sample) addOperations(r *diagnosis.Records, progress []*metapb.RolloutProgress) {
	for _, d := range r.Documents {
		s.view["document/"+d.Name] = documentEntry{Latest: d.Latest, Stable: d.Stable, Previous: d.Previous}
	}
	ended := 0
	for _, op := range slices.Backward(r.Operations) {
		if !operation.Active(op) {
			ended++
			if ended > maxEndedOperations {
				continue
			}
		}
		e := describeOperation(op)
		for _, p := range progress {
			if p.OpId == op.OpId && p.Generation == op.Generation {
				e.Waiting = p.Waiting
			}
		}
		s.view[key("operation", op.OpId)] = e
	}
}

func describeOperation(op *metapb.Operation) operationEntry {
	e := operationEntry{
		Title:          operation.Describe(op),
		Kind:           operation.Kind(op.Kind),
		State:          operation.StateOf(op),
		Nodes:          op.Nodes,
		Range:          op.RangeId,
		Created:        op.CreatedUnixMicros / 1000,
		Changed:        op.ChangedUnixMicros / 1000,
		Until:          op.UntilUnixMicros / 1000,
		Waiting:        op.Waiting,
		Outcome:        op.Outcome,
		Total:          op.Total,
		Left:           op.Left,
		EstimateMillis: op.EstimateMicros / 1000,
	}
	if r := op.Rollout; r != nil {
		e.Rollout = &rolloutState{
			Document:  r.Document,
			From:      r.From,
			To:        r.To,
			Stage:     r.Stage,
			Passed:    r.Passed,
			Exempt:    r.Exempt,
			Scope:     r.Scope,
			Verdict:   r.Verdict,
			Failure:   r.Failure,
			Reverting: r.Reverting,
		}
		if r.Phase != metapb.RolloutPhase_ROLLOUT_PHASE_UNSPECIFIED {
			e.Rollout.Phase = enumName("ROLLOUT_PHASE_", r.Phase)
		}
	}
	return e
}
