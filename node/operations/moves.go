package operations

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/sysrecords"
)

// driver is the state that Manager.run keeps between its passes over the operations. It is only in memory, because the
// next leader of `sys` can rebuild it. Rollouts have a rollout.Driver instead.
type driver struct {
	replicas *operation.ReplicaCounts // result of the last index scan
	nextScan time.Time                // earliest time of the next one

	// By operation id:
	pace      map[uint64]*operation.Pace
	relocated map[uint64]*metapb.RangeDescriptor // last known descriptor of the range being relocated
	sizes     map[uint64]int64                   // size of that range when first found
}

// retain drops the state of every operation that has ended or is missing from ops.
func (d *driver) retain(ops []*metapb.Operation) {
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

// run drives the operations on the node that leads `sys`, after each change of `sys` and periodically while an
// operation is active.
func (m *Manager) run() {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-m.ctx.Done():
			return
		case <-m.wake:
		case <-timer.C:
		}
		timer.Stop()
		if !m.leadsSys() {
			// Keep each operation's Pace, which records how long it has waited. Otherwise frequent leader changes would
			// restart every wait, and a decommission or hold might never end.
			m.driver = driver{pace: m.driver.pace}
			m.counts.running.Store(0)
			m.counts.paused.Store(0)
			continue // a role change wakes the loop
		}
		if wait, ok := m.stepAll(); ok {
			timer.Reset(wait)
		}
	}
}

// stepAll steps all active operations. It returns the time until the next pass, or false if no pass is needed until
// `sys` changes.
func (m *Manager) stepAll() (time.Duration, bool) {
	ctx, cancel := context.WithTimeout(m.ctx, base.RequestTimeout)
	defer cancel()
	r, err := m.readRecords(ctx)
	if err != nil {
		m.cfg.Logger.Debug("cannot read the operations; trying again", "error", err)
		return operationPoll, true
	}
	m.driver.retain(r.ops)
	m.countActive(r.ops)
	wait, needsTimer := time.Duration(0), false
	for _, op := range r.ops {
		if op.Rollout != nil || op.State != metapb.OperationState_OPERATION_STATE_RUNNING {
			continue
		}
		if op.Replacement != nil {
			m.startReplacement(op.OpId)
		} else if err := m.step(op, r); err != nil && m.ctx.Err() == nil {
			m.cfg.Logger.Info("cannot update an operation; trying again", "id", op.OpId, "error", err)
		}
		if next := m.nextStep(op); !needsTimer || next < wait {
			wait, needsTimer = next, true
		}
	}
	return wait, needsTimer
}

// nextStep returns the time until the next step of a running operation.
func (m *Manager) nextStep(op *metapb.Operation) time.Duration {
	if op.Kind == metapb.OperationKind_OPERATION_KIND_HOLD {
		return max(m.driver.pace[op.OpId].HoldLeft(op, m.cfg.Store.Now()), operationPoll)
	}
	return operationPoll
}

// step determines the progress of an operation and records it. It writes nothing if the record of the operation or of a
// node has changed meanwhile; that change triggers another pass.
func (m *Manager) step(op *metapb.Operation, r *records) error {
	pace := m.driver.pace[op.OpId]
	if pace == nil {
		pace = &operation.Pace{}
		m.driver.pace[op.OpId] = pace
	}
	state := &operation.ClusterState{Nodes: r.nodes}
	m.observe(op, state, pace)
	state.Now, state.NowMicros = m.cfg.Store.Now(), m.cfg.UnixMicros()
	c, err := operation.Next(op, state, pace)
	if err != nil || c.IsEmpty() {
		return err
	}
	var t sysrecords.Txn
	if c.Op == nil { // the changes to the nodes require that the operation is still active
		t.IfModRevision(sysrecords.OperationKey(op.OpId), r.revision[string(sysrecords.OperationKey(op.OpId))])
	}
	r.addChange(&t, c)
	// The commit gets its own timeout, because observe may have taken long.
	ctx, cancel := context.WithTimeout(m.ctx, base.RequestTimeout)
	defer cancel()
	written, err := t.Commit(ctx, m.cfg.Cluster)
	if written && c.Op != nil {
		m.countEnded(c.Op)
		m.trace(ctx, r, c.Op)
	}
	return err
}

