package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/freeport"
)

func TestUnreachable(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	open := l.Addr().String()
	closed := freeport.Address(t)
	defer func() { _ = l.Close() }()
	unavailable := status.Error(codes.Unavailable, "a reason")
	for _, c := range []struct {
		address string
		err     error
		want    string
	}{
		{closed, unavailable, "connection refused"},
		{"no-such-host.invalid:7400", unavailable, "cannot resolve host name no-such-host.invalid"},
		{open, unavailable, "a reason"},
		{open, status.Error(codes.DeadlineExceeded, "x"), "does not respond in time"},
		{closed, status.Error(codes.FailedPrecondition, "it was answered"), "it was answered"},
	} {
		if got := ExplainUnreachable(t.Context(), c.address, c.err); !strings.Contains(got.Error(), c.want) {
			t.Errorf("Unreachable(%s, %v): got %q, want %q", c.address, c.err, got, c.want)
		}
	}
}

func TestDialFailure(t *testing.T) {
	for _, c := range []struct {
		err  error
		want string
	}{
		{&net.OpError{Op: "dial", Err: &net.DNSError{Name: "db3", Err: "no such host"}},
			"cannot resolve host name db3: no such host"},
		{&net.OpError{Op: "dial", Err: os.NewSyscallError("connect", syscall.ECONNREFUSED)}, "connection refused"},
		{&net.OpError{Op: "dial", Err: os.ErrDeadlineExceeded}, "connection timed out"},
		{fmt.Errorf("dial: %w", context.DeadlineExceeded), "connection timed out"},
		{errors.New("no route to host"), "no route to host"},
	} {
		if got := dialFailure(c.err); !strings.HasPrefix(got, c.want) {
			t.Errorf("dialFailure(%v): got %q, want %q", c.err, got, c.want)
		}
	}
}

func TestOnlyDefiniteAnswersProveAddressWrong(t *testing.T) {
	for _, c := range []struct {
		err  error
		want bool
	}{
		{os.NewSyscallError("connect", syscall.ECONNREFUSED), true},
		{&net.DNSError{Err: "no such host", IsNotFound: true}, true},
		{&net.DNSError{Err: "i/o timeout", IsTimeout: true}, false},
		{&net.DNSError{Err: "server misbehaving", IsTemporary: true}, false},
		{os.NewSyscallError("connect", syscall.EHOSTUNREACH), false},
		{os.NewSyscallError("connect", syscall.ENETUNREACH), false},
		{os.NewSyscallError("connect", syscall.ETIMEDOUT), false},
		{os.ErrDeadlineExceeded, false},
	} {
		if got := provesWrongAddress(&net.OpError{Op: "dial", Err: c.err}); got != c.want {
			t.Errorf("provesWrongAddress(%v): got %t, want %t", c.err, got, c.want)
		}
	}
}
