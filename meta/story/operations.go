package story

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/operation"
)

// operationDraft is the story of an operation, with the moves that it has caused.
type operationDraft struct {
	moveDraft
	id      uint64
	summary *clusterpb.OperationSummary // the latest that is known, or nil
}

// Summarize returns what the event of an operation records about it.
func Summarize(op *metapb.Operation) *clusterpb.OperationSummary {
	s := &clusterpb.OperationSummary{
		Title:      operation.Describe(op),
		Kind:       op.Kind,
		State:      op.State,
		Generation: op.Generation,
		Note:       cmp.Or(op.Outcome, op.Rollout.GetFailure()),
		Reverting:  op.Rollout.GetReverting(),
	}
	if emptiesNodes(op.Kind) {
		s.Nodes = slices.Clone(op.Nodes)
	}
	if op.Scheduled == nil { // otherwise the time would include the wait
		s.ElapsedMicros = op.ChangedUnixMicros - op.CreatedUnixMicros
	}
	return s
}

func emptiesNodes(k metapb.OperationKind) bool {
	return k == metapb.OperationKind_OPERATION_KIND_DRAIN || k == metapb.OperationKind_OPERATION_KIND_DECOMMISSION
}

func isActive(s *clusterpb.OperationSummary) bool {
	return operation.Active(&metapb.Operation{State: s.GetState()})
}

// takeOperations takes the events that operations, and the nodes that carry out a rollout, have recorded.
func (f *folder) takeOperations(events []*clusterpb.Event) (rest []*clusterpb.Event) {
	var drafts []*operationDraft
	rest = take(events, func(e *clusterpb.Event) bool {
		if e.OperationId == 0 || e.Kind != clusterpb.Kind_KIND_OPERATION && e.Kind != clusterpb.Kind_KIND_ROLLOUT {
			return false
		}
		op := f.operation(e.OperationId)
		if len(op.steps) == 0 {
			drafts = append(drafts, op)
		}
		op.add(e)
		op.update(e.Operation)
		if e.Detail == clusterpb.Detail_DETAIL_RESTARTING {
			f.claim(subject{aspect: restartOf, node: e.NodeId}, around(e, aftermath), op.draft)
		}
		return true
	})
	for _, op := range drafts {
		f.claimForOperation(op)
	}
	return rest
}

// operation returns the story of an operation. It starts from the stored record, because the node that has recorded
// the end may be down.
func (f *folder) operation(id uint64) *operationDraft {
	if op := f.operations[id]; op != nil {
		return op
	}
	op := &operationDraft{id: id}
	op.draft = f.newDraft(func(*draft) Story { return f.tellOperation(op) })
	for _, stored := range f.present.Operations {
		if stored.OpId == id {
			op.summary = Summarize(stored)
		}
	}
	f.operations[id] = op
	return op
}

func (op *operationDraft) update(s *clusterpb.OperationSummary) {
	hasEnded := op.summary != nil && !isActive(op.summary)
	if s != nil && !hasEnded && (s.Generation >= op.summary.GetGeneration() || !isActive(s)) {
		op.summary = s
	}
}

func (f *folder) claimForOperation(op *operationDraft) {
	span := op.span()
	switch elapsed := op.summary.GetElapsedMicros(); {
	case isActive(op.summary):
		span.until = forever
	case op.steps[len(op.steps)-1].Operation == op.summary:
		span.from = min(span.from, span.until-elapsed)
	default:
		span.until = max(span.until, span.from+elapsed)
	}
	span = span.widen(skew)
	for _, node := range op.summary.GetNodes() {
		f.claim(subject{aspect: movesFrom, node: node}, span, op.draft)
		f.claim(subject{aspect: handOverFrom, node: node}, span, op.draft)
	}
	if len(op.summary.GetNodes()) > 0 {
		f.claim(subject{aspect: movesFrom}, span, op.draft) // the former leader of a range is not recorded
	}
	if op.summary.GetKind() == metapb.OperationKind_OPERATION_KIND_ROLLOUT {
		f.claim(subject{aspect: handOverFrom}, span, op.draft)
	}
	if e := op.steps[0]; e.Shard != nil {
		f.claim(subject{aspect: firstLeaderOf, part: partOf(e)}, span, op.draft)
		f.claim(subject{aspect: handOverOf, part: partOf(e)}, span, op.draft)
	}
}

