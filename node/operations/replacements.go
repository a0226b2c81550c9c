package operations

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/shards/replacement"
	"github.com/cairndb/cairn/node/sysrecords"
)

// This file drives restores and upgrades of shards, which meta/shards/replacement decides. Each has its own goroutine,
// because clients wait during some steps, and must not also wait for other operations.

// replacementDriver drives one restore or upgrade of a shard.
type replacementDriver struct {
	cfg    *Config
	ledger *ledger

	id   uint64 // of the operation that Step advances
	core replacement.Driver
}

// Start implements driver. It lets the copies check the request, until ctx ends.
func (d *replacementDriver) Start(ctx context.Context, req *request, r *records) (plan, error) {
	active, err := replacement.FindActive(req.op.Replacement, r.ops)
	if err != nil {
		return plan{}, err
	}
	if active != nil {
		return plan{change: operation.Change{Op: active}, alreadyActive: true}, nil
	}
	req.op, err = d.check(ctx, req.op)
	if err != nil {
		return plan{}, err
	}
	req.op.OpId = r.lastOpID + 1
	return plan{change: operation.Change{Op: req.op}, steps: replacement.Plan(req.op.Replacement, req.target)}, nil
}

// Cancel implements driver.
func (d *replacementDriver) Cancel(op *metapb.Operation, r *records) (operation.Change, error) {
	if operation.Active(op) {
		return replacement.Cancel(op, d.cfg.UnixMicros())
	}
	return operation.Cancel(op, r.nodes, d.cfg.UnixMicros())
}

// Pause implements driver.
func (d *replacementDriver) Pause(op *metapb.Operation, r *records) (operation.Change, error) {
	if operation.Active(op) {
		return replacement.Pause(op, d.cfg.UnixMicros())
	}
	return operation.Pause(op, r.nodes, d.cfg.UnixMicros())
}

// Resume implements driver.
func (d *replacementDriver) Resume(op *metapb.Operation, r *records) (operation.Change, error) {
	return operation.Resume(op, r.nodes, d.cfg.UnixMicros())
}

// Step implements driver. The driver makes passes for as long as the operation runs, and this node leads `sys`. It also
// finishes after an error, because its core may then be ahead of the stored record.
func (d *replacementDriver) Step(ctx context.Context) (schedule, error) {
	if !leadsSys(d.cfg.Store) {
		return finished, nil
	}
	next, err := d.advance(ctx)
	if err == nil {
		return next, nil
	}
	if ctx.Err() == nil {
		d.cfg.Logger.Info("cannot update an operation; trying again", "id", d.id, "error", err)
	}
	return finished, nil
}

// advance asks the copies once, and records the operation's progress.
func (d *replacementDriver) advance(ctx context.Context) (schedule, error) {
	readCtx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	op, err := d.ledger.readOperation(readCtx, d.id)
	if err != nil || op.State != metapb.OperationState_OPERATION_STATE_RUNNING {
		return finished, err
	}
	f := d.readShard(ctx, op.Replacement, true /* mark */)
	next := d.core.Next(op, d.askCopies(ctx, op.Replacement, f))
	if next == nil {
		return schedule{after: passInterval(op)}, nil
	}
	return schedule{after: 0}, d.store(ctx, op, next)
}

func (d *replacementDriver) shardByName(
	ctx context.Context, group string, shard uint32,
) (*metapb.RangeDescriptor, error) {
	all, err := sysrecords.Keyspaces(ctx, d.cfg.Cluster)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(all, func(r *metapb.KeyspaceRecord) bool { return r.Name == group })
	if i >= 0 && desc.PartitionedGroup(all[i].ShardGroup) {
		return nil, refuse("Cairn cannot restore or upgrade a shard of "+group+", because its shards split and merge",
			"load the data into a new group with the tools of your database")
	}
	if i < 0 || shard >= all[i].ShardGroup.GetShards() {
		return nil, &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  fmt.Sprintf("no shard %s/%d", group, shard),
			Instead: "see cairn shard-group ls; to restore into a new group, create it first",
		}
	}
	f := d.readShard(ctx, &metapb.Replacement{KeyspaceId: all[i].KeyspaceId, Shard: shard}, false /* mark */)
	if f.Descriptor == nil {
		return nil, &base.Refused{For: base.RefusedState, Reason: f.Unavailable}
	}
	return f.Descriptor, nil
}

