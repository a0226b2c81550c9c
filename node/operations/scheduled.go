package operations

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/node/sysrecords"
)

// scheduleDriver drives the operations that wait for a time. meta/operation/scheduled.go decides about them.
type scheduleDriver struct {
	cfg      *Config
	ledger   *ledger
	rollouts *rolloutDriver
	wg       *sync.WaitGroup // has the goroutines of the tasks

	tasks map[uint64]task // the tasks that this node has started, by operation id; only Step uses it
}

// task is one attempt of a scheduled operation.
type task struct {
	ctx    context.Context // ends with the attempt
	cancel context.CancelFunc
}

// Start implements driver. It checks a rollout as if that started now, so that a mistake does not show only at night.
func (d *scheduleDriver) Start(ctx context.Context, req *request, r *records) (plan, error) {
	op, err := operation.Schedule(req.op.Scheduled, r.lastOpID+1, r.ops, d.cfg.UnixMicros())
	if err != nil {
		return plan{}, err
	}
	var trial plan
	if op.Scheduled.GetRollout() != nil {
		trial, err = d.planRollout(ctx, op, r, req.dryRun)
	}
	return plan{change: operation.Change{Op: op}, steps: trial.steps}, err
}

// Cancel implements driver. Step then interrupts a task that runs.
func (d *scheduleDriver) Cancel(op *metapb.Operation, r *records) (operation.Change, error) {
	c, err := operation.Cancel(op, r.nodes, d.cfg.UnixMicros())
	operation.WithoutDeclaration(c.Op)
	return c, err
}

// Pause implements driver.
func (d *scheduleDriver) Pause(op *metapb.Operation, _ *records) (operation.Change, error) {
	if !operation.Active(op) {
		return operation.Change{}, operation.EndedError(op)
	}
	return operation.Change{}, refuse("a scheduled operation cannot be paused",
		fmt.Sprintf("cancel it with cairn op cancel %d, and schedule it again", op.OpId))
}

// Resume implements driver.
func (d *scheduleDriver) Resume(op *metapb.Operation, r *records) (operation.Change, error) {
	return operation.Resume(op, r.nodes, d.cfg.UnixMicros())
}

// Step implements driver. It starts the tasks that are due. It interrupts a task if its operation was cancelled, or if
// this node no longer leads `sys`.
func (d *scheduleDriver) Step(ctx context.Context) (schedule, error) {
	if !leadsSys(d.cfg.Store) {
		d.retain(nil)
		return idle, nil
	}
	readCtx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	ops, err := sysrecords.Operations(readCtx, d.cfg.Cluster)
	if err != nil {
		return schedule{}, err
	}
	d.retain(ops)
	next := idle
	for _, op := range ops {
		if op.Scheduled == nil || !operation.Active(op) {
			continue
		}
		next.after = min(next.after, scheduledPoll) // timers ignore changes of the wall clock
		now := d.cfg.UnixMicros()
		if operation.TurnOf(op, now) == operation.Wait {
			next.after = min(next.after, time.Duration(op.Scheduled.AtUnixMicros-now)*time.Microsecond)
		} else if _, runs := d.tasks[op.OpId]; !runs {
			err = errors.Join(err, d.advance(ctx, op.OpId))
		}
	}
	return next, err
}

// retain forgets the tasks that have ended, and interrupts those whose operation is not active in ops.
func (d *scheduleDriver) retain(ops []*metapb.Operation) {
	active := onlyActive(d.tasks, ops)
	for id, t := range d.tasks {
		if _, ok := active[id]; !ok || t.ctx.Err() != nil {
			t.cancel()
			delete(active, id)
		}
	}
	d.tasks = active
}