// observe collects the facts that determine an operation's progress.
func (m *Manager) observe(op *metapb.Operation, state *operation.ClusterState, pace *operation.Pace) {
	ctx, cancel := context.WithTimeout(m.ctx, base.RequestTimeout)
	defer cancel()
	stalled := pace.Stalled(m.cfg.Store.Now())
	var examples []uint64
	switch op.Kind {
	case metapb.OperationKind_OPERATION_KIND_DRAIN:
		state.Leads = m.leaderships(ctx, op.Nodes, stalled)
		for _, l := range state.Leads {
			examples = append(examples, l.Examples...)
		}
	case metapb.OperationKind_OPERATION_KIND_DECOMMISSION:
		if err := m.scanIndex(); err != nil {
			state.UnknownReason = err.Error()
			return
		}
		state.Replicas, state.Bytes = m.driver.replicas, make(map[uint64]uint64)
		state.Copied = m.copiedBytes(ctx, op, state.Nodes)
		health, _, _ := m.cfg.Cluster.Health()
		for _, h := range health {
			state.Bytes[h.NodeId] = h.GetLoad().GetBytes()
		}
		for _, id := range op.Nodes {
			examples = append(examples, state.Replicas.Of(id).Examples...)
		}
	case metapb.OperationKind_OPERATION_KIND_RELOCATE:
		if err := m.locate(ctx, op, state); err != nil {
			state.UnknownReason = err.Error()
			return
		}
		examples = []uint64{op.RangeId}
	}
	if stalled && len(examples) > 0 {
		state.StallReason = m.delayReason(ctx, slices.Min(examples))
	}
}

// scanIndex scans the index if a scan is due.
func (m *Manager) scanIndex() error {
	began := time.Now()
	if m.driver.replicas != nil && began.Before(m.driver.nextScan) {
		return nil
	}
	t := &operation.ReplicaCounts{At: m.cfg.Store.Now()}
	err := m.eachRange(m.ctx, func(d *metapb.RangeDescriptor) bool { t.Add(d); return true })
	m.driver.nextScan = time.Now().Add(scanPause(time.Since(began), t.Ranges))
	if err == nil {
		m.driver.replicas = t
	}
	return err
}

// locate finds the current replicas of a range being relocated, and whether the wanted node leads it.
func (m *Manager) locate(ctx context.Context, op *metapb.Operation, state *operation.ClusterState) error {
	last := m.driver.relocated[op.OpId]
	if last == nil {
		found, err := m.FindRange(ctx, base.RangeID(op.RangeId))
		if err != nil || found == nil {
			return err
		}
		last = found
		m.driver.sizes[op.OpId] = m.rangeSize(ctx, found)
	}
	current, err := m.cfg.Cluster.Descriptor(ctx, base.KeyspaceID(last.KeyspaceId), last.Start)
	switch {
	case err != nil:
		return fmt.Errorf("%s: cannot read the descriptor: %w", base.RangeID(op.RangeId), err)
	case current.RangeId != op.RangeId:
		return nil // another range begins there: the range is gone
	}
	state.Range, m.driver.relocated[op.OpId] = current, current
	if current.Shard != nil {
		state.Copied = m.copiedBytes(ctx, op, state.Nodes)
	}
	state.Bytes = map[uint64]uint64{op.RangeId: uint64(m.driver.sizes[op.OpId])}
	if op.Leader == 0 {
		return nil
	}
	if st, err := m.cfg.Cluster.NodeStatus(ctx, base.NodeID(op.Leader), true /* ranges */); err == nil {
		for _, r := range st.Replicas {
			if r.Leader && r.Descriptor_.GetRangeId() == op.RangeId {
				state.Leader = op.Leader
			}
		}
	}
	return nil
}

// rangeSize requests the size of a range from its nodes. It returns 0 if none of them reports it.
func (m *Manager) rangeSize(ctx context.Context, d *metapb.RangeDescriptor) int64 {
	index, ok := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId))
	if !ok {
		index = base.KeyspaceRoot
	}
	nodes := make([]uint64, len(d.Replicas))
	for i, r := range d.Replicas {
		nodes[i] = r.NodeId
	}
	return m.sizes(ctx, nodes, index)[d.RangeId]
}

// delayReason returns the scheduler's reason for not moving a range.
func (m *Manager) delayReason(ctx context.Context, id uint64) string {
	e, _, err := m.Explain(ctx, base.RangeID(id), 0 /* from */)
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
