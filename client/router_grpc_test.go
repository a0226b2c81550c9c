package client

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard"
)

// copyServer is a gRPC server that stands for a copy. Its generated service knows nothing about shards.
type copyServer struct {
	pb.UnimplementedKVServer
	*grpc.Server
	endpoint string
	puts     atomic.Int64
	handle   func(context.Context, *copyServer) error
}

func (s *copyServer) Put(ctx context.Context, _ *pb.PutRequest) (*pb.PutResponse, error) {
	s.puts.Add(1)
	return &pb.PutResponse{}, s.handle(ctx, s)
}

func startCopy(t *testing.T, endpoint string, handle func(context.Context, *copyServer) error) *copyServer {
	l, err := net.Listen("tcp", endpoint)
	if err != nil {
		t.Fatal(err)
	}
	s := &copyServer{Server: grpc.NewServer(), endpoint: endpoint, handle: handle}
	pb.RegisterKVServer(s.Server, s)
	grpc_health_v1.RegisterHealthServer(s.Server, health.NewServer())
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	return s
}

func answerWith(err error) func(context.Context, *copyServer) error {
	return func(context.Context, *copyServer) error { return err }
}

func crashBeforeAnswer(ctx context.Context, s *copyServer) error {
	go s.Stop()
	<-ctx.Done()
	return ctx.Err()
}

func dialCopies(t *testing.T, endpoints ...string) (*Router, *grpc.ClientConn) {
	return dialMap(t, mapOf(endpoints...))
}

func dialMap(t *testing.T, m *ShardMap) (*Router, *grpc.ClientConn) {
	r := NewRouter(m)
	conn, err := grpc.NewClient("cairn:///orders", r.DialOption(),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return r, conn
}

func putKey(ctx context.Context, conn *grpc.ClientConn) error {
	_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k")}, grpc.WaitForReady(true))
	return err
}

func TestGeneratedClientReachesLeader(t *testing.T) {
	leader := startCopy(t, freeport.Address(t), answerWith(nil))
	follower := startCopy(t, freeport.Address(t), answerWith(&NotLeader{Epoch: 6, Endpoint: leader.endpoint}))
	hung, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer hung.Close()
	router, conn := dialCopies(t, freeport.Address(t), hung.Addr().String(), follower.endpoint)
	ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second) // gRPC would wait 20 s for the hung copy
	defer cancel()
	if err := errors.Join(putKey(ctx, conn), putKey(ctx, conn)); err != nil || leader.puts.Load() != 2 {
		t.Fatalf("got %v and %d puts on the leader, want 2", err, leader.puts.Load())
	}

	// A stream is not retried, so it succeeds only if the redirect has healed the map.
	watcher := grpc_health_v1.NewHealthClient(conn)
	stream, err := watcher.Watch(router.WithRequest(ctx, Request{Key: "k"}), &grpc_health_v1.HealthCheckRequest{})
	if err == nil {
		_, err = stream.Recv()
	}
	if err != nil {
		t.Errorf("stream: %v", err)
	}
	if _, err := watcher.Check(ctx, &grpc_health_v1.HealthCheckRequest{}); !errors.Is(err, errNoKey) {
		t.Errorf("call without a key: got %v, want %v", err, errNoKey)
	}
}

func TestGeneratedClientFollowsSplit(t *testing.T) {
	leader, span := startCopy(t, freeport.Address(t), answerWith(nil)), shard.Span{Start: "b\x00", End: "\xff"}
	moved := &NotLeader{Epoch: 6, Endpoint: leader.endpoint, Shard: 17, Span: &span}
	follower := startCopy(t, freeport.Address(t), answerWith(moved))
	former := startCopy(t, freeport.Address(t), answerWith(&NotLeader{NoCopy: true}))
	m := spanMap()
	m.table.setEndpoints(map[uint64]string{1: former.endpoint, 2: follower.endpoint})
	m.Heal(ShardRoute{Epoch: 5, Leader: shard.Member{Endpoint: former.endpoint}})
	router, conn := dialMap(t, m)
	if err := putKey(t.Context(), conn); err != nil || m.Route(17).Span != span {
		t.Fatalf("got %v and the routes %+v, want a route for shard 17", err, m.All())
	}
	for key, want := range map[string]string{"a": former.endpoint, "k": leader.endpoint} {
		if got, err := endpointOf(router.WithRequest(t.Context(), Request{Key: key})); got != want {
			t.Errorf("stream for %q: got %q, %v; want %q", key, got, err, want)
		}
	}
}

