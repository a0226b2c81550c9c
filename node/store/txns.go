package store

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/txn"
)

// unfinishedTxns knows the age of the intents and records (RFC 18) in all local replicas. Followers take part, so that
// a new leader need not wait again.
type unfinishedTxns struct {
	appeared chan struct{} // capacity 1
	n        atomic.Int64  // number of ranges; an apply reads only this counter while there are none
	mu       sync.Mutex
	of       map[base.RangeID][]*unfinishedTxn
}

type unfinishedTxn struct {
	txn.Unfinished
	due        base.Instant
	recovering bool
}

// TxnsAppeared returns a channel that receives a value when the store has unfinished transactions again, after it had
// none.
func (s *Store) TxnsAppeared() <-chan struct{} { return s.txns.appeared }

// RecoverTxns calls start for each intent and record that is overdue in a range led here, unless an earlier recovery of
// it has not called done yet. It reports whether the store has any unfinished transactions, overdue or not.
func (s *Store) RecoverTxns(start func(u txn.Unfinished, done func())) bool {
	t := &s.txns
	var overdue []*unfinishedTxn
	t.mu.Lock()
	for _, id := range slices.Sorted(maps.Keys(t.of)) {
		if !s.Has(id) {
			delete(t.of, id)
			continue
		}
		st, _ := s.State(id)
		for _, u := range t.of[id] {
			if st.LeaderNode == s.node && !u.recovering && u.due <= s.Now() {
				u.recovering, overdue = true, append(overdue, u)
			}
		}
	}
	left := len(t.of)
	t.n.Store(int64(left))
	t.mu.Unlock()
	for _, u := range overdue {
		start(u.Unfinished, func() {
			t.mu.Lock()
			defer t.mu.Unlock()
			u.recovering = false
		})
	}
	return left > 0
}

// followTxns updates the unfinished transactions of a range, after entries were applied or the replica was loaded.
func (s *Store) followTxns(id base.RangeID, v *apply.View) {
	t := &s.txns
	if v == nil || v.Intent == nil && v.Records == nil && t.n.Load() == 0 {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	var list []*unfinishedTxn
	add := func(u txn.Unfinished, patience time.Duration) {
		at := slices.IndexFunc(t.of[id], func(o *unfinishedTxn) bool { return sameTxn(o.Unfinished, u) })
		if at >= 0 {
			list = append(list, t.of[id][at])
		} else {
			list = append(list, &unfinishedTxn{Unfinished: u, due: s.Now().Add(patience)})
		}
	}
	ks := base.KeyspaceID(v.Descriptor.KeyspaceId)
	if c := v.Intent.GetPrepare(); c != nil {
		add(txn.Unfinished{Keyspace: ks, Intent: c}, time.Duration(c.PatienceMicros)*time.Microsecond)
	}
	for _, r := range v.Records.GetRecords() {
		add(txn.Unfinished{Keyspace: ks, Record: r}, txn.RecordPatience)
	}
	if t.of[id] = list; list == nil {
		delete(t.of, id)
	}
	if t.n.Swap(int64(len(t.of))) == 0 {
		select {
		case t.appeared <- struct{}{}:
		default:
		}
	}
}

// sameTxn compares by IDs, because a replica that was loaded again has other pointers.
func sameTxn(a, b txn.Unfinished) bool {
	return a == b || proto.Equal(a.Intent.GetId(), b.Intent.GetId()) && proto.Equal(a.Record.GetId(), b.Record.GetId())
}
