package eval

import (
	"bytes"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// An intent is a range's part of a prepared transaction over several ranges (docs/design/transactions.md). It holds
// read locks and write locks. A write must wait for any lock on its keys. A read of the latest state must wait only for
// write locks.

// ErrLocked means that a command or read must wait until an intent is resolved. The command had no effect.
var ErrLocked = errors.New("a transaction over several ranges has locked the keys")

// blockedBy reports whether an intent matches, and then sets e.Blocker. It prefers the newest intent, which is likely
// to be resolved last.
func (e *Env) blockedBy(matches func(*kvpb.TxnIntent) bool) bool {
	for _, in := range slices.Backward(e.Intents) {
		if matches(in) {
			e.Blocker = in
			return true
		}
	}
	return false
}

// HasIntent reports whether the range has any intent. Like the other checks in this file, it then sets e.Blocker.
func (e *Env) HasIntent() bool { return e.ReachesCeiling(NoCeiling) }

// ReachesCeiling reports whether the range must not reach a revision yet, because an intent may commit at or below it.
func (e *Env) ReachesCeiling(revision int64) bool {
	return e.blockedBy(func(in *kvpb.TxnIntent) bool { return revision >= in.Ceiling })
}

// AtCeiling reports whether no revision is left for another write.
func (e *Env) AtCeiling() bool { return e.ReachesCeiling(int64(e.NextRevision())) }

// The two kinds of access to a key.
const (
	forRead  = false
	forWrite = true
)

// locked reports whether an access to the keys of a request conflicts with a lock.
func (e *Env) locked(key, rangeEnd []byte, write bool) bool {
	start, end := Bounds(key, rangeEnd)
	conflicts := func(l *kvpb.TxnLock) bool {
		return (write || l.Write) && before(start, l.End) && before(l.Start, end)
	}
	return e.blockedBy(func(in *kvpb.TxnIntent) bool { return slices.ContainsFunc(in.Locks, conflicts) })
}

// before reports whether key lies before the end of a span.
func before(key, end []byte) bool { return len(end) == 0 || bytes.Compare(key, end) < 0 }

// readLocked reports whether a read must wait. A read at an explicit revision need not wait, because the transaction
// will commit above every revision that the range has reached.
func (e *Env) readLocked(req *pb.RangeRequest) bool {
	return e.Intents != nil && req.GetRevision() <= 0 && e.locked(req.GetKey(), req.GetRangeEnd(), forRead)
}

func (e *Env) putLocked(req *pb.PutRequest) bool {
	return e.locked(req.GetKey(), nil, forWrite) || e.IntentRevokes(req.GetLease())
}

// IntentRevokes reports whether an intent revokes the lease, and so will delete the lease's keys.
func (e *Env) IntentRevokes(lease int64) bool {
	return e.blockedBy(func(in *kvpb.TxnIntent) bool {
		return in.Prepare.Detach != nil && in.Prepare.Detach.Id == lease
	})
}

// txnLocked reports whether any branch of a transaction must wait.
func (e *Env) txnLocked(t *pb.TxnRequest) bool {
	compareLocked := func(c *pb.Compare) bool { return e.locked(c.GetKey(), c.GetRangeEnd(), forRead) }
	return slices.ContainsFunc(t.GetCompare(), compareLocked) || anyOp(t, func(op *pb.RequestOp) bool {
		switch r := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			return e.readLocked(r.RequestRange)
		case *pb.RequestOp_RequestPut:
			return e.putLocked(r.RequestPut)
		case *pb.RequestOp_RequestDeleteRange:
			return e.locked(r.RequestDeleteRange.GetKey(), r.RequestDeleteRange.GetRangeEnd(), forWrite)
		}
		return slices.ContainsFunc(op.GetRequestTxn().GetCompare(), compareLocked)
	})
}

// LeaseLocked reports whether the revocation of a lease must wait for an intent.
func LeaseLocked(r engine.Reader, env *Env, lease int64) (locked bool, err error) {
	locked = env.AtCeiling() || env.IntentRevokes(lease) || env.blockedBy(func(in *kvpb.TxnIntent) (uses bool) {
		uses, err = usesLease(r, env, in, lease)
		return uses || err != nil
	})
	return locked, err
}

// usesLease reports whether an intent may attach a key to a lease, or has locked one of the lease's keys.
func usesLease(r engine.Reader, env *Env, in *kvpb.TxnIntent, lease int64) (locked bool, err error) {
	locked = slices.Contains(in.Leases, lease)
	for _, l := range in.Locks {
		if locked || err != nil {
			break
		}
		span := keys.RangeLeaseKeySpan(env.Range, lease, l.Start)
		err = walk(r, span, func(it engine.Iterator) (more bool, err error) {
			_, key, _ := keys.LeaseOf(it.Key())
			locked = before(key, l.End)
			return false, nil
		})
	}
	return locked, err
}

// addLocks records in the intent which keys and leases are used by part, this range's share of the transaction.
func addLocks(intent *kvpb.TxnIntent, part *pb.TxnRequest) {
	add := func(key, rangeEnd []byte, write bool) {
		if start, end := Bounds(key, rangeEnd); len(key) > 0 {
			intent.Locks = append(intent.Locks, &kvpb.TxnLock{Start: start, End: end, Write: write})
		}
	}
	for _, c := range part.Compare {
		add(c.Key, c.RangeEnd, forRead)
	}
	for _, op := range part.Success {
		switch r := op.Request.(type) {
		case *pb.RequestOp_RequestRange:
			add(r.RequestRange.Key, r.RequestRange.RangeEnd, forRead)
		case *pb.RequestOp_RequestPut:
			add(r.RequestPut.Key, nil, forWrite)
			if id := r.RequestPut.Lease; id != 0 {
				intent.Leases = append(intent.Leases, id)
			}
		case *pb.RequestOp_RequestDeleteRange:
			add(r.RequestDeleteRange.Key, r.RequestDeleteRange.RangeEnd, forWrite)
		}
	}
}

// lockLease adds write locks on the keys of a lease to an intent.
func lockLease(r engine.Reader, env *Env, intent *kvpb.TxnIntent, lease int64) error {
	attached, next, err := ReadLeaseKeys(r, env, lease, nil, maxLeaseLocks)
	for _, key := range attached {
		start, end := Bounds(key, nil)
		intent.Locks = append(intent.Locks, &kvpb.TxnLock{Start: start, End: end, Write: true})
	}
	if next != nil {
		intent.Locks = append(intent.Locks, &kvpb.TxnLock{Start: next, End: env.End, Write: true})
	}
	return err
}
