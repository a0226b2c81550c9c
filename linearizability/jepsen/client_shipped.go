package jepsen

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/historypb"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// shippedCaller executes requests through the Go client that Cairn ships, which chooses nodes and retries. The history
// gets the results that an application would get. A shippedCaller is not safe for concurrent use.
type shippedCaller struct {
	pool  *clientPool
	kv    goclient.KV
	rand  *base.Rand
	watch *shippedWatch // nil if no watch is open
}

// headerKey is the context key of the *savedHeader that saveRevision fills.
type headerKey struct{}

// savedHeader has the revision of the latest response to the first request that was answered.
type savedHeader struct {
	header  *pb.ResponseHeader
	request proto.Message
}

// newGoClient returns the Go client that the shipped callers of a stage share.
func (pool *clientPool) newGoClient(ctx context.Context, r *base.Rand) (*goclient.Client, error) {
	interceptors := []grpc.UnaryClientInterceptor{saveRevision}
	if !cluster.OneIn(r, 3) {
		interceptors = append(interceptors, pool.batchEagerly())
	}
	return pool.cluster.NewClient(ctx, "" /* keyspace */, pool.ScaleTimeout(cluster.DialTimeout),
		grpc.WithChainUnaryInterceptor(interceptors...), grpc.WithChainStreamInterceptor(pool.openCountedStream))
}

// canShip reports whether the Go client can express a request. The client chooses the ID of a new lease itself, and
// sends keep-alives only for sessions, which chores test.
func canShip(req proto.Message) bool {
	_, isGrant := req.(*pb.LeaseGrantRequest)
	_, isKeepAlive := req.(*pb.LeaseKeepAliveRequest)
	return !isGrant && !isKeepAlive
}

// claimedOutcome returns the outcome that the Go client claims with an error. If the claim is wrong, a checker fails.
func claimedOutcome(req proto.Message, err error) linearizability.Outcome {
	switch {
	case err == nil:
		return linearizability.OK
	case errors.As(err, new(*goclient.Ambiguous)) && !cluster.IsReadOnly(req):
		return linearizability.Unknown
	}
	return linearizability.Failed
}

// saveRevision is a grpc.UnaryClientInterceptor that saves the revision of the first response to a call. The checkers
// need that revision, but methods such as Get, Delete and Scan do not return it. An injected fault may drop that
// response before the client sees it, so the response to a repetition of the request replaces it.
func saveRevision(
	ctx context.Context, method string, req, reply any,
	conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	err := invoke(ctx, method, req, reply, conn, opts...)
	saved, wanted := ctx.Value(headerKey{}).(*savedHeader)
	resp, hasHeader := reply.(interface{ GetHeader() *pb.ResponseHeader })
	if !wanted || !hasHeader || err != nil {
		return err
	}
	if request := req.(proto.Message); saved.header.Revision == 0 || proto.Equal(request, saved.request) {
		saved.header.Revision = resp.GetHeader().GetRevision()
		saved.request = request
	}
	return nil
}

// execute executes a request for which canShip holds. The response is valid only if the error is nil.
func (s *shippedCaller) execute(ctx context.Context, req proto.Message) (proto.Message, error) {
	if r, ok := req.(*historypb.WatchRequest); ok {
		return s.runWatch(ctx, r)
	}
	// The short timeout often ends a call in the middle of a fault. The long timeout leaves time for retries.
	ctx, cancel := s.pool.WithTimeout(ctx, cluster.OneOf(s.rand, cluster.RequestTimeout, cluster.ChangeTimeout))
	defer cancel()
	header := &pb.ResponseHeader{}
	ctx = context.WithValue(ctx, headerKey{}, &savedHeader{header: header})
	switch r := req.(type) {
	case *pb.RangeRequest:
		return s.read(ctx, r, header)
	case *pb.PutRequest:
		revision, err := s.kv.Put(ctx, string(r.Key), r.Value)
		return &pb.PutResponse{Header: &pb.ResponseHeader{Revision: revision}}, err
	case *pb.DeleteRangeRequest:
		return s.delete(ctx, r, header)
	case *pb.TxnRequest:
		result, err := s.kv.Txn(ctx, goclient.Txn{If: r.Compare, Then: r.Success, Else: r.Failure})
		if err != nil {
			return nil, err
		}
		header.Revision = result.Revision
		return &pb.TxnResponse{Header: header, Succeeded: result.Succeeded, Responses: result.Responses}, nil
	case *pb.CompactionRequest:
		return &pb.CompactionResponse{Header: header}, s.kv.Compact(ctx, r.Revision)
	case *pb.LeaseRevokeRequest:
		return &pb.LeaseRevokeResponse{Header: header}, s.kv.Revoke(ctx, r.ID)
	case *pb.LeaseTimeToLiveRequest: // the checkers ask only whether the lease exists
		return &pb.LeaseTimeToLiveResponse{Header: header}, cluster.OnlyError(s.kv.TimeToLive(ctx, r.ID, r.Keys))
	case *pb.LeaseLeasesRequest: // no checker reads the list
		return &pb.LeaseLeasesResponse{Header: header}, cluster.OnlyError(s.kv.Leases(ctx))
	}
	panic("the Go client cannot send a " + proto.MessageName(req))
}

