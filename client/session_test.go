package client

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/freeport"
)

// lessor holds the leases of a cluster, which several leaseNodes serve.
type lessor struct {
	mu     sync.Mutex
	leases map[int64]int64 // TTL by lease ID
	lastID int64
	ttl    int64 // the TTL that it grants, in seconds
}

// leaseNode is a lease service behind a real gRPC server.
type leaseNode struct {
	pb.UnimplementedLeaseServer
	*lessor
	addr    string
	server  *grpc.Server
	silent  atomic.Bool  // does not respond to keep-alives
	streams atomic.Int64 // opened so far
	broken  atomic.Int64 // number of initial streams that fail at once
	kept    atomic.Int64 // keep-alives answered so far
}

func startLeaseNode(t *testing.T, l *lessor) *leaseNode {
	t.Helper()
	in, err := net.Listen("tcp", freeport.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	return serveLeases(t, l, in)
}

func serveLeases(t *testing.T, l *lessor, in net.Listener) *leaseNode {
	n := &leaseNode{lessor: l, addr: in.Addr().String(), server: grpc.NewServer()}
	pb.RegisterLeaseServer(n.server, n)
	done := make(chan error, 1)
	go func() { done <- n.server.Serve(in) }()
	t.Cleanup(func() {
		n.server.Stop()
		<-done
	})
	return n
}

func (n *leaseNode) LeaseGrant(context.Context, *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.lastID++
	n.leases[n.lastID] = n.ttl
	return &pb.LeaseGrantResponse{ID: n.lastID, TTL: n.ttl}, nil
}

func (n *leaseNode) LeaseRevoke(_ context.Context, r *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.leases[r.ID] == 0 {
		return nil, rpctypes.ErrGRPCLeaseNotFound
	}
	delete(n.leases, r.ID)
	return &pb.LeaseRevokeResponse{}, nil
}

func (n *leaseNode) LeaseKeepAlive(in pb.Lease_LeaseKeepAliveServer) error {
	if n.streams.Add(1) <= n.broken.Load() {
		return rpctypes.ErrGRPCNoLeader
	}
	for {
		r, err := in.Recv()
		if err != nil {
			return err
		}
		if n.silent.Load() {
			continue
		}
		n.mu.Lock()
		ttl := n.leases[r.ID]
		n.mu.Unlock()
		n.kept.Add(1)
		if err := in.Send(&pb.LeaseKeepAliveResponse{ID: r.ID, TTL: ttl}); err != nil {
			return err
		}
	}
}

func newSessions(t *testing.T, c *Client, n int) (out []*Session) {
	t.Helper()
	for range n {
		s, err := c.NewSession(testContext(t), 2*time.Second)
		if err != nil {
			t.Fatal(err)
		}
		out = append(out, s)
	}
	return out
}

func waitDone(t *testing.T, s *Session, limit time.Duration) {
	t.Helper()
	select {
	case <-s.Done():
	case <-time.After(limit):
		t.Fatalf("session not done after %s", limit)
	}
}

// TestSessionsShareStream also checks that closed and lost sessions do not affect the others, and that the stream ends
// with the last session.
func TestSessionsShareStream(t *testing.T) {
	l := &lessor{leases: map[int64]int64{}, ttl: 2}
	n := startLeaseNode(t, l)
	c := newClient(t, n.addr)
	s := newSessions(t, c, 5)
	eventually(t, "two keep-alives per session", func() bool { return n.kept.Load() >= 10 })
	if n.streams.Load() != 1 {
		t.Errorf("got %d streams for 5 sessions, want 1", n.streams.Load())
	}
	if err := s[0].Close(testContext(t)); err != nil || s[0].Err() == nil {
		t.Errorf("Close: got %v, and then Err %v; want an Err", err, s[0].Err())
	}
	if err := s[0].Close(testContext(t)); err != nil {
		t.Errorf("second Close: got %v", err)
	}
	l.mu.Lock()
	delete(l.leases, s[1].Lease().ID)
	l.mu.Unlock()
	waitDone(t, s[1], 2*time.Second)
	if err := s[1].Err(); !errors.Is(err, ErrSessionLost) || !errors.Is(err, ErrLeaseNotFound) {
		t.Errorf("session with a deleted lease: got Err %v, want ErrSessionLost and ErrLeaseNotFound", err)
	}
	for _, s := range s[2:] {
		if err := s.Err(); err != nil {
			t.Errorf("other session: got Err %v", err)
		}
		s.Orphan()
	}
	eventually(t, "the keeper stops after the last session", func() bool {
		c.keepersMu.Lock()
		defer c.keepersMu.Unlock()
		return len(c.keepers) == 0
	})
	if next := newSessions(t, c, 1)[0]; next.Err() != nil {
		t.Errorf("new session after the keeper stopped: got Err %v", next.Err())
	}
}

func TestSessionSurvivesUnresponsiveNode(t *testing.T) {
	l := &lessor{leases: map[int64]int64{}, ttl: 2}
	nodes := []*leaseNode{startLeaseNode(t, l), startLeaseNode(t, l)}
	c := newClient(t, nodes[0].addr, nodes[1].addr)
	s := newSessions(t, c, 2)
	eventually(t, "keep-alives of both sessions", func() bool { return nodes[0].kept.Load()+nodes[1].kept.Load() >= 2 })
	used, other := nodes[0], nodes[1]
	if other.streams.Load() > 0 {
		used, other = other, used
	}
	before := other.kept.Load()
	used.silent.Store(true)
	eventually(t, "keep-alives through the other node", func() bool { return other.kept.Load() >= before+4 })
	for _, s := range s {
		if err := s.Err(); err != nil {
			t.Errorf("got Err %v", err)
		}
	}
}

// TestNewSessionInterruptsReconnectPause: after an outage, the keeper's pause is longer than the TTL of a new session.
func TestNewSessionInterruptsReconnectPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const failures = 7 // enough for the pause to grow to base.ReconnectMax
		l, in := &lessor{leases: map[int64]int64{}, ttl: 600}, bufconn.Listen(1<<16)
		n := serveLeases(t, l, in)
		n.broken.Store(failures + 1) // the pause after the next failure must be short too
		dial := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return in.DialContext(ctx)
		})
		c, err := New(Config{Endpoints: []string{"127.0.0.1:1"}, DialOptions: []grpc.DialOption{dial}})
		if err != nil {
			t.Fatal(err)
		}
		old := newSessions(t, c, 1)[0]
		// The simulated clock stops when the test returns, so the keeper must end before that.
		defer func() { _ = c.Close(); <-old.Done() }()
		eventually(t, "the longest pause", func() bool { return n.streams.Load() >= failures })
		synctest.Wait()
		l.mu.Lock()
		l.ttl = 2
		l.mu.Unlock()
		s := newSessions(t, c, 1)[0]
		eventually(t, "the new session is renewed or lost", func() bool {
			return n.kept.Load() > 0 || s.ctx.Err() != nil
		})
		if err := s.Err(); err != nil {
			t.Errorf("got Err %v, want a renewed session", err)
		}
	})
}

