package eval

import (
	"bytes"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

// errNotReadOnly reports a bug in the caller: a transaction that may write must go through the log.
var errNotReadOnly = errors.New("a transaction that may write was given to ReadTxn")

// ErrResponseTooLarge is the error of a read-only transaction whose reads exceed MaxTxnReadBytes. etcd has no error for
// a response that is too large, so Cairn reuses etcd's error for a request that is too large.
var ErrResponseTooLarge = rpctypes.ErrGRPCRequestTooLarge

// ReadTxn evaluates a read-only transaction. See Range for the requirements on the reader.
func ReadTxn(r engine.Reader, env *Env, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	if !IsReadOnly(req) {
		return nil, errNotReadOnly
	}
	if !env.containsTxn(req) {
		return nil, ErrOutOfSpan
	}
	if env.Intents != nil && env.txnLocked(req) {
		return nil, ErrLocked
	}
	v := newView(r, env)
	x := execution{view: &v, env: env}
	resp, err := x.txn(req, true /* respond */)
	if cerr := v.finder.close(); err == nil && cerr != nil {
		return nil, cerr
	}
	return resp, err
}

// IsReadOnly reports whether neither branch of a transaction can write.
func IsReadOnly(t *pb.TxnRequest) bool { return readOnly(t.GetSuccess()) && readOnly(t.GetFailure()) }

func readOnly(ops []*pb.RequestOp) bool {
	for _, op := range ops {
		switch r := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
		case *pb.RequestOp_RequestTxn:
			if !IsReadOnly(r.RequestTxn) {
				return false
			}
		default:
			return false
		}
	}
	return true
}

// MayPut reports whether a transaction may put a key, in any branch.
func MayPut(t *pb.TxnRequest) bool {
	return anyOp(t, func(op *pb.RequestOp) bool { return op.GetRequestPut() != nil })
}

// MayDeleteSpan reports whether a transaction may delete a span of keys, in any branch.
func MayDeleteSpan(t *pb.TxnRequest) bool {
	return anyOp(t, func(op *pb.RequestOp) bool { return len(op.GetRequestDeleteRange().GetRangeEnd()) > 0 })
}

func anyOp(t *pb.TxnRequest, matches func(*pb.RequestOp) bool) bool {
	found := func(op *pb.RequestOp) bool {
		nested := op.GetRequestTxn()
		return matches(op) || nested != nil && anyOp(nested, matches)
	}
	return slices.ContainsFunc(t.GetSuccess(), found) || slices.ContainsFunc(t.GetFailure(), found)
}

// branch is the Success or the Failure list of a transaction, whichever the comparisons chose. nested holds the chosen
// branch of each nested transaction, in order.
type branch struct {
	succeeded bool
	ops       []*pb.RequestOp
	nested    []*branch
}

// execution runs a transaction in three phases: choose, check, execute.
type execution struct {
	*view
	env       *Env
	write     *write // nil for a read-only transaction
	readBytes int    // size of the keys and values that its reads have collected
}

func (x *execution) txn(req *pb.TxnRequest, respond bool) (*pb.TxnResponse, error) {
	b, err := x.choose(req)
	if err != nil {
		return nil, err
	}
	if _, err := x.check(b, nil); err != nil {
		return nil, err
	}
	resp, err := x.execute(b, respond)
	if err != nil || resp == nil {
		return nil, err
	}
	// The headers of nested responses stay empty.
	resp.Header.Revision = int64(x.current)
	return resp, nil
}

// choose evaluates all comparisons, including those of chosen nested transactions, before anything is written.
func (x *execution) choose(req *pb.TxnRequest) (*branch, error) {
	ok, err := x.compareAll(req.GetCompare())
	if err != nil {
		return nil, err
	}
	b := &branch{succeeded: ok, ops: req.GetFailure()}
	if ok {
		b.ops = req.GetSuccess()
	}
	for _, op := range b.ops {
		if r, ok := op.GetRequest().(*pb.RequestOp_RequestTxn); ok {
			nested, err := x.choose(r.RequestTxn)
			if err != nil {
				return nil, err
			}
			b.nested = append(b.nested, nested)
		}
	}
	return b, nil
}

// span is a span of user keys: [key, end), a single key if end is empty, and unbounded if isUnbounded(end).
type span struct{ key, end []byte }

func (s span) has(key []byte) bool {
	if len(s.end) == 0 {
		return bytes.Equal(s.key, key)
	}
	return bytes.Compare(s.key, key) <= 0 && (isUnbounded(s.end) || bytes.Compare(key, s.end) < 0)
}