// read executes a read with one of the methods that can express it.
func (s *shippedCaller) read(ctx context.Context, r *pb.RangeRequest, h *pb.ResponseHeader) (proto.Message, error) {
	resp, span := &pb.RangeResponse{Header: h}, spanOf(r.Key, r.RangeEnd)
	avoidGetRange := r.Limit == 0 && !r.Serializable && cluster.OneIn(s.rand, 2)
	switch {
	case r.SortOrder != pb.RangeRequest_NONE:
		result, err := s.inTxn(ctx, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}})
		got := result.GetResponseRange()
		return &pb.RangeResponse{Header: h, Kvs: got.GetKvs(), More: got.GetMore(), Count: got.GetCount()}, err
	case avoidGetRange && len(r.RangeEnd) == 0 && r.Revision == 0:
		kv, found, err := s.kv.Get(ctx, string(r.Key))
		if found {
			resp.Kvs, resp.Count = []*mvccpb.KeyValue{wireKeyValue(kv)}, 1
		}
		return resp, err
	case avoidGetRange:
		for kv, err := range s.kv.Scan(ctx, goclient.ScanOptions{Span: span, Revision: r.Revision}) {
			if err != nil {
				return nil, err
			}
			resp.Kvs = append(resp.Kvs, wireKeyValue(kv))
			resp.Count++
		}
		return resp, nil
	}
	query := goclient.Query{Span: span, Limit: r.Limit, Revision: r.Revision, Stale: r.Serializable}
	page, err := s.kv.GetRange(ctx, query)
	if err != nil {
		return nil, err
	}
	h.Revision, resp.More, resp.Count = page.Revision, page.More, page.Count
	for _, kv := range page.KVs {
		resp.Kvs = append(resp.Kvs, wireKeyValue(kv))
	}
	return resp, nil
}

func (s *shippedCaller) delete(
	ctx context.Context, r *pb.DeleteRangeRequest, h *pb.ResponseHeader,
) (proto.Message, error) {
	switch {
	case r.PrevKv:
		result, err := s.inTxn(ctx, &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}})
		d := result.GetResponseDeleteRange()
		return &pb.DeleteRangeResponse{Header: h, Deleted: d.GetDeleted(), PrevKvs: d.GetPrevKvs()}, err
	case len(r.RangeEnd) > 0:
		n, err := s.kv.DeleteRange(ctx, spanOf(r.Key, r.RangeEnd))
		return &pb.DeleteRangeResponse{Header: h, Deleted: n}, err
	}
	existed, err := s.kv.Delete(ctx, string(r.Key))
	if existed {
		return &pb.DeleteRangeResponse{Header: h, Deleted: 1}, err
	}
	return &pb.DeleteRangeResponse{Header: h}, err
}

// inTxn executes an operation with options that the Go client offers only in a transaction.
func (s *shippedCaller) inTxn(ctx context.Context, op *pb.RequestOp) (*pb.ResponseOp, error) {
	result, err := s.kv.Txn(ctx, goclient.Txn{Then: goclient.Do(op)})
	if err != nil {
		return nil, err
	}
	return result.Responses[0], nil
}

// spanOf decodes the span of an etcd request.
func spanOf(key, end []byte) goclient.Span {
	switch string(end) {
	case "":
		return goclient.Key(string(key))
	case "\x00":
		return goclient.Span{Start: string(key)}
	}
	return goclient.Span{Start: string(key), End: string(end)}
}

func wireKeyValue(kv goclient.KeyValue) *mvccpb.KeyValue {
	return &mvccpb.KeyValue{
		Key: []byte(kv.Key), Value: kv.Value,
		CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision, Version: kv.Version,
	}
}
