package operation

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
)

// StartState is the state of the cluster against which Start validates a request.
type StartState struct {
	NowMicros  int64 // Unix time
	Operations []*metapb.Operation
	Nodes      []*metapb.NodeRecord
	// Range is the range to relocate, or nil if it does not exist.
	Range *metapb.RangeDescriptor
}

// Start returns the records that begin an operation with a new id. If the same operation is already active, it returns
// that one. Errors are *base.Refused. Whether the operation is safe is not checked here: node/operations asks the
// planner.
func Start(request *metapb.Operation, id uint64, k *StartState) (Change, error) {
	op := &metapb.Operation{
		OpId:              id,
		Generation:        1,
		Kind:              request.Kind,
		State:             running,
		Nodes:             sorted(request.Nodes),
		RangeId:           request.RangeId,
		Voters:            sorted(request.Voters),
		Leader:            request.Leader,
		CreatedUnixMicros: k.NowMicros,
		ChangedUnixMicros: k.NowMicros,
		UntilUnixMicros:   request.UntilUnixMicros,
	}
	if err := checkWellFormed(op, len(request.Voters), k); err != nil {
		return Change{}, err
	}
	for _, other := range k.Operations {
		if !Active(other) {
			continue
		}
		if sameRequest(op, other) {
			return Change{Op: other}, nil
		}
		if why := conflict(op, other); why != "" {
			return Change{}, &base.Refused{For: base.RefusedState, Reason: why,
				Instead: fmt.Sprintf("wait for it (cairn op show %d --wait), or cancel it (cairn op cancel %[1]d)",
					other.OpId)}
		}
	}
	for _, id := range op.Nodes {
		switch r := byID(k.Nodes).find(id); {
		case r.Draining:
			op.WereDraining = append(op.WereDraining, id)
			fallthrough
		case r.Cordoned:
			op.WereCordoned = append(op.WereCordoned, id)
		}
	}
	nodes, err := mark(op, k)
	if err != nil {
		return Change{}, err
	}
	return Change{Op: op, Nodes: nodes}, nil
}

// checkWellFormed returns an error if the operation lacks something, or names unknown nodes or ranges.
func checkWellFormed(op *metapb.Operation, requestedVoters int, k *StartState) error {
	switch op.Kind {
	case drain, decommission, hold:
		if len(op.Nodes) == 0 {
			return malformed("no nodes given", "name one or more: "+byID(k.Nodes).formatMembers())
		}
		if op.RangeId != 0 || len(op.Voters) > 0 || op.Leader != 0 {
			return malformed("an operation on nodes names a range", "name only the nodes")
		}
		if len(op.Nodes) > maxNodes {
			return malformed(fmt.Sprintf("too many nodes: %d", len(op.Nodes)),
				fmt.Sprintf("name at most %d", maxNodes))
		}
		if op.Kind == hold && op.UntilUnixMicros <= k.NowMicros {
			return malformed("the end of the hold is in the past", "say how long the nodes will be down")
		}
		return checkMembers(op.Nodes, k)
	case relocate:
	default:
		return malformed(fmt.Sprintf("unknown kind of operation: %d", op.Kind), "upgrade this node, or use another one")
	}
	switch {
	case k.Range == nil:
		return &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  fmt.Sprintf("there is no range %s", base.RangeID(op.RangeId)),
			Instead: "see cairn range ls",
		}
	case len(op.Nodes) > 0:
		return malformed("a move of a range names nodes to vacate", "name only the nodes that should hold the range")
	case len(op.Voters) == 0:
		return malformed("no nodes given", "name all nodes that should hold the range: "+byID(k.Nodes).formatMembers())
	case len(op.Voters) != requestedVoters:
		return malformed("a node is named twice", "name each node once")
	case len(op.Voters) > base.MaxVoters:
		return malformed(fmt.Sprintf("too many voters: %d", len(op.Voters)),
			fmt.Sprintf("name at most %d nodes", base.MaxVoters))
	case op.Leader != 0 && !slices.Contains(op.Voters, op.Leader):
		return malformed(fmt.Sprintf("%s cannot lead the range without holding it", base.NodeID(op.Leader)),
			"choose the leader among "+FormatNodes(op.Voters))
	}
	if err := checkMembers(op.Voters, k); err != nil {
		return err
	}
	for _, id := range op.Voters {
		holds := slices.ContainsFunc(k.Range.Replicas, func(r *metapb.Replica) bool { return r.NodeId == id })
		if why := whyNoNewReplicas(byID(k.Nodes).find(id)); why != "" && !holds {
			return &base.Refused{
				For:     base.RefusedState,
				Reason:  fmt.Sprintf("%s accepts no replicas: %s", base.NodeID(id), why),
				Instead: "choose others: " + formatAcceptingNodes(k),
			}
		}
	}
	return nil
}

