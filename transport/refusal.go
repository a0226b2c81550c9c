package transport

import (
	"context"
	"errors"
	"io"
	"net"
	"syscall"

	"google.golang.org/grpc"
)

// When a process has ended, its kernel refuses and resets connections to it. That does not happen if the process is
// only paused or overloaded, so these errors are early evidence that a peer has crashed. gRPC reports such errors only
// as text, so this file observes them below gRPC.

// reportRefusal calls GRPCConfig.OnRefused if an error of a socket shows that the peer's process has ended.
func (p *peer) reportRefusal(err error) {
	if errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.ECONNREFUSED) {
		p.transport.cfg.OnRefused(p.id)
	}
}

// withDialer connects through GRPCConfig.Dial. It passes the error of each failed attempt to onError, if that is set.
func (t *GRPC) withDialer(onError func(error)) grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := t.cfg.Dial(ctx, address)
		if err != nil && onError != nil {
			onError(err)
		}
		return conn, err
	})
}
