// Package stall limits work by the time since its last progress. Use it instead of a fixed timeout for work whose
// duration grows with the size of a database.
package stall

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

var errStalled = errors.New("no progress")

// WithTimeout returns a context that ends when the work has made no progress for limit. It calls advances every few
// seconds, on another goroutine, so work that is quick causes no call. The caller must call the returned function,
// which waits until advances has returned.
func WithTimeout(
	parent context.Context, limit time.Duration, advances func(context.Context) bool,
) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(parent)
	expiry := time.AfterFunc(limit, func() { cancel(fmt.Errorf("%w for %s", errStalled, limit)) })
	var watcher sync.WaitGroup
	watcher.Go(func() {
		defer expiry.Stop()
		for {
			select {
			case <-time.After(min(pollInterval, limit/minPolls)):
			case <-ctx.Done():
				return
			}
			if advances(ctx) {
				expiry.Reset(limit)
			}
		}
	})
	return ctx, func() {
		cancel(nil)
		watcher.Wait()
	}
}

// Explain returns the error of work that has run with ctx. If ctx has ended for lack of progress, that is the error.
func Explain(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); err != nil && errors.Is(cause, errStalled) {
		return cause
	}
	return err
}
