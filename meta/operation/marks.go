package operation

import (
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
)

// Cancel ends an operation and removes its marks (cordoned, draining or leaving) from the records of its nodes.
// Cancelling twice is not an error.
func Cancel(op *metapb.Operation, nodes []*metapb.NodeRecord, nowMicros int64) (Change, error) {
	switch {
	case op.State == cancelled:
		return Change{}, nil
	case !Active(op):
		return Change{}, EndedError(op)
	}
	c, err := unmark(op, nodes, nowMicros, false /* pausing */)
	if err != nil {
		return Change{}, err
	}
	outcome := "cancelled"
	if op.Total > 0 {
		outcome = fmt.Sprintf("cancelled with %d of %d left", op.Left, op.Total)
	}
	if out := departedNodes(op, nodes); len(out) > 0 {
		outcome += "; " + FormatNodes(out) + " had already left the cluster"
	}
	c.Op = Changed(op, nowMicros, func(op *metapb.Operation) {
		op.State, op.Outcome, op.Waiting, op.EstimateMicros = cancelled, outcome, "", 0
	})
	return c, nil
}

// Pause stops an operation until Resume. Its nodes keep their remaining replicas and leaders, but stay cordoned.
func Pause(op *metapb.Operation, nodes []*metapb.NodeRecord, nowMicros int64) (Change, error) {
	switch {
	case !Active(op):
		return Change{}, EndedError(op)
	case op.Kind == hold:
		return Change{}, &base.Refused{For: base.RefusedState, Reason: "a hold cannot be paused: it moves nothing",
			Instead: fmt.Sprintf("end it with cairn op cancel %d", op.OpId)}
	case op.State == paused:
		return Change{}, nil
	}
	c, err := unmark(op, nodes, nowMicros, true /* pausing */)
	if err != nil {
		return Change{}, err
	}
	c.Op = Changed(op, nowMicros, func(op *metapb.Operation) {
		op.State, op.Waiting, op.EstimateMicros = paused, pausedReason(op), 0
	})
	return c, nil
}

func pausedReason(op *metapb.Operation) string {
	return fmt.Sprintf("paused; continue with: cairn op resume %d", op.OpId)
}

// Resume continues a paused operation.
func Resume(op *metapb.Operation, nodes []*metapb.NodeRecord, nowMicros int64) (Change, error) {
	switch {
	case !Active(op):
		return Change{}, EndedError(op)
	case op.State == running:
		return Change{}, nil
	}
	var remaining []uint64 // the nodes that have not left the cluster yet
	for _, id := range op.Nodes {
		if r := byID(nodes).find(id); r != nil && !hasLeft(r) {
			remaining = append(remaining, id)
		}
	}
	resumed := proto.CloneOf(op)
	resumed.Nodes = remaining
	marked, err := mark(resumed, &StartState{NowMicros: nowMicros, Nodes: nodes})
	if err != nil {
		return Change{}, err
	}
	return Change{
		Nodes: marked,
		Op:    Changed(op, nowMicros, func(op *metapb.Operation) { op.State, op.Waiting = running, "" }),
	}, nil
}

// unmark removes the operation's marks from its nodes, except for marks that the nodes had before the operation. If
// pausing is set, it leaves the nodes cordoned.
func unmark(op *metapb.Operation, nodes []*metapb.NodeRecord, nowMicros int64, pausing bool) (c Change, err error) {
	reason := fmt.Sprintf("operation %d was cancelled", op.OpId)
	if pausing {
		reason = fmt.Sprintf("operation %d is paused", op.OpId)
	}
	for _, id := range op.Nodes {
		old := byID(nodes).find(id)
		if old == nil || hasLeft(old) {
			continue
		}
		var events []liveness.Event
		switch {
		case op.Kind == decommission && old.State == metapb.NodeState_NODE_STATE_LEAVING:
			// The state must be checked: the node of a paused operation is not leaving, and may be suspect or failed.
			events = append(events, liveness.Recommission)
		case op.Kind == drain && !slices.Contains(op.WereDraining, id):
			events = append(events, liveness.Undrain)
		}
		switch {
		case op.Kind != drain && op.Kind != decommission:
		case pausing:
			events = append(events, liveness.Cordon)
		case !slices.Contains(op.WereCordoned, id):
			events = append(events, liveness.Uncordon)
		}
		next, err := applyAll(old, events, reason, nowMicros)
		if err != nil {
			return Change{}, err
		}
		if !proto.Equal(old, next) {
			c.Nodes = append(c.Nodes, next)
		}
	}
	return c, nil
}

