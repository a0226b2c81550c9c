package dial

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
)

// testPeer is a gRPC server whose stream ends successfully after a minute.
type testPeer struct {
	healthpb.UnimplementedHealthServer
	ignoresPings bool
	sendInterval time.Duration // of the messages on the stream; 0: none
	options      []grpc.ServerOption
	pings        atomic.Int32
}

func (p *testPeer) Check(context.Context, *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	p.pings.Add(1)
	if p.ignoresPings {
		<-time.After(time.Minute)
	}
	return nil, status.Error(codes.Unimplemented, "an error is an answer too")
}

func (p *testPeer) Watch(_ *healthpb.HealthCheckRequest, stream healthpb.Health_WatchServer) error {
	end, tick := time.After(time.Minute), time.Tick(p.sendInterval)
	for {
		select {
		case <-tick:
			_ = stream.Send(&healthpb.HealthCheckResponse{})
		case <-end:
			return stream.Send(&healthpb.HealthCheckResponse{Status: healthpb.HealthCheckResponse_SERVING})
		}
	}
}

// mutedConn discards what it receives after mutedAt, as if the peer's process had been paused.
type mutedConn struct {
	net.Conn
	mutedAt time.Time
}

func (c mutedConn) Read(b []byte) (int, error) {
	for {
		if n, err := c.Conn.Read(b); err != nil || time.Now().Before(c.mutedAt) {
			return n, err
		}
	}
}

// watch reads the peer's stream to its end, and returns nil if it was complete.
func (p *testPeer) watch(t *testing.T, mutedAfter time.Duration) error {
	listener := bufconn.Listen(1 << 16)
	// With static windows, the server sends no pings to estimate the bandwidth.
	server := grpc.NewServer(append(p.options, grpc.WaitForHandlers(true), grpc.StaticStreamWindowSize(1<<20))...)
	healthpb.RegisterHealthServer(server, p)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	connect := func(ctx context.Context, _ string) (net.Conn, error) {
		conn, err := listener.DialContext(ctx)
		return mutedConn{conn, time.Now().Add(mutedAfter)}, err
	}
	conn, err := Monitored("passthrough:///peer", Config{Credentials: insecure.NewCredentials()},
		grpc.WithContextDialer(connect))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	stream, err := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{})
	var resp *healthpb.HealthCheckResponse
	for err == nil && resp.GetStatus() != healthpb.HealthCheckResponse_SERVING {
		resp, err = stream.Recv()
	}
	return err
}

func TestCallsFailWhenPeerFallsSilent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		err := new(testPeer).watch(t, time.Second /* mutedAfter */)
		if took, want := time.Since(start), pingInterval+pingTimeout; err == nil || took != want {
			t.Errorf("got %v after %s, want an error after %s", err, took, want)
		}
	})
}

func TestLivePeerKeepsItsConnection(t *testing.T) {
	for name, p := range map[string]*testPeer{
		"it answers only pings":         {},
		"data arrives before an answer": {ignoresPings: true, sendInterval: pingInterval + time.Second},
		"no stream is free for a ping":  {options: []grpc.ServerOption{grpc.MaxConcurrentStreams(1)}},
		"the connection drains":         {options: []grpc.ServerOption{ServerKeepalive(time.Second)}},
	} {
		synctest.Test(t, func(t *testing.T) {
			if err := p.watch(t, time.Hour /* mutedAfter */); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
}

func TestUnusedConnectionSendsNoPings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p testPeer
		if err := p.watch(t, time.Hour /* mutedAfter */); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * pingInterval)
		whileUsed := p.pings.Swap(0)
		time.Sleep(10 * time.Minute)
		if later := p.pings.Load(); whileUsed == 0 || later != 0 {
			t.Errorf("got %d pings during the call and %d later, want some and none", whileUsed, later)
		}
	})
}