// TestSessionLostBeforeLeaseExpires covers nodes that do not respond, nodes that stopped, and a closed client.
func TestSessionLostBeforeLeaseExpires(t *testing.T) {
	for _, stopped := range []bool{false, true} {
		l := &lessor{leases: map[int64]int64{}, ttl: 2}
		n := startLeaseNode(t, l)
		n.silent.Store(true)
		c := newClient(t, n.addr)
		began := time.Now()
		s := newSessions(t, c, 1)[0]
		if stopped {
			n.server.Stop()
		}
		waitDone(t, s, 10*time.Second)
		ttl := s.Lease().TTL
		took := time.Since(began)
		if took < ttl-ttl/leaseMarginDivisor-100*time.Millisecond || took >= ttl ||
			!errors.Is(s.Err(), ErrSessionLost) {
			t.Errorf("node stopped %v: got Err %v after %s, want ErrSessionLost shortly before the TTL of %s",
				stopped, s.Err(), took, ttl)
		}
	}
	c := newClient(t, startLeaseNode(t, &lessor{leases: map[int64]int64{}, ttl: 2}).addr)
	s := newSessions(t, c, 1)[0]
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}
	waitDone(t, s, time.Second)
	if !errors.Is(s.Err(), ErrClosed) {
		t.Errorf("client closed: got Err %v, want ErrClosed", s.Err())
	}
}

// TestErrDetectsPause checks that Err notices a pause of the program by the clock, before the keeper does.
func TestErrDetectsPause(t *testing.T) {
	c := newClient(t, startLeaseNode(t, &lessor{leases: map[int64]int64{}, ttl: 60}).addr)
	s := newSessions(t, c, 1)[0]
	k := s.keeper
	k.mu.Lock()
	// Only wall clock time, as after the machine was suspended.
	s.renewedAt = instant{time.Now().Round(0).Add(-time.Minute)}
	k.mu.Unlock()
	if err := s.Err(); !errors.Is(err, ErrSessionLost) {
		t.Errorf("got Err %v, want ErrSessionLost", err)
	}
	waitDone(t, s, time.Second)
}
