package router

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/tracing"
)

// Transactions over several ranges. meta/txn contains the protocol. This file sends its commands, and recovers
// transactions whose coordinator has failed. A client's request gets here from Router.Write or Router.ReadTxn, which
// call coordinate if its keys lie in several ranges.

// Detach deletes all keys of an ending lease at one revision, which it returns.
func (r *Router) Detach(ctx context.Context, ks base.KeyspaceID, lease *kvpb.LeaseRecord) (revision int64, err error) {
	return coordinate(ctx, r, ks, func(x txn.Executor) (int64, error) { return txn.Detach(x, lease) })
}

// spansRanges reports whether a command must run as a transaction over several ranges. first is the range of the
// command's first key, or nil if that is unknown.
func (r *Router) spansRanges(cmd *kvpb.Command, first *metapb.RangeDescriptor) bool {
	return txn.MaySpanRanges(cmd) && base.KeyspaceID(first.GetKeyspaceId()) >= base.KeyspaceDefault &&
		txn.HasKeysOutside(cmd, first)
}

// needsCoordinator reports whether a transaction that one range has refused must run as a transaction over several.
func (r *Router) needsCoordinator(ctx context.Context, ks base.KeyspaceID, refusal error) bool {
	if refusal == nil || ks < base.KeyspaceDefault {
		return false
	}
	_, several := errors.AsType[*base.SeveralRanges](refusal)
	return several || r.mayBeBehind(ctx, ks, refusal)
}

// readWhenUnlocked continues readHere after the read has met a lock.
func (r *Router) readWhenUnlocked(ctx context.Context, locked *apply.Locked, req, out proto.Message) error {
	for id, earlier := locked.Range, 0; ; earlier++ {
		_, err := r.store.Wait(ctx, func(until base.Instant, done store.Done) {
			r.store.AwaitUnlocked(locked, earlier, until, done)
		})
		expired := err != nil
		if !expired {
			err = r.store.ReadCharged(id, req, out, memory.AccountOf(ctx))
		}
		locked, _ = err.(*apply.Locked)
		if locked == nil {
			return err
		}
		leader := r.localReplica(id).Leader
		if (expired || earlier+1 >= store.StarvedAfter) && leader != 0 && leader != r.cfg.Node {
			return r.readAt(ctx, target{id: id, node: leader}, req, out)
		}
		if expired {
			return err
		}
	}
}

