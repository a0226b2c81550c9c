package multirange

import (
	"bytes"
	"errors"
	"math"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
)

// parts collects a read at one revision, which visits the ranges in key order.
type parts struct {
	req      *pb.RangeRequest
	revision int64
	key      []byte // start of the next part
	newest   int64
	kvs      []*mvccpb.KeyValue
	count    int64
}

func newParts(req *pb.RangeRequest, revision int64) parts {
	return parts{req: req, revision: revision, key: req.Key, newest: revision}
}

// nextPart returns the request for the next part.
func (r *Read) nextPart(find Find) []Request {
	p := &r.parts
	if r.mustRaise {
		return []Request{{Kind: BumpRevision, Key: p.key, Revision: p.revision}}
	}
	part := p.next()
	if d := find(p.key); d != nil && !reaches(d.End, r.req.RangeEnd) {
		part.RangeEnd = d.End
	}
	return []Request{{Kind: ReadPart, Key: p.key, Request: part}}
}

// next returns the read of the next range. A result in another order than by key is sorted and limited at the end, so
// its parts have no limit.
func (p *parts) next() *pb.RangeRequest {
	part := proto.CloneOf(p.req)
	part.Key, part.Revision, part.Serializable = p.key, p.revision, false
	switch {
	case !eval.InKeyOrder(p.req):
		part.Limit, part.SortOrder, part.SortTarget = 0, pb.RangeRequest_NONE, pb.RangeRequest_KEY
		part.KeysOnly = part.KeysOnly && p.req.SortTarget != pb.RangeRequest_VALUE
	case p.req.Limit > 0 && p.req.Limit < math.MaxInt64: // one more than that would overflow
		if part.Limit = p.req.Limit + 1 - int64(len(p.kvs)); part.Limit <= 0 {
			part.Limit, part.CountOnly = 0, true // the remaining keys are only counted
		}
	}
	return part
}

// onPart handles the response to a part.
func (r *Read) onPart(a *Request, x *Response) {
	var several *base.SeveralRanges
	switch {
	case errors.As(x.Err, &several):
		return // the range was split: the next request uses the updated cache
	case IsFutureRevision(x.Err) && !r.raised && r.req.Revision > 0:
		r.mustRaise = true
		return
	case isEtcdError(x.Err, rpctypes.ErrGRPCCompacted) && r.req.Revision == 0:
		r.phase = raising // retry with a new revision: the chosen one was compacted in the meantime
		r.fail(x.Err)
		return
	case x.Err != nil:
		r.end(nil, x.Err)
		return
	}
	p := &r.parts
	r.raised = false
	p.newest = max(p.newest, x.Response.Header.GetRevision())
	p.kvs, p.count = append(p.kvs, x.Response.Kvs...), p.count+x.Response.Count
	if !bytes.Equal(a.Request.RangeEnd, r.req.RangeEnd) {
		p.key = a.Request.RangeEnd
		return
	}
	resp := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: p.revision}, Kvs: p.kvs, Count: p.count}
	if r.req.Revision > 0 {
		resp.Header.Revision = p.newest
	}
	eval.Arrange(r.req, resp)
	r.end(resp, nil)
}
