package service

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/rest"
	"github.com/cairndb/cairn/transport"
)

// ToStatus converts an error of the node to a gRPC status. etcd's clients compare codes and texts, so wherever etcd has
// an equivalent error, ToStatus returns exactly that error:
//
//   - after Unavailable, clients may retry a read on another node, but never repeat a write;
//   - an ambiguous result is etcd's time-out, whose outcome clients already treat as unknown;
//   - errors of kv/eval (compacted, key not found, …) are etcd's already and pass unchanged.
func ToStatus(err error) error {
	if err == nil {
		return nil // return before declaring the variables below, which escape to the heap
	}
	var (
		ambiguous  *base.Ambiguous
		notLeader  *base.NotLeader
		moved      *base.RangeMoved
		noRange    *route.NoRange
		several    *base.SeveralRanges
		stale      *base.StaleGeneration
		noKeyspace *base.NoKeyspace
		dropped    *base.KeyspaceDropped
		throttled  *base.Throttled
		fenced     *base.Fenced
		illegal    *liveness.IllegalTransition
		corrupt    *base.Corruption
		refused    *membership.Refused
		joining    *membership.Joining
		declined   *base.Refused
		typed      rpctypes.EtcdError
	)
	switch {
	// Ambiguous comes first: whatever its cause, the request may still take effect.
	case errors.As(err, &ambiguous):
		if errors.Is(err, context.Canceled) {
			return rpctypes.ErrGRPCCanceled
		}
		return rpctypes.ErrGRPCTimeout
	case errors.Is(err, engine.ErrClosed): // checked before the cause that it wraps, which is not about this request
		return rpctypes.ErrGRPCStopped
	case errors.As(err, &notLeader):
		if notLeader.HintNode == 0 {
			return rpctypes.ErrGRPCNoLeader
		}
		return rpctypes.ErrGRPCLeaderChanged
	case errors.As(err, &several):
		return status.Error(codes.FailedPrecondition,
			"etcdserver: "+several.Error()+"; transactions over ranges need cairn upgrade finalize")
	case errors.As(err, &moved):
		return rpctypes.ErrGRPCUnhealthy // the range index was not updated before the request timed out
	case errors.As(err, &noRange):
		return rpctypes.ErrGRPCUnhealthy // no reachable node knew the range
	case errors.As(err, &stale):
		return status.Error(codes.Aborted, err.Error())
	case errors.As(err, &noKeyspace):
		return status.Error(codes.NotFound, noKeyspace.Error())
	case errors.As(err, &dropped):
		return status.Error(codes.NotFound, dropped.Error())
	case errors.As(err, &throttled):
		return rpctypes.ErrGRPCRequestTooManyRequests
	case errors.As(err, &fenced):
		return status.Error(codes.Unavailable, fenced.Error())
	case errors.As(err, &illegal):
		return status.Error(codes.FailedPrecondition, illegal.Error())
	case errors.As(err, &corrupt):
		return rpctypes.ErrGRPCCorrupt
	case errors.As(err, &refused):
		return refused.Status()
	case errors.As(err, &joining):
		return joining.Status()
	case errors.As(err, &declined):
		return rest.Error(refusalCodes[declined.For], declined.Reason, declined.Instead)
	case errors.As(err, &typed):
		return status.Error(typed.Code(), typed.Error())
	}
	return plainStatus(err)
}

// plainStatus converts errors without a type.
func plainStatus(err error) error {
	switch {
	case errors.Is(err, membership.ErrNotInitialised):
		return membership.ErrGRPCNotInitialised
	case errors.Is(err, base.ErrStopped), errors.Is(err, transport.ErrClosed):
		return rpctypes.ErrGRPCStopped
	case errors.Is(err, transport.ErrUnreachable):
		return rpctypes.ErrGRPCNoLeader // the leader is known but unreachable, which is the same to this client
	case errors.Is(err, ErrServerTimeout):
		return rpctypes.ErrGRPCTimeout
	case errors.Is(err, context.DeadlineExceeded):
		return rpctypes.ErrGRPCDeadlineExceeded
	case errors.Is(err, context.Canceled):
		return rpctypes.ErrGRPCCanceled
	}
	if s, ok := status.FromError(err); ok {
		return s.Err()
	}
	return status.Error(codes.Unknown, err.Error())
}

// ErrServerTimeout replaces a context's error if the server's own time-out ended the request.
var ErrServerTimeout = errors.New("request exceeded the server's timeout")

// refusalCodes maps the reasons for rejecting an operator's request to codes.
var refusalCodes = map[base.RefusalKind]codes.Code{
	base.RefusedMalformed: codes.InvalidArgument,
	base.RefusedUnknown:   codes.NotFound,
	base.RefusedState:     codes.FailedPrecondition,
	base.RefusedChanged:   codes.Aborted,
}

// MapServerTimeout returns ErrServerTimeout if the server's own timeout caused err, and otherwise err. Ambiguous errors
// stay ambiguous.
func MapServerTimeout(ctx context.Context, err error) error {
	var ambiguous *base.Ambiguous
	if errors.Is(err, context.DeadlineExceeded) && !errors.As(err, &ambiguous) &&
		context.Cause(ctx) == ErrServerTimeout {
		return ErrServerTimeout
	}
	return err
}