func malformed(reason, instead string) error {
	return &base.Refused{For: base.RefusedMalformed, Reason: reason, Instead: instead}
}

// checkMembers returns an error unless all nodes are members.
func checkMembers(ids []uint64, k *StartState) error {
	for _, id := range ids {
		r := byID(k.Nodes).find(id)
		switch {
		case r == nil:
			return &base.Refused{
				For:     base.RefusedUnknown,
				Reason:  fmt.Sprintf("unknown node %s", base.NodeID(id)),
				Instead: "nodes of this cluster: " + byID(k.Nodes).formatMembers(),
			}
		case hasLeft(r):
			return &base.Refused{
				For:     base.RefusedState,
				Reason:  fmt.Sprintf("%s is %s, which is final", base.NodeID(id), liveness.StateName(r.State)),
				Instead: "nodes of this cluster: " + byID(k.Nodes).formatMembers(),
			}
		}
	}
	return nil
}

// whyNoNewReplicas returns the reason why the node receives no new replicas, or "".
func whyNoNewReplicas(r *metapb.NodeRecord) string {
	switch {
	case r.State != metapb.NodeState_NODE_STATE_ACTIVE:
		return "it is " + liveness.StateName(r.State)
	case r.Draining:
		return "it is drained"
	case r.Cordoned:
		return "it is cordoned"
	}
	return ""
}

// formatAcceptingNodes lists the nodes that receive new replicas.
func formatAcceptingNodes(k *StartState) string {
	var ids []uint64
	for _, r := range k.Nodes {
		if whyNoNewReplicas(r) == "" {
			ids = append(ids, r.NodeId)
		}
	}
	if len(ids) == 0 {
		return "none is available; uncordon or add one"
	}
	return FormatNodes(sorted(ids))
}

// sameRequest reports whether two operations make the same request. Two holds never count as the same, because they may
// belong to different operators.
func sameRequest(a, b *metapb.Operation) bool {
	return a.Kind == b.Kind && a.Kind != hold && slices.Equal(a.Nodes, b.Nodes) && a.RangeId == b.RangeId &&
		slices.Equal(a.Voters, b.Voters) && a.Leader == b.Leader
}

// conflict returns why the two operations cannot run at the same time, or "". They conflict if one would undo the
// other, or prevent it from ending. A hold may overlap with a drain or another hold, because SafeToStop considers all
// their nodes together.
func conflict(op, other *metapb.Operation) string {
	prefix := fmt.Sprintf("operation %d (%s) is active", other.OpId, Describe(other))
	switch {
	case op.Kind == relocate && other.Kind == relocate:
		if op.RangeId == other.RangeId {
			return prefix + " and moves the range elsewhere"
		}
	case op.Kind == relocate:
		if both := overlap(op.Voters, other.Nodes); len(both) > 0 &&
			(other.Kind != drain || slices.Contains(both, op.Leader)) {
			return fmt.Sprintf("%s, so the range cannot move to %s", prefix, FormatNodes(both))
		}
	case other.Kind == relocate:
		if both := overlap(op.Nodes, other.Voters); len(both) > 0 &&
			(op.Kind == decommission || op.Kind == drain && slices.Contains(both, other.Leader)) {
			return fmt.Sprintf("%s and moves the range to %s", prefix, FormatNodes(both))
		}
	case reservesNodes(op) || reservesNodes(other):
		if both := overlap(op.Nodes, other.Nodes); len(both) > 0 &&
			(op.Kind == decommission || other.Kind == decommission) {
			return fmt.Sprintf("%s: nothing can move off %s while it is stopped", prefix, FormatNodes(both))
		}
	default:
		if both := overlap(op.Nodes, other.Nodes); len(both) > 0 {
			return fmt.Sprintf("%s and also concerns %s", prefix, FormatNodes(both))
		}
	}
	return ""
}

// mark returns the node records with the operation's marks.
func mark(op *metapb.Operation, k *StartState) (out []*metapb.NodeRecord, err error) {
	for _, id := range op.Nodes {
		old := byID(k.Nodes).find(id)
		next := old
		reason := fmt.Sprintf("operation %d: %s", op.OpId, Describe(op))
		switch op.Kind {
		case drain:
			next, err = apply(old, liveness.Drain, reason, k.NowMicros)
		case decommission:
			next, err = apply(old, liveness.Leave, reason, k.NowMicros)
		}
		if err != nil {
			return nil, err
		}
		if !proto.Equal(old, next) {
			out = append(out, next)
		}
	}
	return out, nil
}
