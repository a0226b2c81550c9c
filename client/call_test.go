package client

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
)

// node is a KV service behind a real gRPC server. Each request returns the error of do.
type node struct {
	pb.UnimplementedKVServer
	addr     string
	server   *grpc.Server
	requests atomic.Int64
	do       func(context.Context) error
}

func startNode(t *testing.T, do func(context.Context) error) *node {
	t.Helper()
	l, err := net.Listen("tcp", freeport.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	n := &node{addr: l.Addr().String(), server: grpc.NewServer(), do: do}
	pb.RegisterKVServer(n.server, n)
	done := make(chan error, 1)
	go func() { done <- n.server.Serve(l) }()
	t.Cleanup(func() {
		n.server.Stop()
		<-done
	})
	return n
}

func (n *node) Put(ctx context.Context, _ *pb.PutRequest) (*pb.PutResponse, error) {
	n.requests.Add(1)
	return &pb.PutResponse{Header: &pb.ResponseHeader{Revision: 7}}, n.do(ctx)
}

func (n *node) Range(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
	n.requests.Add(1)
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 7}}, n.do(ctx)
}

func succeed(context.Context) error { return nil }

func newClient(t *testing.T, endpoints ...string) *Client {
	t.Helper()
	c, err := New(Config{Endpoints: endpoints})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	t.Cleanup(cancel)
	return ctx
}

// TestConnectionBreaksDuringRequest checks that a pending write becomes Ambiguous and is not resent, and that a pending
// read moves to another node.
func TestConnectionBreaksDuringRequest(t *testing.T) {
	for _, write := range []bool{true, false} {
		var dying *node
		dying = startNode(t, func(ctx context.Context) error {
			go dying.server.Stop()
			<-ctx.Done()
			return ctx.Err()
		})
		healthy := startNode(t, succeed)
		c := newClient(t, dying.addr)
		var err error
		if write {
			_, err = c.Put(testContext(t), "a", nil)
			if !errors.As(err, new(*Ambiguous)) || c.Stats().Ambiguous != 1 {
				t.Errorf("write: got %v, %+v; want Ambiguous, and counted once", err, c.Stats())
			}
		} else {
			c.cfg.Endpoints = append(c.cfg.Endpoints, healthy.addr)
			c.nextEndpoint.Store(1)
			if _, _, err = c.Get(testContext(t), "a"); err != nil || healthy.requests.Load() != 1 {
				t.Errorf("read: got %v after %d requests to the healthy node, want success after 1",
					err, healthy.requests.Load())
			}
		}
		if n := dying.requests.Load(); n != 1 {
			t.Errorf("write %v: got %d requests to the dying node, want 1", write, n)
		}
	}
}

// TestUnreachableEndpoint checks that requests go to a reachable endpoint, and that a write fails as Unavailable, not
// Ambiguous, if there is none.
func TestUnreachableEndpoint(t *testing.T) {
	n := startNode(t, succeed)
	c := newClient(t, freeport.Address(t), n.addr)
	for range 4 {
		if rev, err := c.Put(testContext(t), "a", nil); err != nil || rev != 7 {
			t.Fatalf("got revision %d, %v; want 7", rev, err)
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), 200*time.Millisecond)
	defer cancel()
	_, err := newClient(t, freeport.Address(t)).Put(ctx, "a", nil)
	if !errors.As(err, new(*Unavailable)) || errors.As(err, new(*Ambiguous)) ||
		!errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("without a reachable endpoint: got %v, want Unavailable with context.DeadlineExceeded", err)
	}
}

func TestWriteWithoutEffectIsResent(t *testing.T) {
	var n *node
	n = startNode(t, func(context.Context) error {
		if n.requests.Load() == 1 {
			return nodeFailure(codes.Unavailable, "etcdserver: leader changed", &clusterpb.Failure{
				Kind: clusterpb.FailureKind_FAILURE_KIND_NOT_DONE,
			})
		}
		return nil
	})
	c := newClient(t, n.addr)
	if _, err := c.Put(testContext(t), "a", nil); err != nil || n.requests.Load() != 2 {
		t.Errorf("got %v after %d requests, want success after 2", err, n.requests.Load())
	}
}