// advance records that an operation starts or is too late, and then starts its task.
func (d *scheduleDriver) advance(ctx context.Context, id uint64) error {
	next, err := d.update(ctx, id, func(ctx context.Context, op *metapb.Operation, r *records) (plan, error) {
		var next *metapb.Operation
		switch now := d.cfg.UnixMicros(); {
		case operation.TurnOf(op, now) == operation.Miss:
			next = operation.Missed(op, now)
		case op.Scheduled.GetRollout() != nil:
			return d.becomeRollout(ctx, op, r)
		default:
			next = operation.Attempt(op, now)
		}
		return plan{change: operation.Change{Op: next}}, nil
	})
	if err != nil || next == nil || !operation.Active(next) || next.Scheduled == nil {
		return err
	}
	d.ledger.recordEvent(next, "its time has come")
	var t task
	t.ctx, t.cancel = context.WithCancel(ctx)
	d.tasks[id] = t
	d.wg.Go(func() {
		defer t.cancel()
		d.perform(t.ctx, next)
	})
	return nil
}

// perform runs a task, and records its result unless it was interrupted.
func (d *scheduleDriver) perform(ctx context.Context, op *metapb.Operation) {
	outcome, failure := d.cfg.Perform(ctx, op.Scheduled)
	conclude := func(_ context.Context, op *metapb.Operation, _ *records) (plan, error) {
		return plan{change: operation.Change{Op: operation.Conclude(op, outcome, failure, d.cfg.UnixMicros())}}, nil
	}
	for ctx.Err() == nil {
		if _, err := d.update(ctx, op.OpId, conclude); err == nil {
			return
		}
		select {
		case <-ctx.Done():
		case <-time.After(operationPoll):
		}
	}
}

// update replaces the record of a scheduled operation by the one that decide returns, and returns the new record. It
// returns nil if the operation has ended, or has become a rollout.
func (d *scheduleDriver) update(
	ctx context.Context, id uint64, decide func(context.Context, *metapb.Operation, *records) (plan, error),
) (next *metapb.Operation, err error) {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	err = d.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		next = nil
		op, _ := r.operation(id) // nil if it was pruned
		if op.GetScheduled() == nil || !operation.Active(op) {
			return false, nil
		}
		p, err := decide(ctx, op, r)
		if err != nil {
			return false, err
		}
		if p.needsAllUnchanged {
			r.requireUnchanged(t)
		}
		r.addChange(t, p.change)
		next = p.change.Op
		return true, nil
	})
	if err == nil && next != nil {
		d.ledger.countEnded(next)
	}
	return next, err
}

// becomeRollout returns the rollout that replaces a scheduled operation, or the operation's end if it cannot start.
func (d *scheduleDriver) becomeRollout(ctx context.Context, op *metapb.Operation, r *records) (plan, error) {
	p, err := d.planRollout(ctx, op, r, false /* dryRun */)
	switch _, refused := errors.AsType[*base.Refused](err); {
	case refused:
		return plan{change: operation.Change{Op: operation.Conclude(op, "", err, d.cfg.UnixMicros())}}, nil
	case err == nil:
		p.change.Op.OpId, p.change.Op.Generation = op.OpId, op.Generation+1
	}
	return p, err
}

// planRollout plans the rollout of a scheduled operation. The operator has chosen its time, so it ignores the
// maintenance window.
func (d *scheduleDriver) planRollout(ctx context.Context, op *metapb.Operation, r *records, dryRun bool) (plan, error) {
	wanted := proto.CloneOf(op.Scheduled.GetRollout())
	wanted.Reason = "" // reserved for rollouts that Cairn starts itself
	if wanted.Policy == nil {
		wanted.Policy = &metapb.RolloutPolicy{}
	}
	wanted.Policy.IgnoreWindow = true
	p, err := d.rollouts.Start(ctx, &request{op: &metapb.Operation{Rollout: wanted}, dryRun: dryRun}, r)
	if p.alreadyActive {
		return plan{}, refuse(fmt.Sprintf("operation %d does the same already", p.change.Op.OpId), "")
	}
	return p, err
}
