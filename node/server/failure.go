package server

import (
	"context"
	"errors"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/etcdapi"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/service"
)

// errNotSent is the error after which etcd's client knows that a write did not take effect, and sends it to another
// node. After any other error it repeats no write, whatever the code (isSafeRetryMutableRPC in clientv3).
var errNotSent = status.Error(codes.Unavailable, "there is no connection available")

// handlerStatus returns the status of a call whose handler may have run. Outside the KV service, a handler may take
// several steps, so the call may have had an effect even if the step that failed had none.
func handlerStatus(ctx context.Context, method string, err error) error {
	afterSteps := err != nil && !strings.HasPrefix(method, "/"+pb.KV_ServiceDesc.ServiceName+"/")
	return failureStatus(ctx, method, err, afterSteps)
}

// admissionStatus returns the status of a call that failed before its handler ran.
func admissionStatus(ctx context.Context, method string, err error) error {
	return failureStatus(ctx, method, err, false /* afterSteps */)
}

// failureStatus returns the status of a failed call. Its details tell Cairn's own client whether the request may have
// been carried out; etcd's client instead gets errNotSent for a write that had no effect. afterSteps is set if earlier
// steps of the call may have taken effect.
func failureStatus(ctx context.Context, method string, err error, afterSteps bool) error {
	st := service.ToStatus(err)
	if err == nil {
		return nil
	}
	if _, _, isCairnClient := etcdapi.RouteHint(ctx); !isCairnClient {
		if status.Code(st) == codes.Unavailable && isSingleWrite(method) && isEtcdClient(ctx) &&
			failureOf(err).Kind == clusterpb.FailureKind_FAILURE_KIND_NOT_DONE {
			return errNotSent
		}
		return st
	}
	f := failureOf(err)
	if f.Kind == clusterpb.FailureKind_FAILURE_KIND_NOT_DONE && afterSteps {
		f.Kind = clusterpb.FailureKind_FAILURE_KIND_AMBIGUOUS
	}
	_, isAmbiguous := errors.AsType[*base.Ambiguous](err)
	assert.Debug(!isAmbiguous || f.Kind == clusterpb.FailureKind_FAILURE_KIND_AMBIGUOUS,
		"an ambiguous request is reported as a definite failure")
	if s, derr := status.Convert(st).WithDetails(f); derr == nil {
		return s.Err()
	}
	return st
}

// isSingleWrite reports whether a method is a write that etcd's client does not normally retry, and that runs as a
// single step. If that step is rejected, the whole call had no effect.
func isSingleWrite(method string) bool {
	switch method {
	case pb.KV_Put_FullMethodName, pb.KV_DeleteRange_FullMethodName, pb.KV_Txn_FullMethodName:
		return true
	}
	return false
}

// isEtcdClient reports whether the client is etcd's and retries. A client that requires a leader does not count,
// because it wants to see the original error.
func isEtcdClient(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataClientAPIVersionKey)) > 0 &&
		!etcdapi.RequiresLeader(ctx)
}

// failureOf classifies how a request failed. Unknown errors count as ambiguous.
func failureOf(err error) *clusterpb.Failure {
	var (
		ambiguous  *base.Ambiguous
		several    *base.SeveralRanges
		throttled  *base.Throttled
		noKeyspace *base.NoKeyspace
	)
	f := &clusterpb.Failure{Kind: clusterpb.FailureKind_FAILURE_KIND_AMBIGUOUS}
	switch {
	case errors.As(err, &ambiguous): // checked first, because it may wrap one of the errors below
	case errors.As(err, &several):
		f.Kind, f.Ranges = clusterpb.FailureKind_FAILURE_KIND_SEVERAL_RANGES, several.Descriptors
	case errors.As(err, &throttled):
		f.Kind = clusterpb.FailureKind_FAILURE_KIND_THROTTLED
		f.RetryAfterMicros = uint64(throttled.RetryAfter.Microseconds())
	case errors.As(err, &noKeyspace):
		f.Kind, f.Keyspace = clusterpb.FailureKind_FAILURE_KIND_NO_KEYSPACE, noKeyspace.Name
	case hadNoEffect(err):
		f.Kind = clusterpb.FailureKind_FAILURE_KIND_NOT_DONE
		var fenced *base.Fenced
		f.Fenced = errors.As(err, &fenced)
	case rejectsRequest(err):
		f.Kind = clusterpb.FailureKind_FAILURE_KIND_REFUSED
	}
	return f
}

// hadNoEffect reports whether the request had no effect and may succeed later.
func hadNoEffect(err error) bool {
	var (
		notLeader *base.NotLeader
		moved     *base.RangeMoved
		noRange   *route.NoRange
		fenced    *base.Fenced
	)
	return errors.As(err, &fenced) || errors.As(err, &notLeader) ||
		errors.As(err, &moved) || errors.As(err, &noRange) ||
		errors.Is(err, base.ErrStopped) || errors.Is(err, membership.ErrNotInitialised)
}

// rejectsRequest reports whether err rejects the request itself, so that a retry is useless. Such an error usually
// comes from kv/eval, here or on another node.
func rejectsRequest(err error) bool {
	var (
		stale    *base.StaleGeneration
		refused  *membership.Refused
		declined *base.Refused
		dropped  *base.KeyspaceDropped
		typed    rpctypes.EtcdError
	)
	if errors.As(err, &stale) || errors.As(err, &refused) || errors.As(err, &declined) || errors.As(err, &dropped) {
		return true
	}
	code := codes.Unknown
	if errors.As(err, &typed) {
		code = typed.Code()
	} else if s, ok := status.FromError(err); ok {
		code = s.Code()
	}
	switch code {
	case codes.InvalidArgument, codes.OutOfRange, codes.NotFound, codes.AlreadyExists, codes.FailedPrecondition,
		codes.PermissionDenied, codes.Unauthenticated, codes.Unimplemented:
		return true
	}
	return false
}