// check takes the first step of an operation that is not stored yet, unless that step is done.
func (d *replacementDriver) check(ctx context.Context, op *metapb.Operation) (*metapb.Operation, error) {
	for op.Replacement.Step == replacement.Check {
		f := d.readShard(ctx, op.Replacement, false /* mark */)
		if f.Descriptor == nil {
			return nil, &base.Refused{For: base.RefusedState, Reason: f.Unavailable}
		}
		if next := d.core.Next(op, d.askCopies(ctx, op.Replacement, f)); next != nil {
			op = next
			continue
		}
		select {
		case <-time.After(passInterval(op)):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	if failure := op.Replacement.Failure; failure != "" {
		return nil, &base.Refused{For: base.RefusedState, Reason: failure + "; nothing was changed"}
	}
	return op, nil
}

// readShard returns the facts about the shard's range. If mark is set, it first brings the range up to date with r.
func (d *replacementDriver) readShard(ctx context.Context, r *metapb.Replacement, mark bool) replacement.Facts {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	ks, key := base.KeyspaceID(r.KeyspaceId), desc.ShardKey(r.Shard)
	if dropped, err := sysrecords.KeyspaceDropped(ctx, d.cfg.Cluster, ks); err == nil && dropped {
		return replacement.Facts{Dropped: true, Unavailable: "the shard group was dropped"}
	}
	current, err := d.cfg.Cluster.Descriptor(ctx, ks, key)
	if err == nil && mark {
		if cmd := replacement.Mark(r, current); cmd != nil {
			current, err = d.cfg.Cluster.MarkReplacement(ctx, current, cmd)
		}
	}
	if err != nil {
		d.cfg.Logger.Debug("cannot reach the range of a shard", "keyspace", ks, "shard", r.Shard, "error", err)
		return replacement.Facts{
			Unavailable: "no majority of the shard's nodes answers: start them, or run cairn recover if they are lost",
		}
	}
	return replacement.Facts{Descriptor: current}
}

// askCopies asks the copies for the present step, and completes the facts with their answers.
func (d *replacementDriver) askCopies(
	ctx context.Context, r *metapb.Replacement, f replacement.Facts,
) replacement.Facts {
	ctx, cancel := context.WithTimeout(ctx, replaceTimeout)
	defer cancel()
	var asked []*metapb.Replica
	if f.Descriptor != nil {
		asked = replacement.Asked(r, f.Descriptor)
	}
	f.Answers = make([]replacement.Answer, len(asked))
	var wg sync.WaitGroup
	for i, replica := range asked {
		wg.Go(func() {
			req := &nodepb.ReplaceRequest{RangeId: f.Descriptor.RangeId, ReplicaId: replica.ReplicaId, Replacement: r}
			resp, err := d.cfg.Cluster.Replace(ctx, base.NodeID(replica.NodeId), req)
			reason := status.Convert(err).Message()
			if silent := (*base.NotLeader)(nil); errors.As(err, &silent) || err != nil && ctx.Err() != nil {
				reason = "the copy does not answer"
			}
			f.Answers[i] = replacement.Answer{Replica: replica, Progress: resp.GetProgress(), Error: reason}
		})
	}
	wg.Wait()
	f.Now, f.NowMicros = d.cfg.Store.Now(), d.cfg.UnixMicros()
	return f
}

// store replaces the record op by next. It does nothing if an operator or another driver has changed op.
func (d *replacementDriver) store(ctx context.Context, op, next *metapb.Operation) error {
	assert.Debug(next.OpId == op.OpId && next.Generation == op.Generation+1,
		"a step of a restore or an upgrade does not follow from its record")
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	unchanged := false
	err := d.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		stored, err := r.operation(op.OpId)
		unchanged = stored.GetGeneration() == op.Generation
		r.addChange(t, operation.Change{Op: next})
		return unchanged, err
	})
	if err == nil && unchanged {
		d.ledger.countEnded(next)
		if next.Replacement.Step != op.Replacement.Step {
			d.ledger.recordEvent(next, replacement.Stage(next.Replacement))
		}
	}
	return err
}

// passInterval returns the pause after a pass in which an operation has made no progress.
func passInterval(op *metapb.Operation) time.Duration {
	if replacement.StateAt(op.Replacement.Step) == desc.Stopped {
		return stoppedPoll
	}
	return replacePoll
}
