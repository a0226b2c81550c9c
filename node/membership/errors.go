package membership

import (
	"cmp"
	"errors"
	"strconv"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/security/pki"
)

// Refused is a permanent error: retrying the same request cannot succeed. Reason has the cause and the remedy.
type Refused struct {
	Reason  string
	message error // Reason with placeholders for settings; may be nil
}

func (e *Refused) Error() string { return e.Reason }

// Describe returns the message, and uses name to spell each setting in it, for example as a flag.
func (e *Refused) Describe(name base.SettingNamer) string {
	if e.message == nil {
		return e.Reason
	}
	return base.DescribeError(e.message, name)
}

// templateKey is the key of a refusal's base.ErrorTemplate in the details of its status.
const templateKey = "template"

// Status returns the refusal as another node receives it. fromWire converts it back.
func (e *Refused) Status() error {
	plain := status.New(codes.FailedPrecondition, e.Reason)
	template := base.ErrorTemplate(e)
	if template == e.Reason {
		return plain.Err()
	}
	info := &errdetails.ErrorInfo{
		Domain:   "cairn",
		Reason:   "REFUSED",
		Metadata: map[string]string{templateKey: template},
	}
	detailed, _ := plain.WithDetails(info) // fails for invalid UTF-8
	return cmp.Or(detailed, plain).Err()
}

// ErrNotInitialised is returned for requests that only a member of a cluster can serve. A later retry may succeed.
var ErrNotInitialised = errors.New(
	"this node is not part of a cluster yet: run cairn init, or start it with --join")

// ErrGRPCNotInitialised is ErrNotInitialised as a client receives it. Commands of other versions recognize its code and
// its message, so neither may change.
var ErrGRPCNotInitialised = status.Error(codes.Unavailable, ErrNotInitialised.Error())

// Joining is returned for requests that only a member can serve, by a node that is looking for its cluster. A later
// retry may succeed.
type Joining struct {
	Reason string
	// TokenRejected is set if another node has rejected this node's join token.
	TokenRejected bool

	message error // Reason with its causes, and with placeholders for settings; may be nil
}

// joiningText starts the message of a Joining. Nodes and commands of other versions recognize it: do not change it.
const joiningText = "this node is still joining its cluster"

func (e *Joining) Error() string { return joiningText + ": " + e.Reason }

// Describe returns the message, and uses name to spell each setting in it, for example as a flag.
func (e *Joining) Describe(name base.SettingNamer) string {
	if e.message == nil {
		return e.Error()
	}
	return joiningText + ": " + base.DescribeError(e.message, name)
}

// The details of a Joining's status.
const (
	joiningReason    = "JOINING"
	reasonKey        = "reason"
	tokenRejectedKey = "token_rejected"
)

// Status returns the error as a client receives it. JoiningOf converts it back.
func (e *Joining) Status() error {
	plain := status.New(codes.Unavailable, e.Error())
	info := &errdetails.ErrorInfo{
		Domain:   "cairn",
		Reason:   joiningReason,
		Metadata: map[string]string{reasonKey: e.Reason, tokenRejectedKey: strconv.FormatBool(e.TokenRejected)},
	}
	detailed, _ := plain.WithDetails(info) // fails for invalid UTF-8
	return cmp.Or(detailed, plain).Err()
}

// JoiningOf returns the Joining from which the error of a call was made, or nil.
func JoiningOf(err error) *Joining {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Reason == joiningReason {
			return &Joining{Reason: info.Metadata[reasonKey], TokenRejected: info.Metadata[tokenRejectedKey] == "true"}
		}
	}
	return nil
}

// Unwrap makes a Joining match ErrNotInitialised.
func (e *Joining) Unwrap() error { return ErrNotInitialised }

// Refusef returns a *Refused. The format is that of base.SettingErrorf.
func Refusef(format string, args ...any) error {
	message := base.SettingErrorf(format, args...)
	return &Refused{Reason: message.Error(), message: message}
}

// RefuseSelfJoin returns the *Refused for a new node at address that has only itself to join.
func RefuseSelfJoin(address string) error {
	return Refusef("all addresses in {join} lead to this node: use the addresses of other nodes, "+
		"or omit {join} and run cairn init --host %s to create a new cluster", address)
}

func joiningf(format string, args ...any) *Joining {
	message := base.SettingErrorf(format, args...)
	return &Joining{Reason: message.Error(), TokenRejected: errors.Is(message, pki.ErrToken), message: message}
}

// fromWire converts a gRPC status back to Refused if it was one. All other errors are retryable: an overloaded,
// stopping or uninitialized node, or a broken connection.
func fromWire(err error) error {
	if failed, ok := errors.AsType[*handshakeError](err); ok {
		return failed.cause
	}
	s, ok := status.FromError(err)
	if !ok {
		return err
	}
	switch s.Code() {
	case codes.FailedPrecondition, codes.InvalidArgument, codes.PermissionDenied, codes.DataLoss:
		refused := &Refused{Reason: s.Message()}
		for _, detail := range s.Details() {
			if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Metadata[templateKey] != "" {
				refused.message = base.ErrorFromTemplate(info.Metadata[templateKey])
			}
		}
		return refused
	case codes.Unimplemented:
		return &Refused{Reason: "the server at the address is not a Cairn node: " + s.Message()}
	}
	return errors.New(s.Message())
}

func isRefused(err error) bool {
	var refused *Refused
	return errors.As(err, &refused)
}
