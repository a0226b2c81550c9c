package operations

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/sysrecords"
)

// moveDriver drives the operations that meta/operation decides: drains, decommissions, relocations and holds.
type moveDriver struct {
	cfg      *Config
	ledger   *ledger
	surveyor surveyor

	// Step keeps the following state between its passes over the operations. It is only in memory, because the next
	// leader of `sys` can rebuild it.
	replicas *operation.ReplicaCounts // result of the last index scan
	nextScan time.Time                // earliest time of the next one

	// By operation id:
	pace      map[uint64]*operation.Pace
	relocated map[uint64]*metapb.RangeDescriptor // last known descriptor of the range being relocated
	sizes     map[uint64]int64                   // size of that range when first found
}

// Start implements driver.
func (d *moveDriver) Start(ctx context.Context, req *request, r *records) (plan, error) {
	state := &operation.StartState{NowMicros: d.cfg.UnixMicros(), Operations: r.ops, Nodes: r.nodes, Range: req.target}
	c, err := operation.Start(req.op, r.lastOpID+1, state)
	if err != nil {
		return plan{}, err
	}
	if c.Op.OpId <= r.lastOpID {
		return plan{change: c, alreadyActive: true}, nil
	}
	if req.survey == nil {
		req.survey, err = d.surveyor.survey(ctx, r)
		if err != nil {
			return plan{}, err
		}
	}
	if err := req.survey.check(c.Op); err != nil {
		return plan{}, err
	}
	return plan{change: c, steps: req.survey.describeSteps(c.Op, c.Nodes)}, nil
}

// Cancel implements driver.
func (d *moveDriver) Cancel(op *metapb.Operation, r *records) (operation.Change, error) {
	return operation.Cancel(op, r.nodes, d.cfg.UnixMicros())
}

// Pause implements driver.
func (d *moveDriver) Pause(op *metapb.Operation, r *records) (operation.Change, error) {
	return operation.Pause(op, r.nodes, d.cfg.UnixMicros())
}

// Resume implements driver.
func (d *moveDriver) Resume(op *metapb.Operation, r *records) (operation.Change, error) {
	return operation.Resume(op, r.nodes, d.cfg.UnixMicros())
}

// Step implements driver. It steps all running operations, after each change of `sys` and periodically while an
// operation runs.
func (d *moveDriver) Step(ctx context.Context) (schedule, error) {
	if !leadsSys(d.cfg.Store) {
		// Keep each operation's Pace, which records how long it has waited. Otherwise frequent leader changes would
		// restart every wait, and a decommission or hold might never end.
		d.replicas, d.relocated, d.sizes = nil, nil, nil
		return idle, nil
	}
	readCtx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	r, err := d.ledger.readRecords(readCtx)
	if err != nil {
		return schedule{}, err
	}
	d.retain(r.ops)
	next, minPause := idle, time.Duration(0)
	for _, op := range r.ops {
		hasOtherDriver := op.Rollout != nil || op.Replacement != nil || op.Scheduled != nil
		if hasOtherDriver || op.State != metapb.OperationState_OPERATION_STATE_RUNNING {
			continue
		}
		if err := d.advance(ctx, op, r); err != nil && ctx.Err() == nil {
			d.cfg.Logger.Info("cannot update an operation; trying again", "id", op.OpId, "error", err)
		}
		next.after = min(next.after, d.nextStep(op))
		if op.Kind == metapb.OperationKind_OPERATION_KIND_DECOMMISSION ||
			op.Kind == metapb.OperationKind_OPERATION_KIND_RELOCATE {
			minPause = operationPoll // observing these asks many nodes, so a drain must not make that more frequent
		}
	}
	next.after = max(next.after, minPause)
	return next, nil
}

// retain drops the state of every operation that has ended or is missing from ops.
func (d *moveDriver) retain(ops []*metapb.Operation) {
	d.pace, d.relocated, d.sizes = onlyActive(d.pace, ops), onlyActive(d.relocated, ops), onlyActive(d.sizes, ops)
}

func onlyActive[V any](byID map[uint64]V, ops []*metapb.Operation) map[uint64]V {
	out := make(map[uint64]V)
	for _, op := range ops {
		if v, ok := byID[op.OpId]; ok && operation.Active(op) {
			out[op.OpId] = v
		}
	}
	return out
}

// nextStep returns the time until the next step of a running operation.
func (d *moveDriver) nextStep(op *metapb.Operation) time.Duration {
	if op.Kind == metapb.OperationKind_OPERATION_KIND_HOLD {
		return max(d.pace[op.OpId].HoldLeft(op, d.cfg.Store.Now()), operationPoll)
	}
	if op.Kind == metapb.OperationKind_OPERATION_KIND_DRAIN && op.Waiting == "" {
		return drainPoll
	}
	return operationPoll
}

// advance determines the progress of an operation and records it. It writes nothing if the record of the operation or
// of a node has changed meanwhile; that change triggers another pass.
func (d *moveDriver) advance(ctx context.Context, op *metapb.Operation, r *records) error {
	assert.Debug(op.State == metapb.OperationState_OPERATION_STATE_RUNNING, "an operation advances that is not running")
	pace := d.pace[op.OpId]
	if pace == nil {
		pace = &operation.Pace{}
		d.pace[op.OpId] = pace
	}
	state := &operation.ClusterState{Nodes: r.nodes}
	d.observe(ctx, op, state, pace)
	state.Now, state.NowMicros = d.cfg.Store.Now(), d.cfg.UnixMicros()
	c, err := operation.Next(op, state, pace)
	if err != nil || c.IsEmpty() {
		return err
	}
	for _, n := range c.Nodes {
		assert.Debug(slices.Contains(op.Nodes, n.NodeId), "an operation changes a node that it does not concern")
		assert.Debug(state.Replicas != nil && state.Replicas.Of(n.NodeId).Replicas == 0,
			"a node leaves the cluster although it may have replicas")
	}
	var t sysrecords.Txn
	if c.Op == nil { // the changes to the nodes require that the operation is still active
		t.IfModRevision(sysrecords.OperationKey(op.OpId), r.revision[string(sysrecords.OperationKey(op.OpId))])
	}
	r.addChange(&t, c)
	// The commit gets its own timeout, because observe may have taken long.
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	written, err := d.ledger.commit(ctx, r, &t)
	if written && c.Op != nil {
		d.ledger.countEnded(c.Op)
	}
	return err
}