// check validates each operation, in order, against the state before the transaction. deleted lists the spans that
// earlier operations delete; check returns that list with the branch's deletions added.
func (x *execution) check(b *branch, deleted []span) ([]span, error) {
	nested := b.nested
	for _, op := range b.ops {
		var err error
		switch r := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			err = x.checkRevision(r.RequestRange)
		case *pb.RequestOp_RequestPut:
			if err = x.checkPut(r.RequestPut); err == nil && needsPrevious(r.RequestPut) {
				for _, d := range deleted {
					if d.has(r.RequestPut.GetKey()) {
						return nil, rpctypes.ErrGRPCKeyNotFound
					}
				}
			}
		case *pb.RequestOp_RequestDeleteRange:
			deleted = append(deleted, span{r.RequestDeleteRange.GetKey(), r.RequestDeleteRange.GetRangeEnd()})
			err = x.write.checkPrevKVSize(r.RequestDeleteRange)
		case *pb.RequestOp_RequestTxn:
			deleted, err = x.check(nested[0], deleted)
			nested = nested[1:]
		}
		if err != nil {
			return nil, err
		}
	}
	return deleted, nil
}

// checkRevision validates the revision of a read in a transaction. As in etcd, a negative revision can fail as
// compacted here, whereas a plain read takes it to mean the latest revision.
func (x *execution) checkRevision(req *pb.RangeRequest) error {
	switch rev := base.Revision(req.GetRevision()); {
	case rev == 0:
		return nil
	case rev > x.current:
		return rpctypes.ErrGRPCFutureRev
	case rev < x.compacted:
		return rpctypes.ErrGRPCCompacted
	}
	return nil
}

func (x *execution) checkPut(req *pb.PutRequest) error {
	if err := x.write.applier.checkLease(x.env, req.GetLease(), req.GetKey()); err != nil || !needsPrevious(req) {
		return err
	}
	_, ok, err := x.finder.findLive(x.keyspace, req.GetKey(), newest)
	if err == nil && !ok {
		err = rpctypes.ErrGRPCKeyNotFound
	}
	return err
}

func needsPrevious(req *pb.PutRequest) bool { return req.GetIgnoreValue() || req.GetIgnoreLease() }

// execute runs the checked operations of a branch. It returns nil if respond is false.
func (x *execution) execute(b *branch, respond bool) (*pb.TxnResponse, error) {
	var resp *pb.TxnResponse
	if respond {
		resp = &pb.TxnResponse{Header: &pb.ResponseHeader{}, Succeeded: b.succeeded}
		resp.Responses = make([]*pb.ResponseOp, len(b.ops))
	}
	nested := b.nested
	for i, op := range b.ops {
		answer := &pb.ResponseOp{}
		var err error
		switch r := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			if respond {
				var a *pb.RangeResponse
				a, err = x.read(r.RequestRange)
				answer.Response = &pb.ResponseOp_ResponseRange{ResponseRange: a}
			}
		case *pb.RequestOp_RequestPut:
			var a *pb.PutResponse
			a, err = x.write.put(r.RequestPut, respond)
			answer.Response = &pb.ResponseOp_ResponsePut{ResponsePut: a}
		case *pb.RequestOp_RequestDeleteRange:
			var a *pb.DeleteRangeResponse
			a, err = x.write.deleteRange(r.RequestDeleteRange, respond)
			answer.Response = &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: a}
		case *pb.RequestOp_RequestTxn:
			var a *pb.TxnResponse
			a, err = x.execute(nested[0], respond)
			answer.Response = &pb.ResponseOp_ResponseTxn{ResponseTxn: a}
			nested = nested[1:]
		}
		if err != nil {
			return nil, err
		}
		if respond {
			resp.Responses[i] = answer
		}
	}
	return resp, nil
}

// read executes a read. If the response is too large, a read-only transaction fails. A transaction with writes must
// continue, because the other replicas build no response, do not notice the limit, and apply the writes.
func (x *execution) read(req *pb.RangeRequest) (resp *pb.RangeResponse, err error) {
	err = ErrResponseTooLarge
	if x.readBytes <= MaxTxnReadBytes {
		resp, err = x.readRange(req)
	}
	if err == ErrResponseTooLarge && x.write != nil {
		x.env.ResponseTooLarge = true
		return nil, nil
	}
	x.readBytes += ReadBytes(resp)
	return resp, err
}
