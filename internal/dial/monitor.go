package dial

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
)

// monitor closes the sockets of a grpc.ClientConn whose peer has fallen silent. It receives the sockets by wrapping the
// credentials. It cannot wrap the dialer, because gRPC sets its socket options only on a *net.TCPConn.
type monitor struct {
	credentials.TransportCredentials
	onReadError func(error) // may be nil
	conn        *grpc.ClientConn

	callsStarted, callsEnded atomic.Uint64
}

// socket records when it has last received a byte. Any byte proves that the peer is alive, so a ping may wait behind a
// large response on a slow link.
type socket struct {
	net.Conn
	onReadError func(error)
	stopPings   context.CancelFunc
	openedAt    time.Time
	lastRead    atomic.Int64 // nanoseconds after openedAt, by the monotonic clock
}

// ClientHandshake implements credentials.TransportCredentials.
func (m *monitor) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	open, stopPings := context.WithCancel(context.Background())
	s := &socket{Conn: raw, onReadError: m.onReadError, stopPings: stopPings, openedAt: time.Now()}
	secured, info, err := m.TransportCredentials.ClientHandshake(ctx, authority, s)
	if err == nil {
		go m.watch(open, s)
	}
	return secured, info, err
}

// Clone implements credentials.TransportCredentials.
func (m *monitor) Clone() credentials.TransportCredentials { return m }

func (m *monitor) countCall(
	ctx context.Context, method string, req, reply any,
	conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	m.callsStarted.Add(1)
	defer m.callsEnded.Add(1)
	return invoke(ctx, method, req, reply, conn, options...)
}

func (m *monitor) countStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn,
	method string, open grpc.Streamer, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	m.callsStarted.Add(1)
	onFinish := grpc.OnFinish(func(error) { m.callsEnded.Add(1) })
	return open(ctx, desc, conn, method, append(slices.Clip(options), onFinish)...)
}

// watch pings the peer after each pingInterval of silence, until ctx ends. An unused connection sends nothing.
func (m *monitor) watch(ctx context.Context, s *socket) {
	for {
		endedBefore := m.callsEnded.Load()
		select {
		case <-time.After(pingInterval - s.silence()%pingInterval):
		case <-ctx.Done():
			return
		}
		wasUsed := m.callsStarted.Load() > endedBefore
		if wasUsed && s.silence() >= pingInterval && m.pingTimesOut(ctx, s) {
			_ = s.Close() // gRPC fails the pending calls, and reconnects
			return
		}
	}
}

// pingTimesOut sends a ping, and reports whether the socket stayed silent for pingTimeout. The ping is a health check,
// which any gRPC server answers, if only with an error.
func (m *monitor) pingTimesOut(ctx context.Context, s *socket) bool {
	sentAt := time.Now()
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	var via peer.Peer
	_, _ = healthpb.NewHealthClient(m.conn).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Peer(&via))
	// The ping proves nothing if it has waited for a free stream, or has taken another socket because this one drains.
	tookSocket := via.LocalAddr != nil && via.LocalAddr.String() == s.LocalAddr().String()
	waited := time.Since(sentAt)
	return tookSocket && waited >= pingTimeout && s.silence() > waited
}

// Read implements net.Conn.
func (s *socket) Read(b []byte) (int, error) {
	n, err := s.Conn.Read(b)
	if n > 0 {
		s.lastRead.Store(int64(time.Since(s.openedAt)))
	}
	if err != nil && s.onReadError != nil {
		s.onReadError(err)
	}
	return n, err
}

// Close implements net.Conn.
func (s *socket) Close() error {
	s.stopPings()
	return s.Conn.Close()
}

// SyscallConn implements syscall.Conn, by which node/security/authn recognizes a closed socket.
func (s *socket) SyscallConn() (syscall.RawConn, error) {
	if raw, ok := s.Conn.(syscall.Conn); ok {
		return raw.SyscallConn()
	}
	return nil, errors.ErrUnsupported
}

func (s *socket) silence() time.Duration {
	lastRead := time.Duration(s.lastRead.Load())
	return time.Since(s.openedAt) - lastRead
}
