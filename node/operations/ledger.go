package operations

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/node/sysrecords"
)

func (m *Manager) readRecords(ctx context.Context) (*records, error) {
	c := &sysrecords.Snapshot{Reader: m.cfg.Cluster}
	counter, err := sysrecords.Get(ctx, c, sysrecords.OperationCounterKey())
	if err != nil {
		return nil, err
	}
	r := &records{
		readRevision:    c.Revision,
		counterRevision: counter.ModRevision,
		revision:        make(map[string]int64),
		nodeKeys:        make(map[uint64][]byte),
	}
	r.lastOpID, err = sysrecords.Counter(counter, 1 /* first */)
	if err != nil {
		return nil, err
	}
	list := func(start, end []byte) ([]*mvccpb.KeyValue, error) {
		kvs, err := sysrecords.List(ctx, c, start, end)
		for _, kv := range kvs {
			r.revision[string(kv.Key)] = kv.ModRevision
		}
		return kvs, err
	}
	kvs, err := list(sysrecords.OperationSpan())
	if err == nil {
		r.ops, err = sysrecords.DecodeAll[metapb.Operation](kvs)
	}
	if err != nil {
		return nil, err
	}
	if kvs, err = list(sysrecords.NodeSpan()); err == nil {
		r.nodes, err = sysrecords.DecodeAll[metapb.NodeRecord](kvs)
	}
	if err != nil {
		return nil, err
	}
	for i, n := range r.nodes {
		r.nodeKeys[n.NodeId] = kvs[i].Key
	}
	r.documents, err = sysrecords.Documents(ctx, c)
	if err != nil {
		return nil, err
	}
	version, err := sysrecords.Get(ctx, c, sysrecords.ClusterVersionKey())
	if err != nil {
		return nil, err
	}
	policies, err := sysrecords.Policies(ctx, c)
	r.version, r.policy = base.ClusterVersion(string(version.Value)),
		policy.Of(policies, 0 /* ks: the whole cluster */).GetCluster()
	return r, err
}

// transact reads the records, calls decide to build a transaction, and commits it. It retries if a record has changed
// meanwhile, and after an ambiguous result: decide then sees whether the earlier attempt took effect. It commits
// nothing if decide returns false.
func (m *Manager) transact(ctx context.Context, decide func(*records, *sysrecords.Txn) (write bool, err error)) error {
	for range operationTries {
		r, err := m.readRecords(ctx)
		if err != nil {
			return err
		}
		var t sysrecords.Txn
		write, err := decide(r, &t)
		if err != nil || !write {
			return err
		}
		done, err := t.Commit(ctx, m.cfg.Cluster)
		var ambiguous *base.Ambiguous
		switch {
		case err == nil && done:
			m.trace(ctx, r, r.changed...)
			return nil
		case err != nil && (!errors.As(err, &ambiguous) || ctx.Err() != nil):
			return err
		}
	}
	return &base.Throttled{What: "changes of operations", RetryAfter: operationPoll}
}

// trace adds committed changes to the traces of their operations. r has the records from before the changes.
func (m *Manager) trace(ctx context.Context, r *records, changed ...*metapb.Operation) {
	for _, op := range changed {
		old, _ := r.operation(op.OpId) // nil for a new operation
		m.cfg.Tracer.Operation(ctx, old, op)
	}
}

// countEnded counts and logs an operation if it has ended.
func (m *Manager) countEnded(op *metapb.Operation) {
	switch op.State {
	case metapb.OperationState_OPERATION_STATE_DONE:
		m.counts.done.Add(1)
	case metapb.OperationState_OPERATION_STATE_FAILED:
		m.counts.failed.Add(1)
	}
	if !operation.Active(op) {
		m.cfg.Logger.Info("operation ended",
			"id", op.OpId, "what", operation.Describe(op), "state", operation.State(op.State), "outcome", op.Outcome)
		what := operation.State(op.State)
		if op.Outcome != "" {
			what += ": " + op.Outcome
		}
		m.recordEvent(op, what)
	}
}

// recordEvent records an event of an operation. Rollouts record their steps themselves.
func (m *Manager) recordEvent(op *metapb.Operation, what string) {
	if op.Kind != metapb.OperationKind_OPERATION_KIND_ROLLOUT {
		e := &clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_OPERATION,
			RangeId: op.RangeId,
			Message: fmt.Sprintf("operation %d (%s): %s", op.OpId, operation.Describe(op), what),
		}
		if r := op.Replacement; r != nil {
			e.Group, e.Shard = r.Group, &r.Shard
		}
		m.cfg.Events.Record(e)
	}
}