// WithoutNode returns the operation after an operator removed the operation's mark from a node. The operation continues
// with the other nodes, or is cancelled if there are none.
func WithoutNode(op *metapb.Operation, node uint64, nowMicros int64) *metapb.Operation {
	return Changed(op, nowMicros, func(op *metapb.Operation) {
		op.Nodes = slices.DeleteFunc(op.Nodes, func(id uint64) bool { return id == node })
		if len(op.Nodes) == 0 {
			op.Nodes = []uint64{node}
			op.State, op.Waiting, op.EstimateMicros = cancelled, "", 0
			op.Outcome = fmt.Sprintf("cancelled: an operator removed the mark from %s", base.NodeID(node))
		}
	})
}

// departedNodes returns the operation's nodes that have left for good.
func departedNodes(op *metapb.Operation, nodes []*metapb.NodeRecord) (out []uint64) {
	for _, id := range op.Nodes {
		if r := byID(nodes).find(id); r != nil && hasLeft(r) {
			out = append(out, id)
		}
	}
	return out
}

// EndedError returns the error for a change of an operation that has ended.
func EndedError(op *metapb.Operation) error {
	return &base.Refused{
		For:     base.RefusedState,
		Reason:  fmt.Sprintf("operation %d has ended: %s", op.OpId, State(op.State)),
		Instead: "start a new one",
	}
}

// ChangeNode returns a node's record after a change by an operator.
func ChangeNode(r *metapb.NodeRecord, change clusterpb.NodeChange, nowMicros int64) (*metapb.NodeRecord, error) {
	event, ok := map[clusterpb.NodeChange]liveness.Event{
		clusterpb.NodeChange_NODE_CHANGE_CORDON:       liveness.Cordon,
		clusterpb.NodeChange_NODE_CHANGE_UNCORDON:     liveness.Uncordon,
		clusterpb.NodeChange_NODE_CHANGE_RECOMMISSION: liveness.Recommission,
		clusterpb.NodeChange_NODE_CHANGE_REMOVE:       liveness.Removed,
	}[change]
	if !ok {
		return nil, malformed("unknown change of a node", "use cordon, uncordon, recommission or remove")
	}
	out, err := apply(r, event, "requested by an operator", nowMicros)
	var refused *base.Refused
	if event == liveness.Removed && errors.As(err, &refused) && !hasLeft(r) {
		refused.Instead = fmt.Sprintf("run cairn node decommission %s; or, if it is dead, wait until it is suspect",
			base.NodeID(r.NodeId))
	}
	return out, err
}

// ForceRemove returns a node's record after its removal, even if the node is active.
func ForceRemove(r *metapb.NodeRecord, nowMicros int64) (*metapb.NodeRecord, error) {
	events := []liveness.Event{liveness.Suspected, liveness.Removed}
	if r.State != metapb.NodeState_NODE_STATE_ACTIVE {
		events = events[1:]
	}
	return applyAll(r, events, "forced by an operator", nowMicros)
}

// LostMark reports whether the node no longer has the operation's mark.
func LostMark(op *metapb.Operation, r *metapb.NodeRecord) bool {
	if op.State != running || !slices.Contains(op.Nodes, r.NodeId) {
		return false
	}
	switch op.Kind {
	case drain:
		return !r.Draining && !hasLeft(r)
	case decommission:
		return r.State != metapb.NodeState_NODE_STATE_LEAVING && !hasLeft(r)
	}
	return false
}
