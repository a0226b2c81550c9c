package jepsen

import (
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/node/membership"
)

// outcomeOf classifies the result of a request for the history. A read without a response has failed. A write has
// failed only if the node states that the write had no effect and never will. Errors created by gRPC itself, such as a
// broken connection or a timeout, leave the outcome unknown.
//
// Too many unknown outcomes would hide violations, and too few would cause false alarms. So the classification compares
// error messages as well as codes.
func outcomeOf(req proto.Message, err error) linearizability.Outcome {
	switch {
	case err == nil:
		return linearizability.OK
	case cluster.IsReadOnly(req), hadNoEffect(err):
		return linearizability.Failed
	}
	return linearizability.Unknown
}

// hadNoEffect reports whether an error is a node's statement that the request had no effect and never will. It must
// match the error table in node/service.
func hadNoEffect(err error) bool {
	s, ok := status.FromError(err)
	if !ok {
		return false
	}
	switch s.Code() {
	case codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.PermissionDenied, codes.FailedPrecondition,
		codes.Aborted, codes.OutOfRange, codes.Unauthenticated:
		return true // never created by gRPC itself: a handler returned them before any write
	case codes.Unavailable, codes.ResourceExhausted:
		if strings.HasPrefix(s.Message(), new(membership.Joining).Error()) {
			return true
		}
		for _, e := range noEffectMessages() {
			if s.Message() == e {
				return true
			}
		}
	}
	return false
}

// noEffectMessages returns the messages of the errors that guarantee that a request had no effect. They must be
// recognized by their text, because gRPC uses their codes too.
func noEffectMessages() []string {
	text := func(err error) string { return status.Convert(err).Message() }
	return []string{
		text(membership.ErrNotInitialised),
		text(rpctypes.ErrGRPCNoLeader),      // not the leader, and no leader is known or reachable: not proposed
		text(rpctypes.ErrGRPCLeaderChanged), // not the leader: not proposed
		text(rpctypes.ErrGRPCUnhealthy),     // no range is known for the keys
		text(rpctypes.ErrGRPCStopped),       // the node is stopping, and did not accept the request
		text(rpctypes.ErrGRPCRequestTooManyRequests),
		text(rpctypes.ErrGRPCNoSpace),
	}
}

// retryElsewhere reports whether a retry at another node may succeed. Errors in the request itself are the same
// everywhere.
func retryElsewhere(err error) bool {
	switch status.Code(err) {
	case codes.OK, codes.InvalidArgument, codes.NotFound, codes.OutOfRange,
		codes.FailedPrecondition, codes.AlreadyExists:
		return false
	}
	return true
}
