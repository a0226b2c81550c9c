package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"syscall"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// ErrUnresponsive is the cause that ExplainUnreachable returns for a process that exists, but does not answer.
var ErrUnresponsive = errors.New(
	"accepts connections, but does not respond in time: the process may be overloaded or paused")

// ExplainUnreachable returns a readable cause if err means that nothing answered at the address, and err itself
// otherwise. gRPC's texts for connection failures are hard to read, so it dials the address once more.
func ExplainUnreachable(ctx context.Context, address string, err error) error {
	code := status.Code(err)
	if code != codes.Unavailable && code != codes.DeadlineExceeded {
		return err
	}
	if cause := dialOnce(ctx, address); cause != nil {
		return errors.New(dialFailure(cause))
	}
	if code == codes.DeadlineExceeded {
		return ErrUnresponsive
	}
	return err
}

// dialOnce opens a TCP connection, and closes it again.
func dialOnce(ctx context.Context, address string) error {
	ctx, cancel := context.WithTimeout(ctx, diagnosisTimeout)
	defer cancel()
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
	if err == nil {
		_ = conn.Close() // nothing was sent
	}
	return err
}

// provesWrongAddress reports whether the error of a dial is a definite answer: no process listens at the address, or
// its name does not exist. Other errors may pass, such as a lookup that times out, or a router's report that it cannot
// reach the host.
func provesWrongAddress(err error) bool {
	if lookup, ok := errors.AsType[*net.DNSError](err); ok {
		return lookup.IsNotFound
	}
	return errors.Is(err, syscall.ECONNREFUSED)
}

func timedOut(err error) bool {
	return errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, context.DeadlineExceeded)
}

func dialFailure(err error) string {
	var lookup *net.DNSError
	switch {
	case errors.As(err, &lookup):
		return fmt.Sprintf("cannot resolve host name %s: %s", lookup.Name, lookup.Err)
	case errors.Is(err, syscall.ECONNREFUSED):
		return "connection refused: no process listens at the address"
	case timedOut(err):
		return "connection timed out: the machine is down, or a firewall drops packets"
	}
	return err.Error()
}
