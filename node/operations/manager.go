package operations

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/shards/replacement"
	"github.com/cairndb/cairn/node/sysrecords"
)

// List returns the active operations, sorted by id. If includeEnded is set, it returns the ended operations too.
func (m *Manager) List(ctx context.Context, includeEnded bool) ([]*metapb.Operation, error) {
	ops, err := sysrecords.Operations(ctx, m.cfg.Cluster)
	for _, op := range ops {
		m.withProgress(operation.WithoutDeclaration(op))
	}
	return slices.DeleteFunc(ops, func(op *metapb.Operation) bool {
		return !includeEnded && !operation.Active(op)
	}), err
}

// Operation returns the operation with this id.
func (m *Manager) Operation(ctx context.Context, id uint64) (*metapb.Operation, error) {
	op, err := m.ledger.readOperation(ctx, id)
	if err != nil {
		return nil, err
	}
	return m.withProgress(operation.WithoutDeclaration(op)), nil
}

// Begin starts an operation. If an identical operation is already active, Begin returns that operation instead. It
// rejects an operation that could not complete. With dryRun it changes nothing. The result steps describes what will be
// done.
func (m *Manager) Begin(
	ctx context.Context, wanted *metapb.Operation, dryRun bool,
) (op *metapb.Operation, steps []string, err error) {
	if wanted == nil {
		return nil, nil, &base.Refused{For: base.RefusedMalformed, Reason: "missing operation"}
	}
	req := &request{op: proto.CloneOf(wanted), dryRun: dryRun}
	if wanted.Scheduled != nil {
		return m.schedule(ctx, req)
	}
	if wanted.Rollout != nil {
		req.op.Rollout.Reason = "" // reserved for rollouts that Cairn starts itself
		return m.ledger.begin(ctx, m.rollouts, req)
	}
	if wanted.Kind == metapb.OperationKind_OPERATION_KIND_RELOCATE {
		req.target, err = m.surveyor.findRange(ctx, base.RangeID(wanted.RangeId))
		if err != nil {
			return nil, nil, err
		}
	}
	return m.ledger.begin(ctx, m.moves, req)
}

// schedule is Begin for an operation that waits for a time.
func (m *Manager) schedule(ctx context.Context, req *request) (op *metapb.Operation, steps []string, err error) {
	if t := req.op.Scheduled.GetTransfer(); t != nil {
		d, err := m.CheckTransfer(ctx, base.RangeID(t.RangeId), base.NodeID(t.ToNode))
		if err != nil {
			return nil, nil, err
		}
		if d.Shard == nil {
			return nil, nil, refuse("only the transfer of a shard can be scheduled", "transfer the range now")
		}
		t.Shard = desc.ShardName(d)
	}
	op, steps, err = m.ledger.begin(ctx, m.scheduled, req)
	return operation.WithoutDeclaration(op), steps, err
}

// BeginReplacement is Begin for a restore or an upgrade. It first lets the copies check the request, until ctx ends.
func (m *Manager) BeginReplacement(
	ctx context.Context, req *clusterpb.ReplaceShardDataRequest,
) (op *metapb.Operation, steps []string, err error) {
	d := &replacementDriver{cfg: &m.cfg, ledger: m.ledger}
	target, err := d.shardByName(ctx, req.Group, req.Shard)
	if err != nil {
		return nil, nil, err
	}
	if op, err = replacement.Start(target, req.Kind, req.Options, m.cfg.UnixMicros()); err != nil {
		return nil, nil, err
	}
	return m.ledger.begin(ctx, d, &request{op: op, dryRun: req.DryRun, target: target})
}

// Change cancels, pauses or resumes an operation. It has no effect if the operation is already in that state.
func (m *Manager) Change(
	ctx context.Context, id uint64, change clusterpb.OperationChange, dryRun bool,
) (op *metapb.Operation, err error) {
	f := map[clusterpb.OperationChange]func(driver, *metapb.Operation, *records) (operation.Change, error){
		clusterpb.OperationChange_OPERATION_CHANGE_CANCEL: driver.Cancel,
		clusterpb.OperationChange_OPERATION_CHANGE_PAUSE:  driver.Pause,
		clusterpb.OperationChange_OPERATION_CHANGE_RESUME: driver.Resume,
	}[change]
	if f == nil {
		return nil, &base.Refused{
			For:     base.RefusedMalformed,
			Reason:  "unknown change of an operation",
			Instead: "cancel, pause or resume it",
		}
	}
	changed := false
	err = m.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		if op, err = r.operation(id); err != nil {
			return false, err
		}
		c, err := f(m.driverOf(op), op, r)
		if err != nil || c.IsEmpty() {
			return false, err
		}
		op, changed = c.Op, !dryRun
		r.addChange(t, c)
		return changed, nil
	})
	if err == nil && changed && op.Replacement.GetStep() != replacement.Discard { // its driver records the end
		m.ledger.recordEvent(op, operation.State(op.State))
	}
	return operation.WithoutDeclaration(op), err
}

// CheckLost returns a *base.Refused if a node that is said to be lost has the only copy of a shard that is in sync.
func (m *Manager) CheckLost(ctx context.Context, node base.NodeID) error {
	return m.ledger.transact(ctx, func(r *records, _ *sysrecords.Txn) (bool, error) {
		state, err := m.surveyor.sample(ctx, r)
		if err != nil {
			return false, err
		}
		return false, state.checkNotLastInSync(node)
	})
}

// ChangeNode changes a node's record on behalf of an operator. If the change undoes a drain or decommission, the node
// is removed from that operation, which is cancelled if it has no other node.
func (m *Manager) ChangeNode(
	ctx context.Context, req *clusterpb.ChangeNodeRequest,
) (rec *metapb.NodeRecord, err error) {
	var state *cluster
	err = m.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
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
				if state, err = m.surveyor.survey(ctx, r); err != nil {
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
