package sim

import (
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/txn"
)

// Transactions over several ranges: the product's meta/txn runs in a coroutine, and each of its commands is a separate
// call.

// txnStep is the crash point before and after each round of a coordinator's commands.
const txnStep = "transaction step"

// txnExecutor implements txn.Executor.
type txnExecutor struct{ *coroutine }

// NewID implements txn.Executor.
func (x txnExecutor) NewID() *kvpb.TxnID {
	x.gateway.nextID++
	return &kvpb.TxnID{
		Node: uint64(x.gateway.process.node.id),
		Seq:  x.gateway.process.store.FirstID() + x.gateway.nextID,
	}
}

// Locate implements txn.Executor.
func (x txnExecutor) Locate(key []byte) (*metapb.RangeDescriptor, error) {
	for {
		if d := x.gateway.cache.Find(x.keyspace, key); d != nil {
			return d, nil
		}
		x.gateway.refreshDescriptor(&call{keyspace: x.keyspace, key: key})
		if err := x.Pause(5 * x.gateway.process.node.world.plan.Network.Delay); err != nil {
			return nil, err
		}
	}
}

// ProposeAll implements txn.Executor.
func (x txnExecutor) ProposeAll(all []txn.Proposal) []txn.Result {
	results, pending := make([]txn.Result, len(all)), len(all)
	alive := x.await(func(resume func()) {
		for i, p := range all {
			x.send(p, func(m proto.Message, err error) {
				results[i] = txn.Result{Response: m, Err: err}
				if r, _ := m.(*kvpb.TxnResolveResponse); r.GetPending() {
					x.gateway.process.node.world.count("commits behind another intent")
				}
				pending--
				if pending == 0 {
					x.gateway.process.reachPoint(txnStep)
					resume()
				}
			})
		}
	})
	for i := range results {
		if !alive {
			results[i] = txn.Result{Err: errDied}
		}
	}
	return results
}

// Post implements txn.Executor.
func (x txnExecutor) Post(p txn.Proposal) { x.send(p, func(proto.Message, error) {}) }

// send sends a command after a random delay. The delay sometimes exceeds txn.IntentTimeout, so that recovery starts
// while the coordinator is still running.
func (x txnExecutor) send(p txn.Proposal, done func(proto.Message, error)) {
	process := x.gateway.process
	if process.node.process != process {
		return // a dead process stops its coroutines in map order, so they must not draw random numbers
	}
	delay := exponential(process.node.rand, 20*time.Microsecond)
	if chance(process.node.rand, 10_000 /* perMillion */) && !process.node.world.clientsStopped {
		delay = exponential(process.node.rand, txn.IntentTimeout)
	}
	process.later(delay, func() {
		process.reachPoint(txnStep)
		if !process.crashed {
			x.gateway.propose(x.keyspace, p.Key, p.Command, done)
		}
	})
}

// Pause implements txn.Executor.
func (x txnExecutor) Pause(d time.Duration) error {
	if !x.await(func(resume func()) { x.gateway.process.later(d, resume) }) {
		return errDied
	}
	return x.BeginCommit()
}

// BeginCommit implements txn.Executor.
func (x txnExecutor) BeginCommit() error {
	if c := x.caller; c != nil && (c.ended || x.gateway.now() >= c.deadline) {
		return errDeadline
	}
	return nil
}

func isSeveralRanges(err error) bool {
	_, ok := errors.AsType[*base.SeveralRanges](err)
	return ok
}

func (g *gateway) countTxn(err error) {
	if err != nil {
		g.process.node.world.count("transactions over ranges failed")
		return
	}
	g.process.node.world.count("transactions over ranges")
}

// startTxn handles the error of a request that needs a coordinator. It returns false for other calls and errors.
func (g *gateway) startTxn(c *call, err error) bool {
	req, isTxn := c.req.(*pb.TxnRequest)
	cmd := &kvpb.Command{}
	if !isSeveralRanges(err) || proto.Unmarshal(c.data, cmd) != nil || !isTxn && !txn.MaySpanRanges(cmd) {
		return false
	}
	g.startCoroutine(c.keyspace, c, "transactions", func(co *coroutine) func() {
		var resp proto.Message
		if c.write {
			resp, err = txn.Write(txnExecutor{co}, cmd)
		} else {
			resp, err = txn.Run(txnExecutor{co}, req)
		}
		return func() {
			g.countTxn(err)
			g.end(c, resp, err)
		}
	})
	return true
}

// awaitingLocks wraps the callback of a read. If the read fails because a transaction holds a lock, the wrapper waits
// for the lock and reads again, as the router does. It passes any other result to done.
func (g *gateway) awaitingLocks(
	id base.RangeID, c *call, deadline base.Instant, done func(proto.Message, error),
) func(proto.Message, error) {
	return func(m proto.Message, err error) {
		locked, ok := err.(*apply.Locked)
		if !ok {
			done(m, err)
			return
		}
		g.process.node.world.count("reads that waited for a lock")
		g.process.store.AwaitUnlocked(locked, 0 /* earlier */, deadline, func(_ proto.Message, err error) {
			g.process.callbacks = append(g.process.callbacks, func() {
				if err != nil {
					done(nil, err)
					return
				}
				g.awaitingLocks(id, c, deadline, done)(g.read(id, c.req))
			})
		})
	}
}

// scheduleRecovery starts a periodic scan for overdue transactions, which continues while the store has unfinished
// transactions. Unlike the router, the scan never asks whether a coordinator is still running, so recovery races with
// live coordinators more often.
func (g *gateway) scheduleRecovery() {
	if !g.recovering && len(g.process.store.TxnsAppeared()) > 0 {
		<-g.process.store.TxnsAppeared()
		g.recovering = true
		g.process.later(txn.RecoveryInterval, g.recoverTxns)
	}
}

func (g *gateway) recoverTxns() {
	g.recovering = g.process.store.RecoverTxns(func(u txn.Unfinished, done func()) {
		if u.Record != nil {
			g.process.node.world.count("records recovered")
		} else {
			g.process.node.world.count("intents recovered")
			g.process.store.DismissTxns(base.NodeID(u.Intent.Id.Node))
		}
		g.startCoroutine(u.Keyspace, nil /* caller */, "recoveries of transactions", func(co *coroutine) func() {
			_ = txn.Recover(txnExecutor{co}, u) // after an error, the next scan retries the transaction
			return done
		})
	})
	if g.recovering {
		g.process.later(txn.RecoveryInterval, g.recoverTxns)
	}
}
