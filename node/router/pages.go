package router

import (
	"bytes"
	"context"
	"errors"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/store"
)

// A long read is split into pages. A page lies in one range, and its cost is proportional to its size. The first page
// determines one revision for all ranges of the span (multirange.go), and the caller passes that revision for the next
// pages. A range that has not reached the revision is raised to it first, so that no later write falls into the
// snapshot. Splits and merges in the meantime only change where pages end.

// Page reads the start of a span in key order, and returns the start of the next page, or nil after the last one. If
// the request has no revision, the response header has the one that was used. The count covers only the keys up to the
// end of the page.
func (r *Router) Page(
	ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest,
) (*pb.RangeResponse, []byte, error) {
	fixed := int64(0)
	for {
		page := &onePage{router: r, keyspace: ks, req: req}
		err := page.read(ctx)
		var several *base.SeveralRanges
		switch {
		case errors.As(err, &several):
			continue // the range was split; its new descriptor is in the cache
		case errors.Is(err, errNeedsRevision):
			if fixed, err = r.FixRevision(ctx, ks, req); err != nil {
				return nil, nil, err
			}
			req = proto.CloneOf(req)
			req.Revision = fixed
			continue
		case err != nil:
			return nil, nil, err
		}
		if fixed > 0 {
			page.out.Header.Revision = fixed
		}
		return page.out, page.next(), nil
	}
}

// errNeedsRevision means that the span covers several ranges and the request has no revision.
var errNeedsRevision = errors.New("no revision")

// onePage is the state of reading one page.
type onePage struct {
	router   *Router
	keyspace base.KeyspaceID
	req      *pb.RangeRequest

	out            *pb.RangeResponse
	nextRangeStart []byte // end of the range's part of the span, if the span continues after it
}

func (p *onePage) read(ctx context.Context) error {
	err := p.attempt(ctx)
	if p.req.Revision > 0 && p.router.mayBeBehind(ctx, p.keyspace, err) {
		if err = p.router.BumpRevision(ctx, p.keyspace, p.req.Key, p.req.Revision); err == nil {
			err = p.attempt(ctx)
		}
	}
	return err
}

func (p *onePage) attempt(ctx context.Context) error {
	if p.req.Serializable {
		if id, ok := p.router.localRange(p.keyspace, p.req.Key); ok {
			if served, err := p.readLocal(ctx, id); served {
				return err
			}
		}
	}
	return p.router.withRetries(ctx, p.keyspace, p.req.Key, func(to target) error {
		pageReq, err := p.requestFor(to.desc)
		if err != nil {
			return err
		}
		return p.router.readAt(ctx, p.router.preferLocal(to), pageReq, p.out)
	})
}

// readLocal reads from the local replica without ReadIndex. It returns false if the replica's bounds differ from the
// cached descriptor, or if the replica has not reached the revision.
func (p *onePage) readLocal(ctx context.Context, id base.RangeID) (bool, error) {
	desc := p.router.routes.find(p.keyspace, p.req.Key)
	if desc == nil || base.RangeID(desc.RangeId) != id {
		return false, nil
	}
	pageReq, err := p.requestFor(desc)
	if err != nil {
		return true, err
	}
	err = p.router.store.ReadCharged(id, pageReq, p.out, memory.AccountOf(ctx))
	var moved *base.RangeMoved
	return !errors.As(err, &moved) && !txn.IsFutureRevision(err), err
}

// requestFor returns the request for that part of the span which lies in the range.
func (p *onePage) requestFor(desc *metapb.RangeDescriptor) (*kvpb.PageRequest, error) {
	part := proto.CloneOf(p.req)
	p.out, p.nextRangeStart = &pb.RangeResponse{}, nil
	if endsWithin(desc, part.RangeEnd) {
		if part.Revision <= 0 {
			return nil, errNeedsRevision
		}
		part.RangeEnd, p.nextRangeStart = desc.End, desc.End
	}
	return pageRequest(part, uint64(store.PageBytes))
}

// endsWithin reports whether a range ends before the end of a request that starts in it.
func endsWithin(desc *metapb.RangeDescriptor, end []byte) bool {
	return len(desc.End) > 0 && len(end) > 0 && (txn.IsToEnd(end) || bytes.Compare(desc.End, end) < 0)
}

func pageRequest(req *pb.RangeRequest, maxBytes uint64) (*kvpb.PageRequest, error) {
	raw, err := proto.Marshal(req)
	return &kvpb.PageRequest{Range: raw, MostBytes: maxBytes}, err
}

// next returns the start of the next page.
func (p *onePage) next() []byte {
	if n := len(p.out.Kvs); p.out.More && n > 0 {
		return append(bytes.Clone(p.out.Kvs[n-1].Key), 0)
	}
	return p.nextRangeStart
}
