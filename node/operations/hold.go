package operations

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/node/sysrecords"
)

// SafeToStop reports whether nodes can be stopped together, in addition to those that are down or reserved.
//
// If hold is positive, the answer stays valid for at least that long. The call then takes Config.Settle: it reserves
// the nodes, waits until all schedulers have withdrawn their moves to them, and checks again. Without the wait, a move
// that was decided earlier could put a second voter of a range on the nodes after the answer.
func (m *Manager) SafeToStop(
	ctx context.Context, nodes []uint64, hold time.Duration,
) (*clusterpb.SafeToStopResponse, error) {
	if hold > maxHold {
		return nil, &base.Refused{
			For:     base.RefusedMalformed,
			Reason:  fmt.Sprintf("hold of %s is too long", hold),
			Instead: fmt.Sprintf("hold for at most %s and repeat that, or decommission the nodes", maxHold),
		}
	}
	first, err := m.checkStopOnce(ctx, nodes, hold)
	if err != nil || first.HoldOpId == 0 {
		return first, err
	}
	assert.Debug(first.Safe, "nodes are reserved that are not safe to stop")
	select {
	case <-time.After(m.cfg.Settle):
	case <-ctx.Done():
	}
	resp, err := m.checkStopOnce(ctx, nodes, 0 /* hold */)
	if err == nil && resp.Safe {
		resp.HoldOpId = first.HoldOpId
		return resp, nil
	}
	// Release the hold even if the caller's context has ended.
	releaseCtx, cancel := context.WithTimeout(m.ctx, base.RequestTimeout)
	defer cancel()
	const cancelHold = clusterpb.OperationChange_OPERATION_CHANGE_CANCEL
	if _, err := m.Change(releaseCtx, first.HoldOpId, cancelHold, false /* dryRun */); err != nil {
		m.cfg.Logger.Warn("cannot release a hold that was not granted", "id", first.HoldOpId, "error", err)
	}
	return resp, err
}

// checkStopOnce checks once whether the nodes are safe to stop. If they are and hold is positive, it also reserves
// them.
func (m *Manager) checkStopOnce(
	ctx context.Context, nodes []uint64, hold time.Duration,
) (resp *clusterpb.SafeToStopResponse, err error) {
	var state *cluster
	err = m.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		now := m.cfg.UnixMicros()
		request := &metapb.Operation{
			Kind:            metapb.OperationKind_OPERATION_KIND_HOLD,
			Nodes:           nodes,
			UntilUnixMicros: now + (hold + m.cfg.Settle).Microseconds(),
		}
		c, err := operation.Start(request, r.lastOpID+1, &operation.StartState{
			NowMicros:  now,
			Operations: r.ops,
			Nodes:      r.nodes,
		})
		if err != nil {
			return false, err
		}
		if state == nil {
			if state, err = m.surveyor.survey(ctx, r); err != nil {
				return false, err
			}
		}
		resp = state.safeToStop(operation.NodesOnHold(append(slices.Clip(r.ops), c.Op)), c.Op.Nodes)
		if why := r.rolloutState().Conflict(c.Op.Nodes, metapb.OperationKind_OPERATION_KIND_ROLLOUT); why != "" {
			resp.Safe, resp.Findings = false, append(resp.Findings, &clusterpb.StopFinding{
				What: why,
				Next: "wait for the rollout, or pause it between two batches (cairn op pause)",
			})
		}
		if !resp.Safe || hold <= 0 {
			return false, nil
		}
		resp.HoldOpId = c.Op.OpId
		r.requireUnchanged(t)
		r.addNewOperation(t, c)
		return true, nil
	})
	return resp, err
}

// safeToStop checks whether nodes can stop together. nodes consists of the requested nodes and those already on hold.
func (c *cluster) safeToStop(nodes, requested []uint64) *clusterpb.SafeToStopResponse {
	assert.Debug(len(requested) > 0 && len(nodes) >= len(requested), "the check of a stop leaves out requested nodes")
	findings := allocator.SafeToStop(c.snapshot(), nodeIDs(nodes))
	resp := &clusterpb.SafeToStopResponse{Safe: len(findings) == 0, Ranges: uint64(len(c.ranges))}
	keyspace := make(map[uint64]string, len(c.ranges))
	for i := range c.ranges {
		keyspace[c.ranges[i].RangeId] = c.keyspaceName(base.KeyspaceID(c.ranges[i].KeyspaceId))
	}
	for _, f := range findings {
		what := f.Describe(c.keyspaceName)
		if f.Count > 1 {
			what += fmt.Sprintf(" (and %s)", plural(f.Count-1, "other range", "other ranges"))
		}
		resp.Findings = append(resp.Findings, &clusterpb.StopFinding{
			RangeId:  uint64(f.Range),
			Keyspace: keyspace[uint64(f.Range)],
			What:     what,
			Next:     f.Next,
		})
	}
	held := slices.DeleteFunc(slices.Clone(nodes), func(id uint64) bool { return slices.Contains(requested, id) })
	if len(held) > 0 {
		for _, f := range resp.Findings {
			f.What += fmt.Sprintf("; also counts %s as stopped because of a hold (cairn op ls)",
				operation.FormatNodes(held))
		}
	}
	return resp
}
