package client

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/internal/batch"
)

type batchService struct {
	batchpb.UnimplementedBatchServer
	kv *node
}

func (s batchService) Calls(stream batchpb.Batch_CallsServer) error {
	server := batch.NewServer(s.kv, nil /* interceptor */, encoding.GetCodecV2("proto"))
	return server.Serve(stream.Context(), stream, semaphore.NewWeighted(batch.ConnectionBytes))
}

func TestBatchingFollowsConfig(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server, kv := grpc.NewServer(), &node{do: succeed}
	pb.RegisterKVServer(server, kv)
	batchpb.RegisterBatchServer(server, batchService{kv: kv})
	go func() { _ = server.Serve(l) }() // fails only at the stop
	defer server.Stop()
	var intercepted atomic.Uint64
	options := []grpc.DialOption{grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, req, reply any,
		conn *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		intercepted.Add(1)
		return next(ctx, method, req, reply, conn, opts...)
	})}
	for name, test := range map[string]struct {
		cfg         Config
		wantBatches bool
	}{
		"default":          {Config{}, true},
		"off":              {Config{Batching: BatchingOff}, false},
		"dial options":     {Config{DialOptions: options}, false},
		"on, dial options": {Config{DialOptions: options, Batching: BatchingOn}, true},
	} {
		test.cfg.Endpoints = []string{l.Addr().String()}
		c, err := New(test.cfg)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		intercepted.Store(0)
		ctx := testContext(t)
		var writers sync.WaitGroup
		for range 8 {
			writers.Go(func() {
				for i := 0; i < 50 || test.wantBatches && c.Stats().Batched == 0; i++ {
					if revision, err := c.Put(ctx, "k", nil); err != nil || revision != 7 {
						t.Errorf("%s: got revision %d, %v; want 7", name, revision, err)
						return
					}
				}
			})
		}
		writers.Wait()
		stats := c.Stats()
		if (stats.Batched > 0) != test.wantBatches || test.cfg.DialOptions != nil && intercepted.Load() != stats.Sent {
			t.Errorf("%s: got %+v, and %d intercepted calls", name, stats, intercepted.Load())
		}
	}
}