// observe collects the facts that determine an operation's progress.
func (d *moveDriver) observe(
	ctx context.Context, op *metapb.Operation, state *operation.ClusterState, pace *operation.Pace,
) {
	scanCtx := ctx // a scan of a large index outlasts the timeout of a request
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	stalled := pace.Stalled(d.cfg.Store.Now())
	var examples []uint64
	switch op.Kind {
	case metapb.OperationKind_OPERATION_KIND_DRAIN:
		state.Leads = d.surveyor.leaderships(ctx, op.Nodes, stalled)
		for _, l := range state.Leads {
			examples = append(examples, l.Examples...)
		}
	case metapb.OperationKind_OPERATION_KIND_DECOMMISSION:
		if err := d.scanIndex(scanCtx); err != nil {
			state.UnknownReason = err.Error()
			return
		}
		state.Replicas, state.Bytes = d.replicas, make(map[uint64]uint64)
		state.Copied = d.copiedBytes(ctx, op, state.Nodes)
		health, _, _ := d.cfg.Cluster.Health()
		for _, h := range health {
			state.Bytes[h.NodeId] = h.GetLoad().GetBytes()
		}
		for _, id := range op.Nodes {
			examples = append(examples, state.Replicas.Of(id).Examples...)
		}
	case metapb.OperationKind_OPERATION_KIND_RELOCATE:
		if err := d.locate(ctx, op, state); err != nil {
			state.UnknownReason = err.Error()
			return
		}
		examples = []uint64{op.RangeId}
	}
	if stalled && len(examples) > 0 {
		state.StallReason = d.delayReason(ctx, slices.Min(examples))
	}
}

// scanIndex scans the index if a scan is due.
func (d *moveDriver) scanIndex(ctx context.Context) error {
	began := time.Now()
	if d.replicas != nil && began.Before(d.nextScan) {
		return nil
	}
	t := &operation.ReplicaCounts{At: d.cfg.Store.Now()}
	err := d.surveyor.eachRange(ctx, func(rd *metapb.RangeDescriptor) bool { t.Add(rd); return true })
	d.nextScan = time.Now().Add(scanPause(time.Since(began), t.Ranges))
	if err == nil {
		d.replicas = t
	}
	return err
}

// locate finds the current replicas of a range being relocated, and whether the wanted node leads it.
func (d *moveDriver) locate(ctx context.Context, op *metapb.Operation, state *operation.ClusterState) error {
	last := d.relocated[op.OpId]
	if last == nil {
		found, err := d.surveyor.findRange(ctx, base.RangeID(op.RangeId))
		if err != nil || found == nil {
			return err
		}
		last = found
		d.sizes[op.OpId] = d.rangeSize(ctx, found)
	}
	assert.Debug(last.RangeId == op.RangeId, "a relocation follows another range")
	current, err := d.cfg.Cluster.Descriptor(ctx, base.KeyspaceID(last.KeyspaceId), last.Start)
	switch {
	case err != nil:
		return fmt.Errorf("%s: cannot read the descriptor: %w", base.RangeID(op.RangeId), err)
	case current.RangeId != op.RangeId:
		return nil // another range begins there: the range is gone
	}
	state.Range, d.relocated[op.OpId] = current, current
	if current.Shard != nil {
		state.Copied = d.copiedBytes(ctx, op, state.Nodes)
	}
	state.Bytes = map[uint64]uint64{op.RangeId: uint64(d.sizes[op.OpId])}
	if op.Leader == 0 {
		return nil
	}
	if st, err := d.cfg.Cluster.NodeStatus(ctx, base.NodeID(op.Leader), true /* ranges */); err == nil {
		for _, r := range st.Replicas {
			if r.Leader && r.Descriptor_.GetRangeId() == op.RangeId {
				state.Leader = op.Leader
			}
		}
	}
	return nil
}

// rangeSize requests the size of a range from its nodes. It returns 0 if none of them reports it.
func (d *moveDriver) rangeSize(ctx context.Context, rd *metapb.RangeDescriptor) int64 {
	index, ok := route.IndexKeyspace(base.KeyspaceID(rd.KeyspaceId))
	if !ok {
		index = base.KeyspaceRoot
	}
	nodes := make([]uint64, len(rd.Replicas))
	for i, r := range rd.Replicas {
		nodes[i] = r.NodeId
	}
	return d.surveyor.sizes(ctx, nodes, index)[rd.RangeId].bytes
}

// delayReason returns the scheduler's reason for not moving a range.
func (d *moveDriver) delayReason(ctx context.Context, id uint64) string {
	var e *metapb.Explanation
	indexed, err := d.surveyor.requireIndexed(ctx, base.RangeID(id))
	if err == nil {
		e, _, err = d.cfg.Cluster.Explain(ctx, indexed, 0 /* from */)
	}
	if err != nil {
		return "cannot get the reason from the scheduler: " + err.Error()
	}
	if e.UnderWay != "" {
		return e.UnderWay
	}
	if e.Decision != "" {
		return "next change: " + e.Decision
	}
	return cmp.Or(e.Obstacle, e.Reason)
}
