package operations

import (
	"context"
	"math"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

// This file is the engine that runs all operations. Each driver has its own goroutine, so that a slow scan of the index
// for a decommission delays neither a rollback nor a restore.

// driver connects one family of operations to the core that decides about them.
//
// Only one goroutine calls Step. The other methods serve requests on any node, concurrently with Step, and write
// nothing: the caller commits their results, and calls them again if the records have changed meanwhile.
type driver interface {
	// Start checks a request, and plans its operation, which gets the id after r.lastOpID.
	Start(ctx context.Context, req *request, r *records) (plan, error)
	// Step advances the driver's operations if this node leads `sys`, and returns when to call it again. ctx has no
	// deadline, and ends when the node stops.
	Step(ctx context.Context) (schedule, error)
	// Cancel, Pause and Resume return the change that an operator has asked for. It is empty if the operation is
	// already in that state.
	Cancel(op *metapb.Operation, r *records) (operation.Change, error)
	Pause(op *metapb.Operation, r *records) (operation.Change, error)
	Resume(op *metapb.Operation, r *records) (operation.Change, error)
}

// request asks for a new operation. Start keeps the results of its expensive checks in the request, so that they run
// only once, even if the transaction is retried.
type request struct {
	op     *metapb.Operation
	dryRun bool
	target *metapb.RangeDescriptor // the range to relocate, or that of the shard whose data is replaced
	survey *cluster                // nil until Start has needed it
}

// plan is a driver's answer to a request.
type plan struct {
	change operation.Change // the new operation, and the marks on its nodes
	steps  []string         // what the operation will do, for the operator

	alreadyActive     bool // change.Op is an identical operation that is stored and active
	needsAllUnchanged bool // the plan also depends on records that it does not write; see records.requireUnchanged
}

// schedule determines when a loop takes its next step.
type schedule struct {
	after    time.Duration // at the latest, or noTimer
	onChange bool          // as soon as `sys` or this node's role in it changes
}

const noTimer time.Duration = math.MaxInt64

var (
	idle     = schedule{after: noTimer, onChange: true}
	polling  = schedule{after: operationPoll, onChange: true}
	finished = schedule{after: noTimer}
)

// loop calls step whenever it is due, until step has finished or the manager stops. name appears in the log.
func (m *Manager) loop(name string, step func(context.Context) (schedule, error)) {
	for m.ctx.Err() == nil {
		changed := m.nextChange() // before the step, so as not to miss a change
		next, err := step(m.ctx)
		if err != nil {
			m.cfg.Logger.Debug("cannot step the operations; trying again", "loop", name, "error", err)
			next = polling
		}
		if next == finished {
			return
		}
		assert.Debug(next.after >= 0, "the next step of an operation is due in the past")
		if !next.onChange {
			changed = nil
		}
		var timer <-chan time.Time
		if next.after != noTimer {
			timer = time.After(next.after)
		}
		select {
		case <-changed:
		case <-timer:
		case <-m.ctx.Done():
		}
	}
}

// dispatch counts the active operations, and makes sure that each running restore or upgrade of a shard has a loop.
func (m *Manager) dispatch(ctx context.Context) (schedule, error) {
	if !leadsSys(m.cfg.Store) {
		m.ledger.countActive(nil)
		return idle, nil
	}
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	ops, err := sysrecords.Operations(ctx, m.cfg.Cluster)
	if err != nil {
		return schedule{}, err
	}
	m.ledger.countActive(ops)
	next := idle
	for _, op := range ops {
		if op.Replacement == nil || op.State != metapb.OperationState_OPERATION_STATE_RUNNING {
			continue
		}
		next = polling // the loop ends after an error, and must then be started again
		if _, runs := m.replacements.LoadOrStore(op.OpId, true); !runs {
			m.wg.Go(func() {
				defer m.replacements.Delete(op.OpId)
				m.loop("replacement", m.driverOf(op).Step)
			})
		}
	}
	return next, nil
}

// driverOf returns a driver for a stored operation.
func (m *Manager) driverOf(op *metapb.Operation) driver {
	switch {
	case op.Scheduled != nil:
		return m.scheduled
	case op.Rollout != nil:
		return m.rollouts
	case op.Replacement != nil:
		return &replacementDriver{cfg: &m.cfg, ledger: m.ledger, id: op.OpId}
	}
	return m.moves
}

// leadsSys reports whether this node leads `sys`.
func leadsSys(s Store) bool {
	st, ok := s.State(base.RangeSys)
	return ok && st.Role == raftgroup.Leader
}
