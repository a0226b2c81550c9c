package txn

import (
	"bytes"
	"cmp"
	"errors"
	"math"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
)

// parts accumulates the result of a read at a fixed revision. The read visits the ranges in key order, and a part is
// its request to one range.
type parts struct {
	req         *pb.RangeRequest
	revision    int64
	key         []byte // start of the next part
	maxRevision int64
	kvs         []*mvccpb.KeyValue
	count       int64
	keptBytes   int // eval.ReadBytes of kvs
}

func newParts(req *pb.RangeRequest, revision int64) parts {
	return parts{req: req, revision: revision, key: req.Key, maxRevision: revision}
}

// nextPart returns the request for the next part.
func (r *Read) nextPart(find FindRanges) []ReadRequest {
	p := &r.parts
	if r.mustRaise {
		return []ReadRequest{{Kind: BumpRevision, Key: p.key, Revision: p.revision}}
	}
	part := p.next()
	if d := find(p.key); d != nil && !reaches(d.End, r.req.RangeEnd) {
		part.RangeEnd = d.End
	}
	return []ReadRequest{{Kind: ReadPart, Key: p.key, Request: part}}
}

// next returns the request for the next range. If the client wants an order other than by key, each range returns its
// first pairs in that order, and the result is sorted and limited again after each.
func (p *parts) next() *pb.RangeRequest {
	part := proto.CloneOf(p.req)
	part.Key, part.Revision, part.Serializable = p.key, p.revision, false
	switch {
	case !eval.InKeyOrder(p.req):
		part.Limit, part.SortOrder, part.SortTarget = 0, pb.RangeRequest_NONE, pb.RangeRequest_KEY
		part.KeysOnly = part.KeysOnly && p.req.SortTarget != pb.RangeRequest_VALUE
		if p.req.Limit > 0 && p.req.Limit < math.MaxInt64 {
			part.Limit, part.SortTarget = p.req.Limit+1, p.req.SortTarget
			part.SortOrder = cmp.Or(p.req.SortOrder, pb.RangeRequest_ASCEND)
		}
	case p.req.Limit > 0 && p.req.Limit < math.MaxInt64: // Limit+1 must not overflow
		part.Limit = p.req.Limit + 1 - int64(len(p.kvs))
		if part.Limit <= 0 {
			part.Limit, part.CountOnly = 0, true // the remaining keys are only counted
		}
	}
	return part
}

// dropSurplus keeps only as many pairs of a sorted read as a single part may return.
func (p *parts) dropSurplus(part *pb.RangeRequest) {
	if eval.InKeyOrder(p.req) || part.Limit == 0 {
		return
	}
	best := &pb.RangeResponse{Kvs: p.kvs}
	eval.SortAndLimit(part, best)
	clear(p.kvs[len(best.Kvs):])
	p.kvs, p.keptBytes = best.Kvs, eval.ReadBytes(best)
}

// KeptBytes returns the size of the pairs that the read has received and not dropped, as eval.ReadBytes counts it.
func (r *Read) KeptBytes() int { return r.parts.keptBytes }

// onPart handles the response to a part.
func (r *Read) onPart(req *ReadRequest, result *ReadResponse) {
	var several *base.SeveralRanges
	switch {
	case errors.As(result.Err, &several):
		return // the range was split: the next request uses the updated cache
	case IsFutureRevision(result.Err) && !r.raised && r.req.Revision > 0:
		r.mustRaise = true
		return
	case errors.Is(result.Err, rpctypes.ErrGRPCCompacted) && r.req.Revision == 0:
		r.phase = raising // retry with a new revision: the chosen one was compacted in the meantime
		r.failAttempt(result.Err)
		r.parts = parts{}
		return
	case result.Err != nil:
		r.end(nil, result.Err)
		return
	}
	p := &r.parts
	r.raised = false
	p.maxRevision = max(p.maxRevision, result.Response.Header.GetRevision())
	p.kvs, p.count = append(p.kvs, result.Response.Kvs...), p.count+result.Response.Count
	p.keptBytes += eval.ReadBytes(result.Response)
	p.dropSurplus(req.Request)
	if !bytes.Equal(req.Request.RangeEnd, r.req.RangeEnd) {
		p.key = req.Request.RangeEnd
		return
	}
	resp := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: p.revision}, Kvs: p.kvs, Count: p.count}
	if r.req.Revision > 0 {
		resp.Header.Revision = p.maxRevision
	}
	eval.SortAndLimit(r.req, resp)
	r.end(resp, nil)
}
