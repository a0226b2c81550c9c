package client

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

// effect classifies requests by whether they may be resent.
type effect int

const (
	reads  effect = iota // no effect: may be resent at any time
	writes               // may be resent only if it certainly had no effect
)

// errDraining equals gRPC's error for a request that came too late for a connection that the peer closes with GOAWAY.
// The peer has ignored that request.
var errDraining = status.Error(codes.Unavailable, "the connection is draining")

// outcome converts the error of an RPC to one of this package's errors. The result depends on the origin of the error.
// A node attaches a clusterpb.Failure, which says how the request ended there. Without one, the error comes from gRPC.
// Then a request that never got a stream on a connection (sent is false) had no effect, and neither had one that ends
// with errDraining. The outcome of any other write is unknown, even for codes that look harmless (Unavailable,
// Canceled, or ResourceExhausted for a response that was too large).
//
// The result is *Unavailable or *Throttled if the request may be resent, *Ambiguous if it must not be, or otherwise the
// reason for its rejection.
func outcome(err error, sent bool, e effect) error {
	st := status.Convert(err)
	for _, d := range st.Details() {
		if f, ok := d.(*clusterpb.Failure); ok {
			return nodeError(f, st, e)
		}
	}
	cause := statusCause(st)
	switch st.Code() {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		if !sent || e == reads || errors.Is(err, errDraining) {
			return &Unavailable{Cause: cause}
		}
	case codes.InvalidArgument, codes.OutOfRange, codes.NotFound, codes.AlreadyExists, codes.FailedPrecondition,
		codes.PermissionDenied, codes.Unauthenticated, codes.Unimplemented:
		return cause // a rejection by an older node or a proxy, which attach no Failure
	}
	if !sent || e == reads {
		return cause // a retry would fail again
	}
	return &Ambiguous{Cause: cause}
}

// nodeError converts a failure reported by a node.
func nodeError(f *clusterpb.Failure, st *status.Status, e effect) error {
	cause := statusCause(st)
	switch f.Kind {
	case clusterpb.FailureKind_FAILURE_KIND_NOT_DONE:
		return &Unavailable{Cause: cause}
	case clusterpb.FailureKind_FAILURE_KIND_THROTTLED:
		return &Throttled{What: cause.Error(), RetryAfter: time.Duration(f.RetryAfterMicros) * time.Microsecond}
	case clusterpb.FailureKind_FAILURE_KIND_REFUSED:
		return cause
	case clusterpb.FailureKind_FAILURE_KIND_SEVERAL_RANGES:
		return &base.SeveralRanges{Descriptors: f.Ranges}
	case clusterpb.FailureKind_FAILURE_KIND_NO_KEYSPACE:
		return &NoKeyspace{Name: f.Keyspace}
	}
	switch {
	case e == writes:
		return &Ambiguous{Cause: cause}
	case st.Code() == codes.Unavailable, st.Code() == codes.DeadlineExceeded, st.Code() == codes.Canceled:
		return &Unavailable{Cause: cause}
	}
	return cause // a read that this node could not execute, for example because of corruption
}

// statusCause returns the error behind a status: the context's, etcd's, or the status itself.
func statusCause(st *status.Status) error {
	switch st.Code() {
	case codes.DeadlineExceeded:
		return context.DeadlineExceeded
	case codes.Canceled:
		return context.Canceled
	}
	var typed rpctypes.EtcdError
	if errors.As(rpctypes.Error(st.Err()), &typed) {
		return typed
	}
	return st.Err()
}

// retryReason translates err for route.Retry, which does not know *Unavailable. It replaces *Unavailable with
// *base.NotLeader, after which route.Retry tries again.
func retryReason(err error) error {
	var unavailable *Unavailable
	if errors.As(err, &unavailable) {
		return &base.NotLeader{}
	}
	return err
}
