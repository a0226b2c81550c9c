package membership

import (
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Refused is a permanent error: retrying the same request cannot succeed. Reason has the cause and the remedy.
type Refused struct{ Reason string }

func (e *Refused) Error() string { return e.Reason }

// ErrNotInitialised is returned for requests that only a member of a cluster can serve. A later retry may succeed.
var ErrNotInitialised = errors.New(
	"this node is not part of a cluster yet: run cairn init, or start it with --join")

// ErrGRPCNotInitialised is ErrNotInitialised as a client receives it. Commands of other versions recognize its code and
// its message, so neither may change.
var ErrGRPCNotInitialised = status.Error(codes.Unavailable, ErrNotInitialised.Error())

// Joining is returned for requests that only a member can serve, by a node that is looking for its cluster. A later
// retry may succeed.
type Joining struct{ Reason string }

// joiningText starts the message of a Joining. Nodes and commands of other versions recognize it: do not change it.
const joiningText = "this node is still joining its cluster"

func (e *Joining) Error() string { return joiningText + ": " + e.Reason }

// Unwrap makes a Joining match ErrNotInitialised.
func (e *Joining) Unwrap() error { return ErrNotInitialised }

func refusef(format string, args ...any) error {
	return &Refused{Reason: fmt.Sprintf(format, args...)}
}

// fromWire converts a gRPC status back to Refused if it was one. All other errors are retryable: an overloaded,
// stopping or uninitialized node, or a broken connection.
func fromWire(err error) error {
	s, ok := status.FromError(err)
	if !ok {
		return err
	}
	switch s.Code() {
	case codes.FailedPrecondition, codes.InvalidArgument, codes.PermissionDenied, codes.DataLoss:
		return &Refused{Reason: s.Message()}
	case codes.Unimplemented:
		return &Refused{Reason: "the server at the address is not a Cairn node: " + s.Message()}
	}
	return errors.New(s.Message())
}

func isFinal(err error) bool {
	var refused *Refused
	return errors.As(err, &refused)
}
