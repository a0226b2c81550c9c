package eval

import (
	"github.com/tidwall/btree"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// writeSet is what a list of operations may write, in any branch of its nested transactions.
type writeSet struct {
	puts map[string]struct{}
	dels *intervals // nil: none
}

// checkOverlaps refuses operations that would put a key twice, or put and delete it, in one transaction. The two
// branches of a nested transaction exclude each other, so they may write the same keys. As in etcd, the deletes of a
// nested transaction do not conflict with the puts of earlier nested transactions in the same list.
func checkOverlaps(ops []*pb.RequestOp) (writeSet, error) {
	if !mayOverlap(ops) {
		return writeSetOf(ops), nil
	}
	var t writeSet
	for _, op := range ops {
		if r := op.GetRequestDeleteRange(); r != nil {
			t.delete(string(r.GetKey()), string(r.GetRangeEnd()))
		}
	}
	for _, op := range ops {
		r := op.GetRequestTxn()
		if r == nil {
			continue
		}
		then, err := checkOverlaps(r.GetSuccess())
		if err != nil {
			return t, err
		}
		otherwise, err := checkOverlaps(r.GetFailure())
		if err != nil {
			return t, err
		}
		if t.overlaps(then.puts) || t.overlaps(otherwise.puts) {
			return t, rpctypes.ErrGRPCDuplicateKey
		}
		t.merge(then)
		t.merge(otherwise)
	}
	for _, op := range ops {
		r := op.GetRequestPut()
		if r == nil {
			continue
		}
		if key := string(r.GetKey()); t.has(key) {
			return t, rpctypes.ErrGRPCDuplicateKey
		} else {
			t.put(key)
		}
	}
	return t, nil
}

// mayOverlap returns false for the common transactions with at most one write.
func mayOverlap(ops []*pb.RequestOp) bool {
	writes := 0
	for _, op := range ops {
		switch op.GetRequest().(type) {
		case *pb.RequestOp_RequestTxn:
			return true
		case *pb.RequestOp_RequestPut, *pb.RequestOp_RequestDeleteRange:
			writes++
		}
	}
	return writes > 1
}

func writeSetOf(ops []*pb.RequestOp) (t writeSet) {
	for _, op := range ops {
		switch r := op.GetRequest().(type) {
		case *pb.RequestOp_RequestPut:
			t.put(string(r.RequestPut.GetKey()))
		case *pb.RequestOp_RequestDeleteRange:
			t.delete(string(r.RequestDeleteRange.GetKey()), string(r.RequestDeleteRange.GetRangeEnd()))
		}
	}
	return t
}

func (t *writeSet) put(key string) {
	if t.puts == nil {
		t.puts = map[string]struct{}{}
	}
	t.puts[key] = struct{}{}
}

// delete adds [key, end), or only key if end is empty. As in etcd, an end of "\x00" is taken literally and is below
// every key.
func (t *writeSet) delete(key, end string) {
	if end == "" {
		end = key + "\x00"
	}
	if t.dels == nil {
		t.dels = &intervals{}
	}
	t.dels.add(key, end)
}

func (t *writeSet) has(key string) bool {
	_, ok := t.puts[key]
	return ok || t.dels.has(key)
}

func (t *writeSet) overlaps(puts map[string]struct{}) bool {
	if len(t.puts) == 0 && t.dels == nil {
		return false
	}
	for key := range puts {
		if t.has(key) {
			return true
		}
	}
	return false
}

// merge adds the writes of o. It may reuse the memory of o, so that a chain of nested transactions is not copied at
// each level.
func (t *writeSet) merge(o writeSet) {
	if t.puts == nil {
		t.puts = o.puts
	} else {
		for key := range o.puts {
			t.puts[key] = struct{}{}
		}
	}
	if t.dels == nil {
		t.dels = o.dels
	} else if o.dels != nil {
		o.dels.ends.Scan(func(begin, end string) bool {
			t.dels.add(begin, end)
			return true
		})
	}
}

// intervals is a set of strings, stored as disjoint, non-empty intervals.
type intervals struct{ ends btree.Map[string, string] } // begin → end

func (s *intervals) add(begin, end string) {
	if begin >= end {
		return
	}
	// Merge all intervals that overlap or touch the new one.
	s.ends.Descend(end, func(b, e string) bool {
		if e < begin {
			return false
		}
		begin, end = min(begin, b), max(end, e)
		return true
	})
	for {
		var b string
		found := false
		s.ends.Ascend(begin, func(k, _ string) bool {
			b, found = k, k <= end
			return false
		})
		if !found {
			break
		}
		s.ends.Delete(b)
	}
	s.ends.Set(begin, end)
}

func (s *intervals) has(key string) (found bool) {
	if s == nil {
		return false
	}
	s.ends.Descend(key, func(_, end string) bool {
		found = key < end
		return false
	})
	return found
}