// coordinate runs a transaction on a goroutine that outlives ctx, so that a client that goes away leaves no locks
// behind.
func coordinate[T any](
	ctx context.Context, r *Router, ks base.KeyspaceID, run func(txn.Executor) (T, error),
) (none T, err error) {
	ctx, span := tracing.Start(ctx, "router.transaction")
	defer func() { span.End(err) }()
	x := &txnExecutor{router: r, keyspace: ks, clientCtx: ctx}
	var result T
	ended := make(chan error, 1)
	started := r.spawn(func() {
		var err error
		result, err = run(x)
		r.attempts.Delete(x.seq)
		ended <- err
	})
	if !started {
		return none, base.ErrStopped
	}
	select {
	case err := <-ended:
		return result, err
	case <-ctx.Done():
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.committing {
		return none, &base.Ambiguous{Cause: ctx.Err()}
	}
	return none, ctx.Err()
}

// txnExecutor implements txn.Executor.
type txnExecutor struct {
	router    *Router
	keyspace  base.KeyspaceID
	clientCtx context.Context
	seq       uint64 // sequence number of the current attempt

	mu         sync.Mutex
	committing bool
	roundBegan base.Instant // time of the last call of ProposeAll
	queuesAt   base.NodeID  // the node at which that call may queue behind other transactions, or 0
}

// NewID implements txn.Executor.
func (x *txnExecutor) NewID() *kvpb.TxnID {
	x.router.attempts.Delete(x.seq)
	x.seq = x.router.nextID.Add(1)
	x.router.attempts.Store(x.seq, x)
	return &kvpb.TxnID{Node: uint64(x.router.cfg.Node), Seq: x.seq}
}

// Locate implements txn.Executor.
func (x *txnExecutor) Locate(key []byte) (*metapb.RangeDescriptor, error) {
	to, err := x.router.next(x.clientCtx, newRequest(x.keyspace, key))
	return to.desc, err
}

// ProposeAll implements txn.Executor.
func (x *txnExecutor) ProposeAll(all []txn.Proposal) []txn.Result {
	assert.Debug(len(all) > 0, "a round of a transaction has no proposals")
	var queue target
	if p := all[0]; p.Command.GetTxnPrepare().GetInOrder() {
		// Find the node at which the prepare may queue. If that fails, txnActive does not count it as queued.
		queue, _ = x.router.next(x.clientCtx, newRequest(x.keyspace, p.Key))
	}
	x.mu.Lock()
	x.roundBegan, x.queuesAt = x.router.store.Now(), queue.node
	x.mu.Unlock()
	return x.send(all)
}

func (x *txnExecutor) send(all []txn.Proposal) []txn.Result {
	ctx, cancel := context.WithTimeout(x.router.ctx, base.RequestTimeout)
	defer cancel()
	results := make([]txn.Result, len(all))
	propose := func(i int) {
		results[i].Response, results[i].Err = x.router.Write(ctx, x.keyspace, all[i].Key, all[i].Command)
	}
	var wg sync.WaitGroup
	for i := range all[1:] {
		wg.Go(func() { propose(i + 1) })
	}
	propose(0)
	wg.Wait()
	return results
}

// Post implements txn.Executor. Recovery makes up for a command that fails.
func (x *txnExecutor) Post(p txn.Proposal) {
	x.router.spawn(func() { x.send([]txn.Proposal{p}) })
}

// Pause implements txn.Executor.
func (x *txnExecutor) Pause(d time.Duration) error {
	x.router.pause(x.clientCtx, d, nil /* changed */)
	if x.router.ctx.Err() != nil {
		return base.ErrStopped
	}
	return x.clientCtx.Err()
}

// BeginCommit implements txn.Executor.
func (x *txnExecutor) BeginCommit() error {
	x.mu.Lock()
	defer x.mu.Unlock()
	err := x.clientCtx.Err()
	x.committing = x.committing || err == nil
	return err
}

// txnActive reports whether this node coordinates an attempt that makes progress, or that is queued at a responsive
// node. An attempt that waits for anything else, such as a range without a leader, should not keep its locks.
func (r *Router) txnActive(id *kvpb.TxnID) bool {
	found, ok := r.attempts.Load(id.Seq)
	if !ok {
		return false
	}
	x := found.(*txnExecutor)
	x.mu.Lock()
	defer x.mu.Unlock()
	// Allow one round trip to the leader, and one for the leader's replication.
	progresses := r.store.Now().Sub(x.roundBegan) < txn.IntentTimeout+2*r.roundTripAllowance()
	return progresses || x.queuesAt != 0 && x.clientCtx.Err() == nil && r.responsive(x.queuesAt)
}

// roundTripAllowance returns the time to allow for one round trip. It is twice the average, because some nodes are
// farther away.
func (r *Router) roundTripAllowance() time.Duration { return 2 * r.store.RoundTrip() }

func (r *Router) serveTxnActive(body []byte) (proto.Message, error) {
	id := &kvpb.TxnID{}
	if err := proto.Unmarshal(body, id); err != nil {
		return nil, decodeError(err)
	}
	return wrapperspb.Bool(r.txnActive(id)), nil
}

// askTxnActive calls txnActive on the coordinator of an attempt.
func (r *Router) askTxnActive(id *kvpb.TxnID) (bool, error) {
	if base.NodeID(id.Node) == r.cfg.Node {
		return r.txnActive(id), nil
	}
	body, err := proto.Marshal(id)
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(r.ctx, txn.AnswerTimeout+r.roundTripAllowance())
	defer cancel()
	active := &wrapperspb.BoolValue{}
	err = r.stream(base.NodeID(id.Node)).call(ctx, noRange, kvpb.RequestKind_REQUEST_KIND_TXN_ACTIVE, body, active)
	return active.Value, err
}

// recoverTxn finishes an overdue transaction, unless its coordinator is still active. Recovery is safe at any time. The
// check only avoids aborting a transaction that would have succeeded.
func (r *Router) recoverTxn(u txn.Unfinished) {
	if u.Intent != nil {
		if active, err := r.askTxnActive(u.Intent.Id); err != nil {
			r.store.DismissTxns(base.NodeID(u.Intent.Id.Node))
		} else if active {
			return
		}
	}
	if err := txn.Recover(&txnExecutor{router: r, keyspace: u.Keyspace, clientCtx: r.ctx}, u); err != nil {
		r.cfg.Logger.Debug("cannot recover a transaction; trying again", "keyspace", u.Keyspace, "error", err)
	}
}

// recoverTxns finishes the overdue transactions of the ranges led here, until the router stops. It sleeps while the
// store has no unfinished ones.
func (r *Router) recoverTxns() {
	start := func(u txn.Unfinished, done func()) {
		r.spawn(func() {
			defer done()
			r.recoverTxn(u)
		})
	}
	for r.ctx.Err() == nil {
		if r.store.RecoverTxns(start) {
			r.pause(r.ctx, txn.RecoveryInterval, nil /* changed */)
			continue
		}
		select {
		case <-r.store.TxnsAppeared():
			r.pause(r.ctx, txn.RecoveryInterval, nil /* changed */)
		case <-r.ctx.Done():
		}
	}
}
