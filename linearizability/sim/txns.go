package sim

import (
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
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
	x.g.nextID++
	return &kvpb.TxnID{Node: uint64(x.g.p.n.id), Seq: x.g.p.store.FirstID() + x.g.nextID}
}

// Locate implements txn.Executor.
func (x txnExecutor) Locate(key []byte) (*metapb.RangeDescriptor, error) {
	for {
		if d := x.g.cache.Find(x.ks, key); d != nil {
			return d, nil
		}
		x.g.refreshDescriptor(&call{ks: x.ks, key: key})
		if err := x.Pause(5 * x.g.p.n.w.plan.Network.Delay); err != nil {
			return nil, err
		}
	}
}

// ProposeAll implements txn.Executor.
func (x txnExecutor) ProposeAll(all []txn.Proposal) []txn.Result {
	results, open := make([]txn.Result, len(all)), len(all)
	alive := x.await(func(resume func()) {
		for i, p := range all {
			x.send(p, func(m proto.Message, err error) {
				results[i] = txn.Result{Response: m, Err: err}
				if open--; open == 0 {
					x.g.p.reachPoint(txnStep)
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

// send sends a command after a delay, which is sometimes longer than the ranges wait for a coordinator.
func (x txnExecutor) send(p txn.Proposal, done func(proto.Message, error)) {
	process := x.g.p
	if process.n.process != process {
		return // its coroutines end in any order, so they must not draw random numbers
	}
	delay := exponential(process.n.rand, 20*time.Microsecond)
	if chance(process.n.rand, 10_000) && !process.n.w.clientsStopped {
		delay = exponential(process.n.rand, txn.Patience)
	}
	process.later(delay, func() {
		if process.reachPoint(txnStep); !process.crashed {
			x.g.propose(x.ks, p.Key, p.Command, done)
		}
	})
}

// Pause implements txn.Executor.
func (x txnExecutor) Pause(d time.Duration) error {
	if !x.await(func(resume func()) { x.g.p.later(d, resume) }) {
		return errDied
	}
	return x.BeginCommit()
}

// BeginCommit implements txn.Executor.
func (x txnExecutor) BeginCommit() error {
	if c := x.caller; c != nil && (c.ended || x.g.now() >= c.deadline) {
		return errDeadline
	}
	return nil
}

func isSeveral(err error) bool {
	_, ok := errors.AsType[*base.SeveralRanges](err)
	return ok
}

func (g *gateway) countTxn(err error) {
	if err != nil {
		g.p.n.w.count("transactions over ranges failed")
		return
	}
	g.p.n.w.count("transactions over ranges")
}

// startReadTxn handles the error of a read-only transaction that needs a coordinator. It returns false for other calls
// and errors.
func (g *gateway) startReadTxn(c *call, err error) bool {
	req, ok := c.req.(*pb.TxnRequest)
	if !ok || c.write || !isSeveral(err) {
		return false
	}
	g.startCoroutine(c.ks, c, "transactions", func(co *coroutine) func() {
		resp, err := txn.Run(txnExecutor{co}, req)
		return func() {
			g.countTxn(err)
			g.end(c, resp, err)
		}
	})
	return true
}

// awaitingLocks returns a function that repeats a read that has met a lock, like the router, and passes any other
// result to done.
func (g *gateway) awaitingLocks(
	id base.RangeID, c *call, deadline base.Instant, done func(proto.Message, error),
) func(proto.Message, error) {
	return func(m proto.Message, err error) {
		locked, ok := err.(*apply.Locked)
		if !ok {
			done(m, err)
			return
		}
		g.p.n.w.count("reads that waited for a lock")
		g.p.store.AwaitUnlocked(locked, deadline, func(_ proto.Message, err error) {
			g.p.callbacks = append(g.p.callbacks, func() {
				if err != nil {
					done(nil, err)
					return
				}
				g.awaitingLocks(id, c, deadline, done)(g.read(id, c.req))
			})
		})
	}
}

// scheduleRecovery looks for overdue transactions while the store has unfinished ones, like the router. It never asks
// their coordinators, so recovery overtakes living ones more often.
func (g *gateway) scheduleRecovery() {
	if !g.recovering && len(g.p.store.TxnsAppeared()) > 0 {
		<-g.p.store.TxnsAppeared()
		g.recovering = true
		g.p.later(txn.RecoveryInterval, g.recoverTxns)
	}
}

func (g *gateway) recoverTxns() {
	g.recovering = g.p.store.RecoverTxns(func(u txn.Unfinished, done func()) {
		if u.Record != nil {
			g.p.n.w.count("records recovered")
		} else {
			g.p.n.w.count("intents recovered")
			g.p.store.DismissTxns(base.NodeID(u.Intent.Id.Node))
		}
		g.startCoroutine(u.Keyspace, nil, "recoveries of transactions", func(co *coroutine) func() {
			_ = txn.Recover(txnExecutor{co}, u) // after an error it is still overdue
			return done
		})
	})
	if g.recovering {
		g.p.later(txn.RecoveryInterval, g.recoverTxns)
	}
}
