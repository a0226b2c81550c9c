package tasks

import (
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/shard"
)

// Calls orders the work on one copy. Calls from Cairn run one at a time, and one background task runs between them.
// Only a running call may use the methods that concern the task.
type Calls struct {
	running *semaphore.Weighted
	task    *task // guarded by running
}

// task leads or follows at one epoch.
type task struct {
	epoch  shard.Epoch
	cancel context.CancelFunc
	done   chan struct{}
	onStop func() // may be nil
}

// refusal is the error that Refuse returns.
type refusal struct{ error }

// NewCalls returns the calls of a copy that has no task yet.
func NewCalls() *Calls { return &Calls{running: semaphore.NewWeighted(1)} }

// RunExclusive runs f when no other call for the copy is running. It does not run f if ctx has already ended.
func (c *Calls) RunExclusive(ctx context.Context, f func() error) error {
	if err := c.running.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.running.Release(1)
	return f()
}

// RunIfIdle is like RunExclusive, but does nothing if a call is running.
func (c *Calls) RunIfIdle(f func() error) error {
	if !c.running.TryAcquire(1) {
		return nil
	}
	defer c.running.Release(1)
	return f()
}

// StartTask calls run in the background. If run fails, onFailure is called after the task has ended, so that Cairn can
// start the next task as soon as it hears of the failure.
func (c *Calls) StartTask(e shard.Epoch, run func(context.Context) error, onFailure func(error)) {
	ctx, cancel := context.WithCancel(context.Background())
	t := &task{epoch: e, cancel: cancel, done: make(chan struct{})}
	c.task = t
	go func() {
		err := run(ctx)
		cancel()
		close(t.done)
		if err != nil {
			onFailure(err)
		}
	}()
}

// OnStopTask makes the next StopTask call f, which releases what the calls have kept for the present task.
func (c *Calls) OnStopTask(f func()) { c.task.onStop = f }

// TaskRuns reports whether the copy leads or follows at an epoch.
func (c *Calls) TaskRuns(e shard.Epoch) bool {
	if c.task == nil || c.task.epoch != e {
		return false
	}
	select {
	case <-c.task.done:
		return false
	default:
		return true
	}
}

// StopTask cancels the task, if there is one, and waits for its end.
func (c *Calls) StopTask() {
	if c.task == nil {
		return
	}
	if c.task.onStop != nil {
		c.task.onStop()
	}
	c.task.cancel()
	<-c.task.done
	c.task = nil
}

// Refuse formats a refusal: an error that a task should not retry. Cairn records the refusal, and then calls Follow
// again or places the copy elsewhere.
func Refuse(format string, args ...any) error { return refusal{fmt.Errorf(format, args...)} }

// AsRefusal turns an error into a refusal.
func AsRefusal(err error) error { return refusal{err} }

// IsRefusal reports whether err is or wraps a refusal.
func IsRefusal(err error) bool {
	_, refused := errors.AsType[refusal](err)
	return refused
}
