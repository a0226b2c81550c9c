package rollout

import (
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
)

// Start returns the record that begins a rollout with a new id, or the same rollout if it is already active. For a
// document, the caller has checked the version, and has set Features and Exempt. Errors are *base.Refused.
func Start(request *metapb.Rollout, id uint64, s *State, nowMicros int64) (*metapb.Operation, error) {
	r := &metapb.Rollout{Kind: request.Kind, Policy: WithDefaults(request.Policy), Reason: request.Reason}
	var err error
	switch r.Kind {
	case config:
		r.Document, r.TtlMillis = request.Document, request.TtlMillis
		r.From, r.To = s.Document(request.Document).GetStable(), request.To
		r.Features, r.Exempt = request.Features, sortedSet(request.Exempt)
	case restart, upgrade:
		if r.Kind == upgrade {
			r.Binary = request.Binary
		}
		r.Scope, err = s.resolveScope(request.Scope)
	default:
		err = malformed(fmt.Errorf("unknown kind of rollout: %d", r.Kind))
	}
	if err = cmp.Or(err, malformed(checkPolicy(r))); err != nil {
		return nil, err
	}
	for _, other := range s.Rollouts() {
		switch o := other.Rollout; {
		case o.Document != r.Document:
			// Different documents do not conflict. Restarts and upgrades have no document, so they conflict with each
			// other.
		case o.Kind == r.Kind && r.Kind != restart && o.To == r.To && o.TtlMillis == r.TtlMillis &&
			o.Binary == r.Binary && !o.Reverting && proto.Equal(o.Policy, r.Policy):
			return other, nil
		case o.Reverting:
			return nil, refuse(fmt.Sprintf("operation %d (%s) is rolling back", other.OpId, operation.Describe(other)),
				fmt.Sprintf("wait for it: cairn op show %d --wait", other.OpId))
		default:
			return nil, refuse(fmt.Sprintf("operation %d (%s) is active", other.OpId, operation.Describe(other)),
				fmt.Sprintf("wait for it (cairn op show %d --wait), or roll it back (cairn op cancel %[1]d)",
					other.OpId))
		}
	}
	if err := s.checkGoal(r); err != nil {
		return nil, err
	}
	total := uint64(len(s.scope(r)))
	return &metapb.Operation{
		OpId:              id,
		Generation:        1,
		Kind:              metapb.OperationKind_OPERATION_KIND_ROLLOUT,
		State:             running,
		Rollout:           r,
		CreatedUnixMicros: nowMicros,
		ChangedUnixMicros: nowMicros,
		Total:             total,
		Left:              total,
	}, nil
}

// resolveScope returns the given nodes, which must be members. If ids is empty, it returns all members.
func (s *State) resolveScope(ids []uint64) ([]uint64, error) {
	all := s.memberIDs()
	if len(ids) == 0 {
		return all, nil
	}
	if gone := without(ids, all); len(gone) > 0 {
		return nil, &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  "not in the cluster: " + operation.FormatNodes(gone),
			Instead: "choose among " + operation.FormatNodes(all),
		}
	}
	return sortedSet(ids), nil
}

// checkGoal refuses a rollout that cannot or need not happen. For an upgrade, it also removes from r.Scope the nodes
// that already run the binary.
func (s *State) checkGoal(r *metapb.Rollout) error {
	if n := len(s.Members()); r.Kind != config && n < 3 && !r.Policy.Force {
		return refuse(fmt.Sprintf(
			"a cluster with fewer than 3 nodes has no quorum while one restarts, and this one has %d", n),
			"add --force to accept the downtime")
	}
	switch r.Kind {
	case config:
		if r.To == r.From && s.Document(r.Document).GetTtlMillis() > 0 { // only the time to live changes
			r.Exempt = s.memberIDs()
		} else if r.To == r.From {
			return refuse(fmt.Sprintf("%s v%d is already the stable version", r.Document, r.To),
				"see which nodes have it with cairn config status "+r.Document)
		}
	case upgrade:
		if err := s.Version.CheckRelease(r.Binary); err != nil {
			return refuse(err.Error(), "" /* instead */)
		}
		r.Scope = filter(r.Scope, func(id uint64) bool { return s.member(id).Version != r.Binary })
		if len(r.Scope) == 0 {
			return refuse("the nodes already run "+r.Binary, "see cairn upgrade status")
		}
		r.Former = map[uint64]string{}
		for _, id := range r.Scope {
			r.Former[id] = s.member(id).Version
		}
	}
	return nil
}

