package membership

import (
	"context"
	"net"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
)

// gRPC reports a failed handshake only as text, so this file wraps the credentials to capture the original error.

// handshakeObserver wraps the credentials of one connection.
type handshakeObserver struct {
	credentials.TransportCredentials
	last atomic.Pointer[error] // result of the latest handshake
}

// handshakeError is gRPC's error for a call that failed in the handshake, together with the cause.
type handshakeError struct {
	error
	cause error
}

// GRPCStatus lets package status extract the gRPC status.
func (e *handshakeError) GRPCStatus() *status.Status { return status.Convert(e.error) }

// ClientHandshake implements credentials.TransportCredentials.
func (o *handshakeObserver) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := o.TransportCredentials.ClientHandshake(ctx, authority, raw)
	o.last.Store(&err)
	return conn, info, err
}

// addCause is a grpc.UnaryClientInterceptor that returns a *handshakeError if the handshake has failed.
func (o *handshakeObserver) addCause(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	err := invoke(ctx, method, req, reply, cc, opts...)
	if last := o.last.Load(); status.Code(err) == codes.Unavailable && last != nil && *last != nil {
		return &handshakeError{error: err, cause: *last}
	}
	return err
}
