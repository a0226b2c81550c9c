package operations

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/shards/replacement"
	"github.com/cairndb/cairn/node/sysrecords"
)

// This file drives restores and upgrades of shards, which meta/shards/replacement decides. Each has its own goroutine,
// because clients wait during some steps, and must not also wait for other operations.

// BeginReplacement is Begin for a restore or an upgrade. It first lets the copies check the request, until ctx ends.
func (m *Manager) BeginReplacement(
	ctx context.Context, req *clusterpb.ReplaceShardDataRequest,
) (op *metapb.Operation, steps []string, err error) {
	d, err := m.shardByName(ctx, req.Group, req.Shard)
	if err != nil {
		return nil, nil, err
	}
	if op, err = replacement.Start(d, req.Kind, req.Options, m.cfg.UnixMicros()); err != nil {
		return nil, nil, err
	}
	var active *metapb.Operation
	err = m.transact(ctx, func(r *records, t *sysrecords.Txn) (write bool, err error) {
		if active, err = replacement.FindActive(op.Replacement, r.ops); active != nil || err != nil {
			return false, err
		}
		if op, err = m.checkReplacement(ctx, op); err != nil || req.DryRun {
			return false, err
		}
		op.OpId = r.lastOpID + 1
		r.addNewOperation(t, operation.Change{Op: op})
		return true, nil
	})
	switch {
	case err != nil:
		return nil, nil, err
	case active != nil:
		return active, []string{fmt.Sprintf("already in progress as operation %d", active.OpId)}, nil
	case !req.DryRun:
		m.recordEvent(op, "started")
	}
	return op, replacement.Plan(op.Replacement, d), nil
}

func (m *Manager) shardByName(ctx context.Context, group string, shard uint32) (*metapb.RangeDescriptor, error) {
	all, err := sysrecords.Keyspaces(ctx, m.cfg.Cluster)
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
	f := m.readShard(ctx, &metapb.Replacement{KeyspaceId: all[i].KeyspaceId, Shard: shard}, false /* mark */)
	if f.Descriptor == nil {
		return nil, &base.Refused{For: base.RefusedState, Reason: f.Unavailable}
	}
	return f.Descriptor, nil
}

// checkReplacement takes the first step of an operation that is not stored yet, unless that step is done.
func (m *Manager) checkReplacement(ctx context.Context, op *metapb.Operation) (*metapb.Operation, error) {
	for driver := (&replacement.Driver{}); op.Replacement.Step == replacement.Check; {
		f := m.readShard(ctx, op.Replacement, false /* mark */)
		if f.Descriptor == nil {
			return nil, &base.Refused{For: base.RefusedState, Reason: f.Unavailable}
		}
		if next := driver.Next(op, m.askCopies(ctx, op.Replacement, f)); next != nil {
			op = next
		} else if err := awaitNextPass(ctx, op); err != nil {
			return nil, err
		}
	}
	if failure := op.Replacement.Failure; failure != "" {
		return nil, &base.Refused{For: base.RefusedState, Reason: failure + "; nothing was changed"}
	}
	return op, nil
}

// startReplacement makes sure that a goroutine drives an operation.
func (m *Manager) startReplacement(id uint64) {
	if _, runs := m.replacements.LoadOrStore(id, true); !runs {
		m.wg.Go(func() {
			defer m.replacements.Delete(id)
			if err := m.driveReplacement(id); err != nil && m.ctx.Err() == nil {
				m.cfg.Logger.Info("cannot update an operation; trying again", "id", id, "error", err)
			}
		})
	}
}

// driveReplacement makes passes for as long as the operation runs, and this node leads `sys`.
func (m *Manager) driveReplacement(id uint64) error {
	for driver := (&replacement.Driver{}); m.leadsSys(); {
		ctx, cancel := context.WithTimeout(m.ctx, base.RequestTimeout)
		op, err := m.Operation(ctx, id)
		cancel()
		if err != nil || op.State != metapb.OperationState_OPERATION_STATE_RUNNING {
			return err
		}
		f := m.readShard(m.ctx, op.Replacement, true /* mark */)
		if next := driver.Next(op, m.askCopies(m.ctx, op.Replacement, f)); next != nil {
			err = m.storeReplacement(op, next)
		} else {
			err = awaitNextPass(m.ctx, op)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// readShard returns the facts about the shard's range. If mark is set, it first brings the range up to date with r.
func (m *Manager) readShard(ctx context.Context, r *metapb.Replacement, mark bool) replacement.Facts {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	ks, key := base.KeyspaceID(r.KeyspaceId), desc.ShardKey(r.Shard)
	if dropped, err := sysrecords.KeyspaceDropped(ctx, m.cfg.Cluster, ks); err == nil && dropped {
		return replacement.Facts{Dropped: true, Unavailable: "the shard group was dropped"}
	}
	d, err := m.cfg.Cluster.Descriptor(ctx, ks, key)
	if err == nil && mark {
		if cmd := replacement.Mark(r, d); cmd != nil {
			d, err = m.cfg.Cluster.MarkReplacement(ctx, d, cmd)
		}
	}
	if err != nil {
		m.cfg.Logger.Debug("cannot reach the range of a shard", "keyspace", ks, "shard", r.Shard, "error", err)
		return replacement.Facts{
			Unavailable: "no majority of the shard's nodes answers: start them, or run cairn recover if they are lost",
		}
	}
	return replacement.Facts{Descriptor: d}
}

// askCopies asks the copies for the present step, and completes the facts with their answers.
func (m *Manager) askCopies(ctx context.Context, r *metapb.Replacement, f replacement.Facts) replacement.Facts {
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
			resp, err := m.cfg.Cluster.Replace(ctx, base.NodeID(replica.NodeId), req)
			reason := status.Convert(err).Message()
			if silent := (*base.NotLeader)(nil); errors.As(err, &silent) || err != nil && ctx.Err() != nil {
				reason = "the copy does not answer"
			}
			f.Answers[i] = replacement.Answer{Replica: replica, Progress: resp.GetProgress(), Error: reason}
		})
	}
	wg.Wait()
	f.Now, f.NowMicros = m.cfg.Store.Now(), m.cfg.UnixMicros()
	return f
}

// storeReplacement replaces the record op by next. It does nothing if an operator or another driver has changed op.
func (m *Manager) storeReplacement(op, next *metapb.Operation) error {
	ctx, cancel := context.WithTimeout(m.ctx, base.RequestTimeout)
	defer cancel()
	unchanged := false
	err := m.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		stored, err := r.operation(op.OpId)
		unchanged = stored.GetGeneration() == op.Generation
		r.addChange(t, operation.Change{Op: next})
		return unchanged, err
	})
	if err == nil && unchanged {
		m.countEnded(next)
		if next.Replacement.Step != op.Replacement.Step {
			m.recordEvent(next, replacement.Stage(next.Replacement))
		}
	}
	return err
}

func awaitNextPass(ctx context.Context, op *metapb.Operation) error {
	interval := replacePoll
	if replacement.StateAt(op.Replacement.Step) == desc.Stopped {
		interval = stoppedPoll
	}
	select {
	case <-time.After(interval):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