func TestTimedOutWriteIsAmbiguous(t *testing.T) {
	stuck := startNode(t, func(ctx context.Context) error {
		<-ctx.Done()
		return ctx.Err()
	})
	ctx, cancel := context.WithTimeout(context.Background(), 200*time.Millisecond)
	defer cancel()
	_, err := newClient(t, stuck.addr).Put(ctx, "a", nil)
	if !errors.As(err, new(*Ambiguous)) || !errors.Is(err, context.DeadlineExceeded) || stuck.requests.Load() != 1 {
		t.Errorf("got %v after %d requests, want Ambiguous with context.DeadlineExceeded after 1",
			err, stuck.requests.Load())
	}
}

// TestRequestsGoToLeader checks that the client learns the leader from the first response, and forgets it when the
// connection breaks.
func TestRequestsGoToLeader(t *testing.T) {
	leader := startNode(t, succeed)
	reported := &clusterpb.Route{
		KeyspaceId: 4, LeaderNode: 2, Nodes: []*clusterpb.NodeAddress{{NodeId: 2, Address: leader.addr}},
		Range: &metapb.RangeDescriptor{RangeId: 4, KeyspaceId: 4, Generation: 1, NextReplicaId: 2,
			Replicas: []*metapb.Replica{{ReplicaId: 1, NodeId: 2, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}}},
	}
	raw, err := proto.Marshal(reported)
	if err != nil {
		t.Fatal(err)
	}
	other := startNode(t, func(ctx context.Context) error {
		return grpc.SetTrailer(ctx, metadata.Pairs(base.RouteTrailer, string(raw)))
	})
	c := newClient(t, other.addr)
	for range 5 {
		if _, err := c.Put(testContext(t), "a", nil); err != nil {
			t.Fatal(err)
		}
	}
	if o, l, s := other.requests.Load(), leader.requests.Load(), c.Stats(); o != 1 ||
		l != 4 || s.Direct != 4 || s.Sent != 5 {
		t.Errorf("got %d requests to the other node, %d to the leader, %+v; want 1, 4, and 4 of 5 direct", o, l, s)
	}
	leader.server.Stop() // breaks an idle connection, so at most one more request goes there
	if _, err := c.Put(testContext(t), "a", nil); err != nil && !errors.As(err, new(*Ambiguous)) {
		t.Fatal(err)
	}
	if _, err := c.Put(testContext(t), "a", nil); err != nil || other.requests.Load() < 2 {
		t.Errorf("after the leader stopped: got %v, and %d requests to the other node; want success, at least 2",
			err, other.requests.Load())
	}
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Put(testContext(t), "a", nil); !errors.Is(err, ErrClosed) {
		t.Errorf("put after Close: got %v, want ErrClosed", err)
	}
}

func TestNewReportsAllConfigErrors(t *testing.T) {
	_, err := New(Config{Endpoints: []string{"nowhere"}, DialTimeout: -1, CachedRanges: -1})
	if j, ok := errors.Unwrap(err).(interface{ Unwrap() []error }); !ok || len(j.Unwrap()) != 3 {
		t.Errorf("got %v, want 3 errors", err)
	}
	if _, err := New(Config{}); err == nil {
		t.Error("no endpoints: got no error")
	}
}

func TestPrefix(t *testing.T) {
	for p, end := range map[string]string{"a/": "a0", "a\xff": "b", "\xff\xff": "", "": ""} {
		if got := Prefix(p); got != (Span{p, end}) {
			t.Errorf("Prefix(%q): got %q, want %q", p, got, Span{p, end})
		}
	}
}
