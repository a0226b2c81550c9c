package jepsen

import (
	"context"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/internal/batch"
)

// countedStream counts the requests that are sent in one batch with others.
type countedStream struct {
	grpc.ClientStream
	combined *atomic.Uint64
}

// batchEagerly returns an interceptor that sends even a lone request in a batch. The Go client batches only concurrent
// requests to one node, which the few clients of a scenario rarely produce.
func (pool *clientPool) batchEagerly() grpc.UnaryClientInterceptor {
	var senders sync.Map // by connection
	return func(
		ctx context.Context, method string, req, reply any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		sender, _ := senders.LoadOrStore(conn, batch.NewSender(1 /* minCalls */, &pool.batched))
		return sender.(*batch.Sender).Intercept(ctx, method, req, reply, conn, invoke, opts...)
	}
}

func (pool *clientPool) openCountedStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, conn, method, opts...)
	return countedStream{stream, &pool.combined}, err
}

// SendMsg implements grpc.ClientStream.
func (s countedStream) SendMsg(m any) error {
	request, _ := m.(proto.Message).ProtoReflect().Interface().(*batchpb.CallsRequest) // nil on other streams
	var calls uint64
	for rest := request.GetCalls(); len(rest) > 0; calls++ {
		_, n := protowire.ConsumeBytes(rest)
		rest = rest[n:]
	}
	if calls > 1 {
		s.combined.Add(calls)
	}
	return s.ClientStream.SendMsg(m)
}
