package engine

import (
	"fmt"
	"sync"
	"sync/atomic"
)

// lifecycle counts the calls into Pebble that are in progress. Pebble frees its memory manually, so it may be closed
// only when there are none. lifecycle also stores the first fatal error, after which calls are refused.
type lifecycle struct {
	calls atomic.Int64 // active calls
	views atomic.Int64 // open iterators and snapshots
	ended atomic.Bool  // new calls are refused

	idle      chan struct{} // closed when ended is set and no call is active
	idleOnce  sync.Once
	wasOpened atomic.Bool // markOpened was called
	closed    atomic.Bool

	failure sync.Once     // runs for the first fatal error
	failed  chan struct{} // closed after onFatal has returned
	mu      sync.Mutex
	onFatal func(error) // nil until the engine is open
	err     error       // the first fatal error
}

func newLifecycle() *lifecycle {
	return &lifecycle{idle: make(chan struct{}), failed: make(chan struct{})}
}

// enter begins a call. The caller must call leave unless enter fails.
func (l *lifecycle) enter() error {
	l.calls.Add(1)
	if l.ended.Load() {
		l.leave()
		return l.closedError()
	}
	return nil
}

func (l *lifecycle) leave() {
	if l.calls.Add(-1) == 0 && l.ended.Load() {
		l.idleOnce.Do(func() { close(l.idle) })
	}
}

// closedError returns ErrClosed, with the fatal error that stopped the engine, if any.
func (l *lifecycle) closedError() error {
	if cause := l.cause(); cause != nil {
		return &stoppedError{cause}
	}
	return ErrClosed
}

// beginClose refuses new calls and waits for the active calls. It reports whether the caller must close Pebble. It
// returns true at most once, only if no iterator or snapshot is open, and never after a fatal error.
func (l *lifecycle) beginClose() (mustClose bool, err error) {
	l.ended.Store(true)
	if l.calls.Load() == 0 {
		l.idleOnce.Do(func() { close(l.idle) })
	}
	select {
	case <-l.idle:
	case <-l.failed: // after a fatal error, active calls may never return
	}
	if l.cause() != nil {
		return false, nil
	}
	if n := l.views.Load(); n > 0 {
		return false, fmt.Errorf("close store: %d iterators or snapshots are still open", n)
	}
	return !l.closed.Swap(true), nil
}

// markOpened sets the function that fail calls from now on. It returns the fatal error that occurred before, if any.
func (l *lifecycle) markOpened(onFatal func(error)) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.onFatal = onFatal
	l.wasOpened.Store(true)
	return l.err
}

// running reports whether the engine is open and is not being closed.
func (l *lifecycle) running() bool { return l.wasOpened.Load() && !l.closed.Load() }

// fail stops the engine permanently. Only the first error counts. It is passed to onFatal before any caller can see
// that the engine has stopped, so that the root cause is reported before any error that follows from it.
func (l *lifecycle) fail(err error) {
	l.failure.Do(func() {
		l.mu.Lock()
		l.err = err
		report := l.onFatal
		l.mu.Unlock()
		if report != nil {
			report(err)
		}
		l.ended.Store(true)
		close(l.failed)
	})
}

func (l *lifecycle) cause() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.err
}

// stoppedError is the ErrClosed of an engine that a fatal error stopped.
type stoppedError struct{ cause error }

func (e *stoppedError) Error() string {
	return "the store has stopped after an error: " + e.cause.Error()
}
func (e *stoppedError) Unwrap() []error { return []error{ErrClosed, e.cause} }
