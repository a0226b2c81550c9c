package txn

import (
	"bytes"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
)

// program implements work for a client's transaction. The ranges receive the comparisons and operations as two flat
// lists. Only the coordinator knows to which branch each belongs.
type program struct {
	req      *pb.TxnRequest
	compares []*pb.Compare
	ops      []*pb.RequestOp // without nested transactions

	// Set by decide.
	response *pb.TxnResponse
	chosen   []*pb.RequestOp
	answers  []*pb.ResponseOp // for each chosen operation, its place in response
}

func newProgram(req *pb.TxnRequest) *program {
	p := &program{req: req}
	p.add(req)
	return p
}

func (p *program) add(t *pb.TxnRequest) {
	p.compares = append(p.compares, t.GetCompare()...)
	for _, op := range slices.Concat(t.GetSuccess(), t.GetFailure()) {
		if nested, ok := op.Request.(*pb.RequestOp_RequestTxn); ok {
			p.add(nested.RequestTxn)
		} else {
			p.ops = append(p.ops, op)
		}
	}
}

// keysOf returns the key and the range end of an operation.
func keysOf(op *pb.RequestOp) (key, rangeEnd []byte) {
	switch r := op.Request.(type) {
	case *pb.RequestOp_RequestRange:
		return r.RequestRange.Key, r.RequestRange.RangeEnd
	case *pb.RequestOp_RequestDeleteRange:
		return r.RequestDeleteRange.Key, r.RequestDeleteRange.RangeEnd
	}
	return op.GetRequestPut().GetKey(), nil
}

func (p *program) spans() (spans []span) {
	add := func(key, rangeEnd []byte) {
		start, end := eval.Bounds(key, rangeEnd)
		spans = append(spans, span{start, end})
	}
	for _, c := range p.compares {
		add(c.Key, c.RangeEnd)
	}
	for _, op := range p.ops {
		add(keysOf(op))
	}
	return spans
}

// fill clips all comparisons and operations to the range of c. Those outside the range become empty placeholders, so
// that their indexes are the same in all parts.
func (p *program) fill(c *kvpb.TxnPrepare) (err error) {
	part := &pb.TxnRequest{}
	for _, whole := range p.compares {
		cut := &pb.Compare{}
		if key, end := clip(c, whole.Key, whole.RangeEnd); key != nil {
			cut = &pb.Compare{
				Key:         key,
				RangeEnd:    end,
				Result:      whole.Result,
				Target:      whole.Target,
				TargetUnion: whole.TargetUnion,
			}
		}
		part.Compare = append(part.Compare, cut)
	}
	for _, op := range p.ops {
		part.Success = append(part.Success, clipOp(c, op))
	}
	c.Part, err = proto.Marshal(part)
	return err
}

// clip returns those keys of a request that belong to a part, or nil if none does.
func clip(c *kvpb.TxnPrepare, key, rangeEnd []byte) (_, _ []byte) {
	start, end := eval.Bounds(key, rangeEnd)
	if !desc.EndAfter(end, c.Start) || !desc.EndAfter(c.End, start) {
		return nil, nil
	}
	if len(c.End) > 0 && desc.EndAfter(end, c.End) {
		rangeEnd = c.End
	}
	return maxKey(key, c.Start), rangeEnd
}

// clipOp restricts op to the keys in the range of c. It returns an empty operation if op has no keys there.
func clipOp(c *kvpb.TxnPrepare, op *pb.RequestOp) *pb.RequestOp {
	key, end := keysOf(op)
	key, end = clip(c, key, end)
	if key == nil {
		return &pb.RequestOp{}
	}
	if op.GetRequestPut() != nil {
		return op
	}
	op = proto.CloneOf(op)
	if d := op.GetRequestDeleteRange(); d != nil {
		d.Key, d.RangeEnd = key, end
		return op
	}
	r := op.GetRequestRange()
	whole := bytes.Equal(r.Key, key) && bytes.Equal(r.RangeEnd, end)
	if !whole && r.SortOrder == pb.RangeRequest_NONE { // otherwise the range would apply the limit before it sorts
		r.SortOrder = pb.RangeRequest_ASCEND
	}
	r.Key, r.RangeEnd = key, end
	r.KeysOnly = r.KeysOnly && r.SortTarget != pb.RangeRequest_VALUE // the coordinator sorts again
	return op
}

func (p *program) decide(prepared []*kvpb.TxnPrepareResponse) (ops []uint32, writes bool, err error) {
	p.chosen, p.answers = nil, nil
	p.response = p.choose(p.req, func(c *pb.Compare) bool {
		var result kvpb.CompareResult
		i := slices.Index(p.compares, c)
		for _, r := range prepared {
			result = max(result, r.Compares[i]) // a failure in any range outranks a success in another
		}
		return eval.Holds(c, result)
	})
	for _, op := range p.chosen {
		i := uint32(slices.Index(p.ops, op))
		for _, r := range prepared {
			if at := slices.IndexFunc(r.Refusals, func(x *kvpb.TxnRefusal) bool { return x.Op == i }); at >= 0 {
				return nil, false, eval.RefusalError(r.Refusals[at])
			}
		}
		ops, writes = append(ops, i), writes || op.GetRequestRange() == nil
	}
	if eval.PutNeedsDeletedKey(p.chosen) {
		return nil, false, rpctypes.ErrGRPCKeyNotFound
	}
	return ops, writes, nil
}

// choose follows the branches that the comparisons select, and returns a response with empty answers.
func (p *program) choose(t *pb.TxnRequest, holds func(*pb.Compare) bool) *pb.TxnResponse {
	resp := &pb.TxnResponse{Header: &pb.ResponseHeader{}}
	resp.Succeeded = !slices.ContainsFunc(t.GetCompare(), func(c *pb.Compare) bool { return !holds(c) })
	branch := t.GetFailure()
	if resp.Succeeded {
		branch = t.GetSuccess()
	}
	for _, op := range branch {
		answer := &pb.ResponseOp{}
		if nested, ok := op.Request.(*pb.RequestOp_RequestTxn); ok {
			answer.Response = &pb.ResponseOp_ResponseTxn{ResponseTxn: p.choose(nested.RequestTxn, holds)}
		} else {
			p.chosen, p.answers = append(p.chosen, op), append(p.answers, answer)
		}
		resp.Responses = append(resp.Responses, answer)
	}
	return resp
}
