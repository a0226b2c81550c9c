package server

import (
	"context"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/membership"
)

// BenchmarkPut measures gRPC and this package: small puts of many clients over a few connections, to a node that
// responds at once.
func BenchmarkPut(b *testing.B) {
	const conns, clients = 8, 256
	n := newFakeNode()
	l := listen(b)
	s, err := NewServer(Config{Bootstrap: n})
	if err != nil {
		b.Fatal(err)
	}
	parts := n.parts(s)
	parts.Router = instantRouter{n}
	s.Provide(parts)
	if err := s.SetHTTPHandler(putHandler); err != nil { // as every node does
		b.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(l) }()
	defer func() {
		s.Stop()
		if err := <-ended; err != nil {
			b.Error(err)
		}
	}()
	var kvs []pb.KVClient
	for range conns {
		conn, err := membership.Dial(l.Addr().String())
		if err != nil {
			b.Fatal(err)
		}
		defer func(c *grpc.ClientConn) { _ = c.Close() }(conn)
		kvs = append(kvs, pb.NewKVClient(conn))
	}
	b.ReportAllocs()
	b.ResetTimer()
	before := cpuTime(b)
	var wg sync.WaitGroup
	for c := range clients {
		wg.Go(func() {
			req := &pb.PutRequest{Key: make([]byte, 16), Value: make([]byte, 128)}
			for i := c; i < b.N; i += clients {
				if _, err := kvs[c%conns].Put(b.Context(), req); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	wg.Wait()
	b.ReportMetric(float64(cpuTime(b)-before)/float64(b.N), "cpu-ns/op") // including the clients
}

// instantRouter responds to puts and records nothing.
type instantRouter struct{ *fakeNode }

func (instantRouter) Write(context.Context, base.KeyspaceID, []byte, *kvpb.Command) (proto.Message, error) {
	return &pb.PutResponse{Header: &pb.ResponseHeader{Revision: fakeRevision}}, nil
}

// BenchmarkCounts measures what counting adds to a call.
func BenchmarkCounts(b *testing.B) {
	s := newServer(b, newFakeNode(), Config{})
	s.counts.registerMethods(s.Server)
	b.RunParallel(func(p *testing.PB) {
		for p.Next() {
			s.counts.start(pb.KV_Put_FullMethodName).end(nil)
		}
	})
}
