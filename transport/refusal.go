package transport

import (
	"context"
	"errors"
	"io"
	"net"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// When a process has ended, its kernel refuses and resets connections to it. That does not happen if the process is
// only paused or overloaded, so these errors are early evidence that a peer has crashed. gRPC reports such errors only
// as text, so this file observes them below gRPC.

// reportRefusals returns the options for a connection that calls GRPCConfig.OnRefused.
func (p *peer) reportRefusals() []grpc.DialOption {
	observe := func(err error) {
		if errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.ECONNREFUSED) {
			p.transport.cfg.OnRefused(p.id)
		}
	}
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
		observe(err)
		return conn, err
	}
	return []grpc.DialOption{
		grpc.WithContextDialer(dial),
		grpc.WithTransportCredentials(observedCredentials{p.transport.cfg.Credentials, observe}),
	}
}

// observedCredentials wraps each connection in an observedConn. The dialer cannot do that, because gRPC sets its socket
// options only on a *net.TCPConn.
type observedCredentials struct {
	credentials.TransportCredentials
	observe func(error)
}

// ClientHandshake implements credentials.TransportCredentials.
func (c observedCredentials) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return c.TransportCredentials.ClientHandshake(ctx, authority, &observedConn{conn, c.observe})
}

// observedConn reports the errors of its reads. gRPC always has a read pending, so a reset is noticed at once.
type observedConn struct {
	net.Conn
	observe func(error)
}

// Read implements net.Conn.
func (c *observedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.observe(err)
	return n, err
}
