package routing

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/process"
)

// The role hook
//
// The router runs an operator's shell command for a series of events: one at a time, in their order, and each with a
// time limit. Reporting an event never blocks.

// hookConfig describes a hook. All fields are required.
type hookConfig struct {
	Command string        // for /bin/sh; its output goes to this process's standard error
	Timeout time.Duration // after which the command and its children are killed
	Report  func(error)   // receives the result of each run, unless its event was withdrawn
	Logger  *slog.Logger
}

// hookQueue holds the events for which the command has yet to run. Its methods must not be called concurrently.
type hookQueue struct {
	cfg     hookConfig
	events  chan hookEvent
	abort   context.CancelFunc
	stopped chan struct{}
}

type hookEvent struct {
	ctx  context.Context
	env  []string
	done chan struct{}
}

// startHook returns an empty queue. The caller must close it.
func startHook(cfg hookConfig) *hookQueue {
	ctx, abort := context.WithCancel(context.Background())
	q := &hookQueue{cfg: cfg, events: make(chan hookEvent, maxPendingHooks), abort: abort, stopped: make(chan struct{})}
	go func() {
		defer close(q.stopped)
		for e := range q.events {
			if ctx.Err() == nil && e.ctx.Err() == nil {
				q.run(ctx, e)
			}
			close(e.done)
		}
	}()
	return q
}

// Add enqueues an event, which the command receives as variables of the form NAME=VALUE. The end of ctx withdraws the
// event, and kills its command. If the queue is full, the oldest waiting event is skipped. The result is closed when
// the command has ended or was skipped.
func (q *hookQueue) Add(ctx context.Context, env ...string) <-chan struct{} {
	if len(q.events) == cap(q.events) {
		select {
		case oldest := <-q.events:
			q.cfg.Logger.Warn("skipping a run of the hook, because too many are waiting", "event", oldest.env)
			close(oldest.done)
		default:
		}
	}
	e := hookEvent{ctx: ctx, env: env, done: make(chan struct{})}
	q.events <- e
	return e.done
}

// Close waits for the remaining events, for at most one Timeout in total.
func (q *hookQueue) Close() {
	defer q.abort()
	defer time.AfterFunc(q.cfg.Timeout, q.abort).Stop()
	close(q.events)
	<-q.stopped
}

func (q *hookQueue) run(ctx context.Context, e hookEvent) {
	ctx, cancel := context.WithTimeout(ctx, q.cfg.Timeout)
	defer cancel()
	defer context.AfterFunc(e.ctx, cancel)()
	cmd := process.Command(ctx, "/bin/sh", "-c", q.cfg.Command)
	cmd.Env, cmd.Stdout, cmd.Stderr = append(os.Environ(), e.env...), os.Stderr, os.Stderr
	start := time.Now()
	err := cmd.Run()
	if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		err = fmt.Errorf("it was killed after %s", q.cfg.Timeout)
	}
	q.cfg.Logger.Info("ran the hook", "event", e.env, "took", time.Since(start).Round(time.Millisecond), "error", err)
	if e.ctx.Err() == nil {
		q.cfg.Report(err)
	}
}