func (f *folder) tellOperation(op *operationDraft) Story {
	sum := op.summary
	s := Story{Topic: TopicOperation, Ongoing: isActive(sum)}
	name, took := fmt.Sprintf("operation %d (%s)", op.id, sum.GetTitle()), duration(sum.GetElapsedMicros())
	switch state := sum.GetState(); {
	case sum == nil:
		e := op.steps[len(op.steps)-1]
		if refusals := op.with(clusterpb.Detail_DETAIL_FAILED); len(refusals) > 0 {
			e, s.Warning = refusals[0], true
		}
		s.Incomplete = true
		s.Text = fmt.Sprintf("operation %d has an unknown outcome; %s: %s", op.id, nodeName(e.NodeId), e.Message)
	case emptiesNodes(sum.Kind) && state != metapb.OperationState_OPERATION_STATE_FAILED:
		s.Text, s.Incomplete = f.describeEmptying(op)
	case state == metapb.OperationState_OPERATION_STATE_DONE:
		s.Text = name + " finished" + prefixed(" in ", took)
		if sum.Kind != metapb.OperationKind_OPERATION_KIND_RELOCATE { // its outcome repeats its title
			s.Text += prefixed(": ", sum.Note)
		}
	case state == metapb.OperationState_OPERATION_STATE_FAILED:
		s.Text, s.Warning = name+" failed"+prefixed(" after ", took)+prefixed(": ", sum.Note), true
	case state == metapb.OperationState_OPERATION_STATE_CANCELLED:
		s.Text = name + " ended" + prefixed(" after ", took) + ": " + cmp.Or(sum.Note, "cancelled")
	case state == metapb.OperationState_OPERATION_STATE_PAUSED:
		s.Text, s.Warning = name+" is paused"+prefixed(": ", sum.Note), sum.Note != ""
	case sum.Reverting:
		s.Text, s.Warning = name+" is rolling back"+prefixed(": ", sum.Note), sum.Note != ""
	case sum.Kind == metapb.OperationKind_OPERATION_KIND_SCHEDULED:
		s.Text = name + " is scheduled"
	default:
		applied := op.with(clusterpb.Detail_DETAIL_DONE)
		s.Text = name + " is in progress" + prefixed(": applied on ", f.nameNodes(recorders(applied)))
	}
	return s
}

// describeEmptying describes a drain or a decommission.
func (f *folder) describeEmptying(op *operationDraft) (text string, incomplete bool) {
	copies, leaders := op.moves.split()
	incomplete = f.mayLackMoves(op.moves, op.span())
	handOvers := op.with(clusterpb.Detail_DETAIL_HANDED_OVER)
	moved := slices.Clone(handOvers)
	var started []*clusterpb.Event
	for _, m := range leaders {
		if m.ended.GetDetail() == clusterpb.Detail_DETAIL_DONE {
			moved = append(moved, m.ended)
		} else if m.running {
			started = append(started, m.started)
		}
	}
	doing, did, t, noun := "decommissioning", "decommissioned", copies.tally(), "copy"
	if op.summary.Kind == metapb.OperationKind_OPERATION_KIND_DRAIN {
		doing, did, t, noun = "draining", "drained", leaders.tally(), f.leaderTerm(moved)
		if n := countParts(moved); n > t.done { // only the new leaders have recorded some hand-overs
			incomplete = incomplete || f.mayLack(op.span(), anyNode)
		}
		t = tally{done: countParts(moved), running: countParts(slices.Concat(moved, started)) - countParts(moved)}
	}
	nodes, took := f.nameNodes(op.summary.Nodes), duration(op.summary.ElapsedMicros)
	switch op.summary.State {
	case metapb.OperationState_OPERATION_STATE_DONE:
		text, t = did+" "+nodes+prefixed(" in ", took), tally{done: t.done}
	case metapb.OperationState_OPERATION_STATE_CANCELLED:
		text = doing + " " + nodes + " was cancelled" + prefixed(" after ", took)
	case metapb.OperationState_OPERATION_STATE_PAUSED:
		text = doing + " " + nodes + " is paused"
	default:
		text = doing + " " + nodes
	}
	if t.done == 0 && incomplete {
		return fmt.Sprintf("%s (operation %d)", text, op.id), true
	}
	text += ": " + atLeast(incomplete) + count(t.done, noun) + " moved" + t.remainder()
	return fmt.Sprintf("%s (operation %d)", text, op.id), incomplete
}
