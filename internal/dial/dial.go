// Package dial builds the gRPC connections of Cairn's programs and of its Go client. It corrects four defaults of
// gRPC:
//
//   - gRPC obeys HTTPS_PROXY, but the nodes of a cluster must be reached directly.
//   - gRPC's keep-alive compares readings of the wall clock, so it closes healthy connections after the clock is set
//     back. Monitored sends pings by the monotonic clock instead.
//   - gRPC repeats some requests that may have taken effect. See NoReplay.
//   - gRPC can open a stream again after it has told the sender that the stream has ended. The sender then waits for
//     the reason, and the server for the next message. So a stream on which the client sends is never opened again.
package dial

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
)

// NoReplay keeps gRPC from repeating a request that it has sent. Even with retries disabled, gRPC does that after the
// error REFUSED_STREAM, which promises that the request had no effect (RFC 9113, section 8.7). But HAProxy 2.6 also
// sends that error for requests that it has forwarded, so a write would take effect twice. Every write that may pass
// through a proxy needs this option.
var NoReplay = grpc.MaxRetryRPCBufferSize(0)

// Config configures Monitored.
type Config struct {
	// Credentials secure the connection. They are required.
	Credentials credentials.TransportCredentials
	// OnReadError, if set, receives the errors of the socket, which gRPC reports only as text. gRPC always has a read
	// pending, so a reset is noticed at once.
	OnReadError func(error)
}

// Direct returns a connection that is established by its first call. It uses no TLS unless the options set credentials.
// It does not look for dead peers, so it suits local sockets, and calls that have deadlines.
func Direct(target string, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	defaults := []grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(),
		grpc.WithDisableServiceConfig(), // its TXT lookup would wait for DNS even if the name is in /etc/hosts
		grpc.WithChainStreamInterceptor(openOnce),
	}
	return grpc.NewClient(target, append(defaults, options...)...)
}

// openOnce adds NoReplay to each stream on which the client sends. That also keeps gRPC from holding the sent messages
// until a response arrives.
func openOnce(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
	options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if desc.ClientStreams {
		options = append(slices.Clip(options), NoReplay)
	}
	return open(ctx, desc, conn, method, options...)
}

// Monitored is like Direct, but pending calls fail once the peer is dead: 3 s after its machine has stopped
// acknowledging data (only on Linux), or within 13 s after its process has fallen silent.
func Monitored(target string, cfg Config, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	m := &monitor{TransportCredentials: cfg.Credentials, onReadError: cfg.OnReadError}
	options = append(options,
		grpc.WithTransportCredentials(m),
		grpc.WithChainUnaryInterceptor(m.countCall),
		grpc.WithChainStreamInterceptor(m.countStream),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: never, Timeout: pingTimeout}),
	)
	var err error
	m.conn, err = Direct(target, options...)
	return m.conn, err
}

// ServerKeepalive turns off the pings of a gRPC server, which use the wall clock too. The kernel finds dead clients
// instead, because Go's listeners enable TCP keep-alive. The server asks its clients to reconnect after maxAge, unless
// that is 0.
func ServerKeepalive(maxAge time.Duration) grpc.ServerOption {
	return grpc.KeepaliveParams(keepalive.ServerParameters{
		Time:             never,
		Timeout:          clientAckTimeout,
		MaxConnectionAge: maxAge,
	})
}
