package operations

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/story"
	"github.com/cairndb/cairn/node/sysrecords"
)

// ledger reads and writes the records in `sys`, and reports their changes as events, traces and counts. Its methods are
// safe for concurrent use.
type ledger struct {
	cfg    *Config
	counts struct{ running, paused, done, failed atomic.Int64 }
}

// ambiguousCommit is a transaction that may have been applied, or may still be.
type ambiguousCommit struct {
	txn     *sysrecords.Txn
	created *metapb.Operation // the operation that txn starts, or nil
	err     error
}

func (l *ledger) readRecords(ctx context.Context) (*records, error) {
	c := &sysrecords.Snapshot{Reader: l.cfg.Cluster}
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
	r.version = base.ClusterVersion(string(version.Value))
	r.policies, err = sysrecords.Policies(ctx, c)
	return r, err
}

// readOperation returns the stored record of an operation.
func (l *ledger) readOperation(ctx context.Context, id uint64) (*metapb.Operation, error) {
	kv, err := sysrecords.Get(ctx, l.cfg.Cluster, sysrecords.OperationKey(id))
	if err != nil {
		return nil, err
	}
	if kv.ModRevision == 0 {
		return nil, noOperation(id)
	}
	op := &metapb.Operation{}
	return op, sysrecords.Decode(kv, op)
}

// begin stores the operation that a driver plans for a request, and describes what it will do. If an identical
// operation is active, begin returns that operation instead.
func (l *ledger) begin(ctx context.Context, d driver, req *request) (*metapb.Operation, []string, error) {
	var p plan
	err := l.transact(ctx, func(r *records, t *sysrecords.Txn) (_ bool, err error) {
		p, err = d.Start(ctx, req, r)
		if err != nil || p.alreadyActive {
			return false, err
		}
		if p.needsAllUnchanged {
			r.requireUnchanged(t)
		}
		r.addNewOperation(t, p.change)
		return !req.dryRun, nil
	})
	op := p.change.Op
	switch {
	case err != nil:
		return nil, nil, err
	case p.alreadyActive:
		assert.Debug(operation.Active(op), "an operation that has ended counts as in progress")
		p.steps = []string{fmt.Sprintf("already in progress as operation %d", op.OpId)}
	case req.dryRun:
		op.OpId = 0 // no operation was created
	case op.Scheduled != nil:
		l.recordEvent(op, op.Waiting)
	default:
		l.recordEvent(op, "started")
	}
	l.cfg.Logger.Info("operation", "id", op.OpId, "what", operation.Describe(op), "dry_run", req.dryRun)
	return op, p.steps, nil
}

// transact reads the records, calls decide to build a transaction, and commits it. It commits nothing if decide returns
// false. It retries if a record has changed meanwhile, and after an ambiguous result unless it finds that the commit
// took effect. If it fails while that is unknown, it returns the ambiguous result.
func (l *ledger) transact(ctx context.Context, decide func(*records, *sysrecords.Txn) (write bool, err error)) error {
	var unconfirmed []ambiguousCommit
	fail := func(err error) error {
		if err != nil && len(unconfirmed) > 0 {
			return unconfirmed[0].err
		}
		return err
	}
	for range operationTries {
		r, err := l.readRecords(ctx)
		if err != nil {
			return fail(err)
		}
		// This check follows the read, so that it notices every commit that decide would see.
		for _, c := range unconfirmed {
			if found, err := l.tookEffect(ctx, r, c); found || err != nil {
				return fail(err)
			}
		}
		t := &sysrecords.Txn{}
		write, err := decide(r, t)
		if err != nil || !write {
			return fail(err)
		}
		done, err := l.commit(ctx, r, t)
		var ambiguous *base.Ambiguous
		switch {
		case errors.As(err, &ambiguous) && ctx.Err() == nil:
			unconfirmed = append(unconfirmed, ambiguousCommit{txn: t, created: r.created, err: err})
		case err != nil || done:
			return fail(err)
		}
	}
	return fail(&base.Throttled{What: "changes of operations", RetryAfter: operationPoll})
}

// tookEffect reports whether `sys` shows the effect of an ambiguous commit. A new operation is recognized even if it
// has progressed or ended since. Any other change is recognized only until its records change again.
func (l *ledger) tookEffect(ctx context.Context, r *records, c ambiguousCommit) (bool, error) {
	if c.created == nil {
		return c.txn.IsStored(ctx, l.cfg.Cluster)
	}
	return slices.ContainsFunc(r.ops, func(op *metapb.Operation) bool {
		return op.OpId == c.created.OpId && op.CreatedUnixMicros == c.created.CreatedUnixMicros &&
			op.UntilUnixMicros == c.created.UntilUnixMicros && operation.Describe(op) == operation.Describe(c.created)
	}), nil
}

// commit makes one attempt to commit a transaction that was built from r, and reports whether its conditions held.
// Every write of this package passes through it. It adds the committed changes to the traces of their operations, for
// which r has the records from before the changes.
func (l *ledger) commit(ctx context.Context, r *records, t *sysrecords.Txn) (written bool, err error) {
	changed := r.changed
	r.changed = nil // the caller may build another transaction from r
	for _, op := range changed {
		r.checkSuccessor(op)
	}
	written, err = t.Commit(ctx, l.cfg.Cluster)
	if !written {
		return false, err
	}
	for _, op := range changed {
		old, _ := r.operation(op.OpId) // nil for a new operation
		l.cfg.Tracer.Operation(ctx, old, op)
	}
	return true, err
}

// countEnded counts and logs an operation if it has ended.
func (l *ledger) countEnded(op *metapb.Operation) {
	switch op.State {
	case metapb.OperationState_OPERATION_STATE_DONE:
		l.counts.done.Add(1)
	case metapb.OperationState_OPERATION_STATE_FAILED:
		l.counts.failed.Add(1)
	}
	if !operation.Active(op) {
		l.cfg.Logger.Info("operation ended",
			"id", op.OpId, "what", operation.Describe(op), "state", operation.State(op.State), "outcome", op.Outcome)
		what := operation.State(op.State)
		if op.Outcome != "" {
			what += ": " + op.Outcome
		}
		l.recordEvent(op, what)
	}
}

// recordEvent records an event of an operation. Rollouts record their steps themselves.
func (l *ledger) recordEvent(op *metapb.Operation, what string) {
	if op.Kind != metapb.OperationKind_OPERATION_KIND_ROLLOUT {
		e := &clusterpb.Event{
			Kind:        clusterpb.Kind_KIND_OPERATION,
			OperationId: op.OpId,
			Operation:   story.Summarize(op),
			RangeId:     op.RangeId,
			Message:     fmt.Sprintf("operation %d (%s): %s", op.OpId, operation.Describe(op), what),
		}
		if r := op.Replacement; r != nil {
			e.Group, e.Shard = r.Group, &r.Shard
		}
		l.cfg.Events.Record(e)
	}
}
