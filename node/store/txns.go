package store

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/txn"
)

// unfinishedTxns tracks the intents and transaction records (docs/design/transactions.md) in all local replicas, and
// when each becomes due for recovery. Followers track them too, so that a new leader does not restart the timeouts.
type unfinishedTxns struct {
	appeared chan struct{} // capacity 1
	count    atomic.Int64  // len(byRange), so that appliers can skip the lock while it is 0
	mu       sync.Mutex
	byRange  map[base.RangeID][]*unfinishedTxn
}

var errReplicaGone = errors.New("the replica was removed or replaced before it executed the transaction")

type unfinishedTxn struct {
	txn.Unfinished
	intent     *kvpb.TxnIntent // the latest state of Unfinished.Intent
	due        base.Instant
	recovering bool
}

// TxnsAppeared returns a channel that receives a value when the number of unfinished transactions rises from zero.
func (s *Store) TxnsAppeared() <-chan struct{} { return s.txns.appeared }

// RecoverTxns calls start for each overdue intent and transaction record in the ranges that this node leads. It skips
// those whose previous recovery has not called done yet. It reports whether the store has any unfinished transactions,
// overdue or not.
func (s *Store) RecoverTxns(start func(u txn.Unfinished, done func())) bool {
	t := &s.txns
	var overdue []*unfinishedTxn
	t.mu.Lock()
	for _, id := range slices.Sorted(maps.Keys(t.byRange)) {
		if !s.Has(id) {
			delete(t.byRange, id)
			continue
		}
		st, _ := s.State(id)
		for _, u := range t.byRange[id] {
			if st.LeaderNode == s.node && !u.recovering && u.due <= s.Now() && u.intent.GetOutcome() == nil {
				u.recovering, overdue = true, append(overdue, u)
			}
		}
	}
	left := len(t.byRange)
	t.count.Store(int64(left))
	t.mu.Unlock()
	for _, u := range overdue {
		start(u.Unfinished, func() {
			t.mu.Lock()
			defer t.mu.Unlock()
			assert.Debug(u.recovering, "the recovery of a transaction ends twice")
			u.recovering = false
		})
	}
	return left > 0
}

// failWaitingResolves ends this node's resolves whose intents wait for their turn in a replica that is removed, or
// replaced by a snapshot. This node may never execute these intents, so the resolves would wait for their deadlines.
func (s *Store) failWaitingResolves(id base.RangeID) {
	var waiting []uint64
	s.txns.mu.Lock()
	for _, u := range s.txns.byRange[id] {
		if base.NodeID(u.intent.GetProposalNode()) == s.node {
			waiting = append(waiting, u.intent.GetProposalSeq())
		}
	}
	s.txns.mu.Unlock()
	for _, seq := range waiting {
		s.waiters.resolve(seq, nil, &base.Ambiguous{Cause: errReplicaGone})
	}
}

// trackTxns updates the unfinished transactions of a range, after entries were applied or the replica was loaded.
func (s *Store) trackTxns(id base.RangeID, v *apply.View) {
	t := &s.txns
	if v == nil || v.Intents == nil && v.Records == nil && t.count.Load() == 0 {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	assert.Debug(t.count.Load() == int64(len(t.byRange)), "the count of ranges with transactions is outdated")
	var list []*unfinishedTxn
	add := func(u txn.Unfinished, timeout time.Duration) {
		at := slices.IndexFunc(t.byRange[id], func(o *unfinishedTxn) bool { return sameTxn(o.Unfinished, u) })
		if at >= 0 {
			list = append(list, t.byRange[id][at])
		} else {
			list = append(list, &unfinishedTxn{Unfinished: u, due: s.Now().Add(timeout)})
		}
	}
	ks := base.KeyspaceID(v.Descriptor.KeyspaceId)
	for _, in := range v.Intents {
		add(txn.Unfinished{Keyspace: ks, Intent: in.Prepare}, time.Duration(in.Prepare.PatienceMicros)*time.Microsecond)
		list[len(list)-1].intent = in
	}
	for _, r := range v.Records.GetRecords() {
		add(txn.Unfinished{Keyspace: ks, Record: r}, txn.RecordTimeout)
	}
	t.byRange[id] = list
	if list == nil {
		delete(t.byRange, id)
	}
	if t.count.Swap(int64(len(t.byRange))) == 0 {
		select {
		case t.appeared <- struct{}{}:
		default:
		}
	}
}

// sameTxn reports whether a and b are the same intent or record. It compares IDs, because the pointers change when a
// replica is reloaded.
func sameTxn(a, b txn.Unfinished) bool {
	return eval.SameTxn(a.Intent.GetId(), b.Intent.GetId()) && eval.SameTxn(a.Record.GetId(), b.Record.GetId())
}
