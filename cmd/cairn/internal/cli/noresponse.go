package cli

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// NoResponseError wraps an error that the gRPC client has produced because the node did not respond.
type NoResponseError struct{ error }

// GRPCStatus lets package status extract the gRPC status.
func (u *NoResponseError) GRPCStatus() *status.Status { return status.Convert(u.error) }

// markNoResponse wraps the errors of calls without a response in NoResponseError. The status code does not identify
// such calls, because a node also returns Unavailable, for example if a range has no leader. So it looks for metadata,
// which every response has in its header or trailer.
func markNoResponse(
	ctx context.Context,
	method string,
	req, reply any,
	cc *grpc.ClientConn,
	invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	var header, trailer metadata.MD
	err := invoke(ctx, method, req, reply, cc, append(opts, grpc.Header(&header), grpc.Trailer(&trailer))...)
	if err != nil && len(header)+len(trailer) == 0 {
		return &NoResponseError{err}
	}
	return err
}

// StreamError does the same as markNoResponse for a stream that has ended.
func StreamError(s grpc.ClientStream, err error) error {
	if s == nil {
		return &NoResponseError{err}
	}
	if header, herr := s.Header(); herr != nil || len(header)+len(s.Trailer()) == 0 {
		return &NoResponseError{err}
	}
	return err
}