// Cancel starts the rollback of a rollout. The operation ends only when the rollback is complete. Like Pause and
// Resume, Cancel returns nil if there is nothing to change.
func Cancel(op *metapb.Operation, nowMicros int64) *metapb.Operation {
	if op.Rollout.Alarm != nil { // the rollout must not try again
		return operation.Changed(op, nowMicros, func(op *metapb.Operation) {
			op.State, op.Rollout.Alarm = running, nil
		})
	}
	if op.Rollout.Reverting {
		return Resume(op, nowMicros)
	}
	return operation.Changed(op, nowMicros, revert)
}

// Pause stops a rollout until Resume. A batch that has already received the change stays reserved, because it has not
// passed the health checks.
func Pause(op *metapb.Operation, nowMicros int64) *metapb.Operation {
	if op.State == paused {
		return nil
	}
	return operation.Changed(op, nowMicros, func(op *metapb.Operation) {
		op.State = paused
		if op.Rollout.Phase == reserved && !op.Rollout.Reverting {
			releaseBatch(op)
		}
	})
}

// Resume continues a paused rollout. A batch that had failed is judged again.
func Resume(op *metapb.Operation, nowMicros int64) *metapb.Operation {
	if op.State == running {
		return nil
	}
	return operation.Changed(op, nowMicros, func(op *metapb.Operation) {
		op.State = running
		if !op.Rollout.Reverting && op.Rollout.Failure != "" {
			op.Rollout.Failure = ""
			for _, b := range op.Rollout.Batch {
				if op.Rollout.Kind == config || op.Rollout.Phase == baking {
					b.Incarnation = 0 // ignore earlier restarts of the node, and do not restart it again
				}
			}
			op.Rollout.Phase = min(op.Rollout.Phase, applying)
		}
	})
}

// revert starts a rollback. A batch that has received the change keeps its reservation and is rolled back first, so
// that no other failure domain is disturbed at the same time.
func revert(op *metapb.Operation) {
	r := op.Rollout
	op.State, r.Reverting, r.Stage = running, true, "rollback"
	switch {
	case r.Phase == noBatch || r.Phase == reserved:
		releaseBatch(op)
	case r.Kind == upgrade && r.Phase == baking: // reserve again: replicas may be moving to the batch
		r.Phase, r.Passed = reserved, union(r.Passed, op.Nodes)
	default:
		r.Phase, r.Passed = applying, union(r.Passed, op.Nodes)
	}
}

func releaseBatch(op *metapb.Operation) {
	op.Nodes, op.Rollout.Batch, op.Rollout.Phase = nil, nil, noBatch
	op.Rollout.Baselines = slices.DeleteFunc(op.Rollout.Baselines, func(b *metapb.TrafficLevel) bool {
		return b.NodeId != allNodes
	})
}

// documentAfterRollout returns a document after a successful rollout.
func documentAfterRollout(d *metapb.Document, r *metapb.Rollout) *metapb.Document {
	d = proto.CloneOf(d)
	if d.TtlMillis == 0 { // never fall back to a version that had a time to live
		d.Previous = d.Stable
	}
	d.Stable, d.TtlMillis, d.Policy = r.To, r.TtlMillis, proto.CloneOf(r.Policy)
	d.Policy.Force, d.Policy.IgnoreWindow = false, false // --force and --now apply to one rollout only
	if d.Stable == d.Previous {                          // expiry would only restore the same version
		d.TtlMillis = 0
	}
	d.Features = union(d.Features, r.Features)
	return d
}

func refuse(reason, instead string) error {
	return &base.Refused{For: base.RefusedState, Reason: reason, Instead: instead}
}

func malformed(err error) error {
	if err == nil {
		return nil
	}
	return &base.Refused{For: base.RefusedMalformed, Reason: err.Error()}
}
