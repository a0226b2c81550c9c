// Package await waits for a cluster: for an operation to end, for shards to serve, and for a backup. The commands of
// cairn and the package provision share it. Its texts refer to nodes by ID, such as n3.
package await

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/status"
)

// Loop polls the cluster. Every wait is built on it.
type Loop struct {
	Limit    time.Duration // the value of --timeout; 0: no limit
	Interval time.Duration // the pause between two polls; 0 if a poll blocks until there is news
}

// StoppedError means that a wait has ended before the outcome was known.
type StoppedError struct {
	Cause error
	// PollsFailed is set if too many polls have failed, the last of them with Cause. Otherwise the limit has passed, or
	// the command was interrupted.
	PollsFailed bool
}

func (e *StoppedError) Error() string {
	return fmt.Sprintf("stopped waiting (%s)", status.Convert(e.Cause).Message())
}

// retryableError is the result of Retryable.
type retryableError struct{ error }

// Retryable marks an error of a poll, so that Loop.Until polls again.
func Retryable(err error) error { return retryableError{err} }

// Until calls poll until it reports that the wait is over, or returns an error that is not Retryable. It returns that
// error, or a *StoppedError. All calls get the same context, which ends with the wait.
func (w Loop) Until(ctx context.Context, poll func(context.Context) (done bool, err error)) error {
	ctx, cancel := withWaitLimit(ctx, w.Limit)
	defer cancel()
	for failures := 0; ctx.Err() == nil; {
		done, err := poll(ctx)
		failure, retryable := errors.AsType[retryableError](err)
		pause := w.Interval
		switch {
		case err == nil && done:
			return nil
		case err == nil:
			failures = 0
		case ctx.Err() != nil: // gRPC may report another error than the cause
		case !retryable:
			return err
		default:
			failures++
			pause = retryPause
		}
		if failures == maxFailedPolls {
			return &StoppedError{Cause: failure.error, PollsFailed: true}
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
	return &StoppedError{Cause: context.Cause(ctx)}
}

// withWaitLimit applies --timeout, where 0 means no limit. It uses a timer instead of a deadline. gRPC would send a
// deadline to the node, which could then end the call just before ctx expires here, with a misleading error.
func withWaitLimit(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	if limit <= 0 {
		return context.WithCancel(ctx)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(limit, func() { cancel(fmt.Errorf("--timeout %s exceeded", limit)) })
	return ctx, func() {
		timer.Stop()
		cancel(nil)
	}
}
