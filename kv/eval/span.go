package eval

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// isUnbounded reports whether a range_end means "no upper bound". (Protobuf cannot distinguish an empty end from a
// missing one.)
func isUnbounded(end []byte) bool { return len(end) == 1 && end[0] == 0 }

// upperBound converts a non-empty range_end to an upper bound, which is nil if unbounded.
func upperBound(end []byte) []byte {
	if isUnbounded(end) {
		return nil
	}
	return end
}

// contains reports whether the range contains [key, end), or key alone if end is empty. An inverted span is empty and
// belongs to the range of its key.
func (e *Env) contains(key, end []byte) bool {
	if bytes.Compare(key, e.Start) < 0 {
		return false
	}
	if len(e.End) == 0 {
		return true
	}
	if isUnbounded(end) {
		return false
	}
	return bytes.Compare(key, e.End) < 0 && bytes.Compare(end, e.End) <= 0
}

// Within reports whether [start, end) contains all keys that any branch of a transaction may access. An empty end is
// the end of the keyspace.
func Within(t *pb.TxnRequest, start, end []byte) bool {
	return (&Env{Start: start, End: end}).containsTxn(t)
}

// Bounds returns the keys of a request as [start, end), where an empty end is the end of the keyspace. An inverted
// span, whose rangeEnd is not above key, is treated as key alone.
func Bounds(key, rangeEnd []byte) (start, end []byte) {
	if isUnbounded(rangeEnd) || bytes.Compare(key, rangeEnd) < 0 {
		return key, upperBound(rangeEnd)
	}
	return key, append(key[:len(key):len(key)], 0)
}

// containsTxn reports whether the range contains all keys that any branch of the transaction may access.
func (e *Env) containsTxn(t *pb.TxnRequest) bool {
	if len(e.Start) == 0 && len(e.End) == 0 {
		return true
	}
	for _, c := range t.GetCompare() {
		if !e.contains(c.GetKey(), c.GetRangeEnd()) {
			return false
		}
	}
	return e.containsOps(t.GetSuccess()) && e.containsOps(t.GetFailure())
}

func (e *Env) containsOps(ops []*pb.RequestOp) bool {
	for _, op := range ops {
		ok := true
		switch r := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			ok = e.contains(r.RequestRange.GetKey(), r.RequestRange.GetRangeEnd())
		case *pb.RequestOp_RequestPut:
			ok = e.contains(r.RequestPut.GetKey(), nil)
		case *pb.RequestOp_RequestDeleteRange:
			ok = e.contains(r.RequestDeleteRange.GetKey(), r.RequestDeleteRange.GetRangeEnd())
		case *pb.RequestOp_RequestTxn:
			ok = e.containsTxn(r.RequestTxn)
		}
		if !ok {
			return false
		}
	}
	return true
}
