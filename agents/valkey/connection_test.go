package valkey

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"
)

// A hand-over makes the module hold all clients, and cancels the leader's task. The module holds a login too, so the
// agent can demote its server only through the connection that it already has.
func TestCancelledCommandKeepsLocalConnection(t *testing.T) {
	s := newSimulated(t, nil)
	_, err := s.local.info(t.Context())
	s.must(err)

	ctx, cancel := context.WithCancel(t.Context())
	answer := make(chan struct{})
	s.do(func() {
		s.refused = "AUTH"
		s.hooks["INFO"] = func() {
			cancel()
			<-answer
		}
	})
	_, err = s.local.info(ctx)
	close(answer)
	s.want(errors.Is(err, context.Canceled), "the cancelled command: got %v, want its cancellation", err)

	reply, err := s.local.do(t.Context(), "REPLICAOF", "127.0.0.1", 0)
	s.must(err)
	s.want(reply == "OK", "the next command: got the reply %q, want OK", reply)
	s.do(func() {
		s.want(slices.Contains(s.commands, "REPLICAOF 127.0.0.1 0"), "the server has only received %q", s.commands)
	})
}

// A server that hangs delays neither the callers beyond their contexts, nor the end of the driver.
func TestUnansweredCommandDelaysNoCaller(t *testing.T) {
	s := newSimulated(t, nil)
	ctx, cancel := context.WithCancel(t.Context())
	s.do(func() {
		s.hooks["INFO"] = func() {
			cancel()
			<-t.Context().Done()
		}
	})
	_, err := s.local.info(ctx)
	s.want(errors.Is(err, context.Canceled), "the first command: got %v, want its cancellation", err)

	ctx, stop := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer stop()
	_, err = s.local.info(ctx)
	s.want(errors.Is(err, context.DeadlineExceeded), "the second command: got %v, want its time-out", err)
	s.local.close()
}
