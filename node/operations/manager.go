package operations

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/shards/replacement"
	"github.com/cairndb/cairn/node/sysrecords"
)

// List returns the active operations, sorted by id. If includeEnded is set, it returns the ended operations too.
func (m *Manager) List(ctx context.Context, includeEnded bool) ([]*metapb.Operation, error) {
	ops, err := sysrecords.Operations(ctx, m.cfg.Cluster)
	for _, op := range ops {
		m.withProgress(op)
	}
	return slices.DeleteFunc(ops, func(op *metapb.Operation) bool {
		return !includeEnded && !operation.Active(op)
	}), err
}

// Operation returns the operation with this id.
func (m *Manager) Operation(ctx context.Context, id uint64) (*metapb.Operation, error) {
	kv, err := sysrecords.Get(ctx, m.cfg.Cluster, sysrecords.OperationKey(id))
	if err != nil {
		return nil, err
	}
	if kv.ModRevision == 0 {
		return nil, noOperation(id)
	}
	op := &metapb.Operation{}
	err = sysrecords.Decode(kv, op)
	return m.withProgress(op), err
}

// Begin starts an operation. If an identical operation is already active, Begin returns that operation instead. It
// rejects an operation that could not complete. With dryRun it changes nothing. The result steps describes what will be
// done.
func (m *Manager) Begin(
	ctx context.Context, request *metapb.Operation, dryRun bool,
) (op *metapb.Operation, steps []string, err error) {
	if request == nil {
		return nil, nil, &base.Refused{For: base.RefusedMalformed, Reason: "missing operation"}
	}
	if request.Rollout != nil {
		r := proto.CloneOf(request.Rollout)
		r.Reason = "" // reserved for rollouts that Cairn starts itself
		return m.beginRollout(ctx, r, dryRun)
	}
	var state *cluster // surveyed only once, even if the transaction is retried
	var found *metapb.RangeDescriptor
	isNew := false // no identical operation is active
	if request.Kind == metapb.OperationKind_OPERATION_KIND_RELOCATE {
		if found, err = m.FindRange(ctx, base.RangeID(request.RangeId)); err != nil {
			return nil, nil, err
		}
	}
	err = m.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		k := &operation.StartState{NowMicros: m.cfg.UnixMicros(), Operations: r.ops, Nodes: r.nodes, Range: found}
		c, err := operation.Start(request, r.lastOpID+1, k)
		if err != nil {
			return false, err
		}
		op = c.Op
		isNew = op.OpId == r.lastOpID+1
		if !isNew {
			steps = []string{fmt.Sprintf("already in progress as operation %d", op.OpId)}
			return false, nil
		}
		if state == nil {
			if state, err = m.survey(ctx, r); err != nil {
				return false, err
			}
		}
		if err := state.check(op); err != nil {
			return false, err
		}
		steps = state.describeSteps(op, c.Nodes)
		r.addNewOperation(t, c)
		return !dryRun, nil
	})
	if err != nil {
		return nil, nil, err
	}
	if dryRun && isNew {
		op.OpId = 0 // no operation was created
	} else if isNew {
		m.recordEvent(op, "started")
	}
	m.cfg.Logger.Info("operation", "id", op.OpId, "what", operation.Describe(op), "dry_run", dryRun)
	return op, steps, nil
}

// Change cancels, pauses or resumes an operation. It has no effect if the operation is already in that state.
func (m *Manager) Change(
	ctx context.Context, id uint64, change clusterpb.OperationChange, dryRun bool,
) (op *metapb.Operation, err error) {
	f := map[clusterpb.OperationChange]func(*metapb.Operation, []*metapb.NodeRecord, int64) (operation.Change, error){
		clusterpb.OperationChange_OPERATION_CHANGE_CANCEL: operation.Cancel,
		clusterpb.OperationChange_OPERATION_CHANGE_PAUSE:  operation.Pause,
		clusterpb.OperationChange_OPERATION_CHANGE_RESUME: operation.Resume,
	}[change]
	if f == nil {
		return nil, &base.Refused{
			For:     base.RefusedMalformed,
			Reason:  "unknown change of an operation",
			Instead: "cancel, pause or resume it",
		}
	}
	changed := false
	err = m.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		if op, err = r.operation(id); err != nil {
			return false, err
		}
		var c operation.Change
		switch replaces := op.Replacement != nil && operation.Active(op); {
		case op.Rollout != nil:
			c, err = changeRollout(op, change, m.cfg.UnixMicros())
		case replaces && change == clusterpb.OperationChange_OPERATION_CHANGE_CANCEL:
			c, err = replacement.Cancel(op, m.cfg.UnixMicros())
		case replaces && change == clusterpb.OperationChange_OPERATION_CHANGE_PAUSE:
			c, err = replacement.Pause(op, m.cfg.UnixMicros())
		default:
			c, err = f(op, r.nodes, m.cfg.UnixMicros())
		}
		if err != nil || c.IsEmpty() {
			return false, err
		}
		op, changed = c.Op, !dryRun
		r.addChange(t, c)
		return changed, nil
	})
	if err == nil && changed && op.Replacement.GetStep() != replacement.Discard { // its driver records the end
		m.recordEvent(op, operation.State(op.State))
	}
	return op, err
}

// ChangeNode changes a node's record on behalf of an operator. If the change undoes a drain or decommission, the node
// is removed from that operation, which is cancelled if it has no other node.
func (m *Manager) ChangeNode(
	ctx context.Context, req *clusterpb.ChangeNodeRequest,
) (rec *metapb.NodeRecord, err error) {
	var state *cluster
	err = m.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		old, err := r.node(req.NodeId)
		if err != nil {
			return false, err
		}
		now := m.cfg.UnixMicros()
		if req.Force && req.Change == clusterpb.NodeChange_NODE_CHANGE_REMOVE {
			rec, err = operation.ForceRemove(old, now)
		} else {
			rec, err = operation.ChangeNode(old, req.Change, now)
		}
		if err != nil {
			return false, err
		}
		if req.Change == clusterpb.NodeChange_NODE_CHANGE_REMOVE && rec != old {
			if state == nil {
				if state, err = m.survey(ctx, r); err != nil {
					return false, err
				}
			}
			if err := state.checkRemove(old, req.Force); err != nil {
				return false, err
			}
		}
		var c operation.Change
		if rec != old {
			c.Nodes = []*metapb.NodeRecord{rec}
		}
		r.addChange(t, c)
		ended := false
		for _, op := range r.ops {
			if operation.LostMark(op, rec) {
				r.addChange(t, operation.Change{Op: operation.WithoutNode(op, req.NodeId, now)})
				ended = true
			}
		}
		return (rec != old || ended) && !req.DryRun, nil
	})
	if err == nil {
		if !req.DryRun {
			what := strings.ToLower(strings.TrimPrefix(req.Change.String(), "NODE_CHANGE_"))
			m.cfg.Events.Record(&clusterpb.Event{
				Kind:       clusterpb.Kind_KIND_OPERATION,
				PeerNodeId: req.NodeId,
				Message:    what + " " + base.NodeID(req.NodeId).String(),
			})
		}
		m.cfg.Logger.Info("node changed by an operator",
			"node", base.NodeID(req.NodeId), "change", req.Change, "dry_run", req.DryRun)
	}
	return rec, err
}
