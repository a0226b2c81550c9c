package txn_test

import (
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
)

// keys are all keys of the model. Ranges split at any of them.
const keys = "abcdef"

// The leases of the model, anchored after "b" and "d". The first ends by a transaction, the second range by range.
const (
	atomicLease  = int64('b') << 56
	gradualLease = int64('d') << 56
)

// requests draws requests of all kinds. They do not depend on revisions, which differ between one range and several.
type requests struct {
	*base.Rand
	values int
}

func (r *requests) intn(n int) int   { return int(r.Int63n(int64(n))) }
func (r *requests) oneIn(n int) bool { return r.intn(n) == 0 }
func (r *requests) key() []byte      { return []byte{keys[r.intn(len(keys))]} }

// span returns a single key, or a span that may be inverted or unbounded.
func (r *requests) span() (key, end []byte) {
	key = r.key()
	switch r.intn(8) {
	case 0:
		end = []byte{0}
	case 1, 2:
		end = r.key()
	}
	return key, end
}

func (r *requests) put() *pb.PutRequest {
	r.values++
	req := &pb.PutRequest{Key: r.key(), Value: fmt.Appendf(nil, "%d.%d", r.intn(10), r.values), PrevKv: r.oneIn(3)}
	switch r.intn(16) {
	case 0:
		req.Value, req.IgnoreValue = nil, true
	case 1:
		req.IgnoreLease = true
	case 2, 3, 4:
		req.Lease = atomicLease
	case 5, 6, 7:
		req.Lease = gradualLease
	}
	return req
}

func (r *requests) deletion() *pb.DeleteRangeRequest {
	key, end := r.span()
	return &pb.DeleteRangeRequest{Key: key, RangeEnd: end, PrevKv: r.oneIn(2)}
}

func (r *requests) read() *pb.RangeRequest {
	key, end := r.span()
	req := &pb.RangeRequest{Key: key, RangeEnd: end, Limit: r.Int63n(3), KeysOnly: r.oneIn(4), CountOnly: r.oneIn(8)}
	if r.oneIn(2) {
		req.SortOrder = pb.RangeRequest_SortOrder(1 + r.intn(2))
		req.SortTarget = []pb.RangeRequest_SortTarget{
			pb.RangeRequest_KEY, pb.RangeRequest_VERSION, pb.RangeRequest_VALUE,
		}[r.intn(3)]
	}
	return req
}

func (r *requests) compare() *pb.Compare {
	key, end := r.span()
	c := &pb.Compare{Key: key, RangeEnd: end, Result: pb.Compare_CompareResult(r.intn(4))}
	if r.oneIn(2) {
		c.Target, c.TargetUnion = pb.Compare_VERSION, &pb.Compare_Version{Version: r.Int63n(3)}
	} else {
		c.Target, c.TargetUnion = pb.Compare_VALUE, &pb.Compare_Value{Value: []byte{'5'}}
	}
	return c
}

// txn returns a valid transaction with up to size operations in a branch.
func (r *requests) txn(size int) *pb.TxnRequest {
	for {
		if t := r.anyTxn(size); eval.FirstKey(t) != nil && eval.CheckTxn(t, eval.DefaultLimits()) == nil {
			return t
		}
	}
}

// sparseTxn returns a transaction on a few single keys. They have suffixes, so each range has several of them.
func (r *requests) sparseTxn() *pb.TxnRequest {
	suffixed := func(key byte) []byte { return []byte{key, '0' + byte(r.intn(3))} }
	t := &pb.TxnRequest{Compare: []*pb.Compare{r.compare()}}
	t.Compare[0].Key, t.Compare[0].RangeEnd = suffixed(r.key()[0]), nil
	for _, key := range []byte(keys) {
		r.values++
		put := &pb.PutRequest{Key: suffixed(key), Value: fmt.Append(nil, r.values), PrevKv: r.oneIn(2)}
		branch := []*[]*pb.RequestOp{&t.Success, &t.Failure, nil, nil}[r.intn(4)]
		if branch != nil {
			*branch = append(*branch, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
		}
	}
	return t
}

func (r *requests) anyTxn(size int) *pb.TxnRequest {
	t := &pb.TxnRequest{}
	for range r.intn(min(size, 2) + 1) {
		t.Compare = append(t.Compare, r.compare())
	}
	for _, branch := range []*[]*pb.RequestOp{&t.Success, &t.Failure} {
		for range r.intn(size + 1) {
			op := &pb.RequestOp{}
			switch x := r.intn(10); {
			case x < 5:
				op.Request = &pb.RequestOp_RequestPut{RequestPut: r.put()}
			case x < 8:
				op.Request = &pb.RequestOp_RequestRange{RequestRange: r.read()}
			case x < 9:
				op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r.deletion()}
			default:
				op.Request = &pb.RequestOp_RequestTxn{RequestTxn: r.anyTxn(size - 1)}
			}
			*branch = append(*branch, op)
		}
	}
	return t
}

// withoutRevisions returns a copy of a response in which all revisions are cleared.
func withoutRevisions(m proto.Message) proto.Message {
	if m == nil {
		return nil
	}
	m = proto.Clone(m)
	clearRevisions(m.ProtoReflect())
	return m
}

func clearRevisions(m protoreflect.Message) {
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case strings.HasSuffix(string(f.Name()), "revision"):
			m.Clear(f)
		case f.Message() != nil && f.IsList():
			for i := range v.List().Len() {
				clearRevisions(v.List().Get(i).Message())
			}
		case f.Message() != nil:
			clearRevisions(v.Message())
		}
		return true
	})
}
