package etcdapi

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/node/store"
)

// RangeStream returns the result of Range in pieces. The first page fixes the revision for all further ones. Each key
// is read once: the count is the sum of all pages, and only keys beyond the limit are counted separately. Sort orders
// other than ascending keys need the whole result at once.
func (s *kvService) RangeStream(req *pb.RangeRequest, out grpc.ServerStreamingServer[pb.RangeStreamResponse]) error {
	if err := eval.CheckRange(req); err != nil {
		return err
	}
	defer s.api.SetRouteTrailer(out.Context(), req)
	room := out.Context().Value(roomKey{}).(Room)
	defer room.Cancel()
	if req.CountOnly || !isKeyOrder(req) {
		result, err := room.Read(out.Context(), req, func(ctx context.Context) (any, error) {
			return s.Range(ctx, req)
		})
		if err != nil {
			return err
		}
		resp := result.(*pb.RangeResponse)
		return sendChunks(out, resp.Kvs, &pb.RangeResponse{Header: resp.Header, More: resp.More, Count: resp.Count})
	}
	ks := Keyspace(out.Context())
	if err := hideSecrets(ks, req.Key, &req.RangeEnd); err != nil {
		return err
	}
	r := &rangeStream{api: s.api, keyspace: ks, out: out, room: room, page: proto.CloneOf(req), limit: req.Limit}
	for {
		if more, err := r.next(); err != nil || !more {
			return err
		}
	}
}

// rangeStream is the state of a RangeStream call.
type rangeStream struct {
	api      *API
	keyspace base.KeyspaceID
	out      grpc.ServerStreamingServer[pb.RangeStreamResponse]
	room     Room

	page  *pb.RangeRequest // the next request
	limit int64            // 0: none
	sent  int64
	// last is sent with the last pairs. It has the header of the first page and the total count.
	last *pb.RangeResponse
}

// next reads and sends a page. It returns false after the last.
func (r *rangeStream) next() (bool, error) {
	if r.limit > 0 {
		r.page.Limit = r.limit - r.sent + 1 // one more, to see whether keys are left
	}
	resp, next, err := r.readPage()
	if err != nil {
		return false, err
	}
	if r.last == nil {
		r.last = &pb.RangeResponse{Header: r.api.fillHeader(r.keyspace, resp.Header)}
		if r.page.Revision <= 0 {
			r.page.Revision = resp.Header.GetRevision()
		}
	}
	r.last.Count += resp.Count
	kvs := resp.Kvs
	if left := r.limit - r.sent; r.limit > 0 && int64(len(kvs)) > left {
		kvs, r.last.More = kvs[:left], true
		if next != nil {
			if err := r.countRest(next); err != nil {
				return false, err
			}
		}
		next = nil
	}
	r.sent += int64(len(kvs))
	assert.Debug(r.limit <= 0 || r.sent <= r.limit, "a stream returns more keys than its limit")
	if next == nil {
		return false, sendChunks(r.out, kvs, r.last)
	}
	r.page.Key = next
	return true, sendChunks(r.out, kvs, nil)
}

// readPage reads a page with the time-out of a request, and reserves memory for sending it.
func (r *rangeStream) readPage() (resp *pb.RangeResponse, next []byte, err error) {
	result, err := r.room.Read(r.out.Context(), r.page, func(ctx context.Context) (page any, err error) {
		ctx, cancel := context.WithTimeoutCause(ctx, r.api.node.RequestTimeout, service.ErrServerTimeout)
		defer cancel()
		page, next, err = r.api.node.Parts().Router.Page(ctx, r.keyspace, r.page)
		return page, service.MapServerTimeout(ctx, err)
	})
	resp, _ = result.(*pb.RangeResponse)
	return resp, next, err
}

// countRest adds the keys beyond the limit, which start at next, to the total count.
func (r *rangeStream) countRest(next []byte) error {
	ctx, cancel := context.WithTimeoutCause(r.out.Context(), r.api.node.RequestTimeout, service.ErrServerTimeout)
	defer cancel()
	resp, err := r.api.node.Parts().Router.Range(ctx, r.keyspace, &pb.RangeRequest{
		Key:          next,
		RangeEnd:     r.page.RangeEnd,
		Revision:     r.page.Revision,
		Serializable: r.page.Serializable,
		CountOnly:    true,
	})
	r.last.Count += resp.GetCount()
	return service.MapServerTimeout(ctx, err)
}

// isKeyOrder reports whether the result is in ascending key order.
func isKeyOrder(req *pb.RangeRequest) bool {
	return req.SortTarget == pb.RangeRequest_KEY && req.SortOrder != pb.RangeRequest_DESCEND
}

// sendChunks sends pairs in messages of about one page each. last, if not nil, is merged into the last message.
func sendChunks(
	out grpc.ServerStreamingServer[pb.RangeStreamResponse], kvs []*mvccpb.KeyValue, last *pb.RangeResponse,
) error {
	for len(kvs) > 0 {
		n, size := 0, 0
		for n < len(kvs) && (n == 0 || size < store.PageBytes) {
			size += eval.PairBytes(kvs[n])
			n++
		}
		chunk := &pb.RangeResponse{}
		if n == len(kvs) && last != nil {
			chunk = last
			last = nil
		}
		chunk.Kvs = kvs[:n]
		if err := out.Send(&pb.RangeStreamResponse{RangeResponse: chunk}); err != nil {
			return err
		}
		clear(kvs[:n]) // their room is freed when the chunk is written
		kvs = kvs[n:]
	}
	if last != nil {
		return out.Send(&pb.RangeStreamResponse{RangeResponse: last})
	}
	return nil
}

// Room is the memory that a stream holds for its next message. node/server provides it.
type Room interface {
	// Read returns the result of run, and holds room for it. If there is no room, it waits and calls run again.
	Read(ctx context.Context, req any, run func(context.Context) (any, error)) (any, error)
	// Cancel frees the room that no message has taken.
	Cancel()
}

type roomKey struct{}

// WithRoom returns the context for a stream. RangeStream needs it.
func WithRoom(ctx context.Context, room Room) context.Context {
	return context.WithValue(ctx, roomKey{}, room)
}
