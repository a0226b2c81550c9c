package postgres

import (
	"context"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/shard"
)

// calls orders the work on one copy. Calls from Cairn run one at a time, and one background task runs between them.
// Only a running call may use the methods that concern the task.
type calls struct {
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

// newCalls returns the calls of a copy that has no task yet.
func newCalls() *calls { return &calls{running: semaphore.NewWeighted(1)} }

// runExclusive runs f when no other call for the copy is running. It does not run f if ctx has already ended.
func (c *calls) runExclusive(ctx context.Context, f func() error) error {
	if err := c.running.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.running.Release(1)
	return f()
}

// runIfIdle is like runExclusive, but does nothing if a call is running.
func (c *calls) runIfIdle(f func() error) error {
	if !c.running.TryAcquire(1) {
		return nil
	}
	defer c.running.Release(1)
	return f()
}

// startTask calls run in the background. If run fails, onFailure is called after the task has ended, so that Cairn can
// start the next task as soon as it hears of the failure.
func (c *calls) startTask(e shard.Epoch, run func(context.Context) error, onFailure func(error)) {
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

// onStopTask makes the next stopTask call f, which releases what the calls have kept for the present task.
func (c *calls) onStopTask(f func()) { c.task.onStop = f }

// taskRuns reports whether the copy leads or follows at an epoch.
func (c *calls) taskRuns(e shard.Epoch) bool {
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

// stopTask cancels the task, if there is one, and waits for its end.
func (c *calls) stopTask() {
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