func TestLostCallIsRepeatedOnlyIfIdempotent(t *testing.T) {
	first := startCopy(t, freeport.Address(t), crashBeforeAnswer)
	second := startCopy(t, freeport.Address(t), crashBeforeAnswer)
	_, conn := dialCopies(t, first.endpoint, second.endpoint)
	err := putKey(t.Context(), conn)
	if !errors.As(err, new(*Ambiguous)) || second.puts.Load() != 0 {
		t.Fatalf("got %v and %d repetitions, want Ambiguous and none", err, second.puts.Load())
	}
	restarted := startCopy(t, first.endpoint, answerWith(nil))
	router, conn := dialCopies(t, second.endpoint, restarted.endpoint)
	err = putKey(router.WithRequest(t.Context(), Request{Key: "k", Idempotent: true}), conn)
	if err != nil || second.puts.Load() != 1 || restarted.puts.Load() != 1 {
		t.Errorf("got %v, and %d and %d puts; want one on each copy", err, second.puts.Load(), restarted.puts.Load())
	}
}

// The servers know nothing of probes. The standby accepts calls, and answers none.
func TestGeneratedClientAvoidsSilentStandby(t *testing.T) {
	serve := func(handler grpc.StreamHandler) string {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		s := grpc.NewServer(grpc.UnknownServiceHandler(handler))
		go func() { _ = s.Serve(l) }()
		t.Cleanup(s.Stop)
		return l.Addr().String()
	}
	var puts atomic.Int64
	leader := serve(func(_ any, call grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(call); method == grpc_health_v1.Health_Check_FullMethodName {
			return status.Error(codes.Unavailable, "any error is an answer")
		}
		if puts.Add(1) <= 3 {
			return &NotLeader{}
		}
		return call.SendMsg(&pb.PutResponse{})
	})
	standby := serve(func(_ any, call grpc.ServerStream) error {
		<-call.Context().Done()
		return call.Context().Err()
	})
	_, conn := dialCopies(t, leader, standby)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if err := putKey(ctx, conn); err != nil {
		t.Errorf("got %v, want success after the leader's pause", err)
	}
}

func TestRoutedCallKeepsItsCode(t *testing.T) {
	_, conn := dialCopies(t, startCopy(t, freeport.Address(t), answerWith(status.Error(codes.NotFound, ""))).endpoint)
	if err := putKey(t.Context(), conn); status.Code(err) != codes.NotFound {
		t.Errorf("got %v, want NotFound", err)
	}
	_ = conn.Close()
	if err := putKey(t.Context(), conn); status.Code(err) != codes.Canceled {
		t.Errorf("after Close: got %v, want Canceled", err)
	}
	_, conn = dialCopies(t, freeport.Address(t))
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if err := putKey(ctx, conn); status.Code(err) != codes.DeadlineExceeded || !errors.As(err, new(*Unavailable)) {
		t.Errorf("without a server: got %v, want DeadlineExceeded and Unavailable", err)
	}
}

func TestMethodOptionMarksIdempotentCalls(t *testing.T) {
	const text = `name: "orders.proto" package: "orders" message_type { name: "M" }
		service { name: "Orders"
			method { name: "Get" input_type: "M" output_type: "M" options { idempotency_level: NO_SIDE_EFFECTS } }
			method { name: "Put" input_type: "M" output_type: "M" } }`
	if _, err := protoregistry.GlobalFiles.FindFileByPath("orders.proto"); err != nil {
		source := &descriptorpb.FileDescriptorProto{}
		if err := prototext.Unmarshal([]byte(text), source); err != nil {
			t.Fatal(err)
		}
		file, err := protodesc.NewFile(source, nil)
		if err != nil || protoregistry.GlobalFiles.RegisterFile(file) != nil {
			t.Fatal("cannot register the service:", err)
		}
	}
	for method, want := range map[string]bool{"/orders.Orders/Get": true, "/orders.Orders/Put": false, "/a/b": false} {
		if got := isIdempotent(method); got != want {
			t.Errorf("%s: got %t, want %t", method, got, want)
		}
	}
}
