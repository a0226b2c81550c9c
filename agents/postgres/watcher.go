package postgres

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/shard"
)

// watcher runs the checks that accompany each task of a copy, and keeps their results from one task to the next.
type watcher struct {
	local   *instance
	archive *keeper

	loopback        loopbackCheck
	observerReplays sync.Map    // by node: the LSN that probeObserver has last read
	replayPaused    atomic.Bool // an administrator had paused the replay at the last check
}

// newWatcher returns the watcher of a copy. No check runs before startTask.
func newWatcher(in *instance, k *keeper) *watcher { return &watcher{local: in, archive: k} }

// startTask runs f in the background, and the checks beside it. If f returns before it is cancelled, its error is
// reported to Cairn as the copy's failure.
func (w *watcher) startTask(c shard.Copy, f func(context.Context) error) {
	w.local.observed.update(func(o *observation) { o.Failure = "" })
	run := func(ctx context.Context) error {
		failure := w.runWithChecks(ctx, c, f)
		w.local.observed.update(func(o *observation) {
			o.activity, o.streaming = "", false
			o.Followers, o.stalled = nil, nil
			o.logins = loginResult{}
			if failure != nil {
				o.Failure = failure.Error()
			}
		})
		return failure
	}
	w.local.calls.startTask(c.Epoch, run, func(failure error) {
		w.local.warnings.set(topicProblem, failure.Error())
		c.Notify()
	})
}

// observerReplay returns the LSN up to which an observer had replayed when the primary last asked it.
func (w *watcher) observerReplay(m shard.Member) (_ uint64, ok bool) {
	lsn, ok := w.observerReplays.Load(m.Node)
	if !ok {
		return 0, false
	}
	return lsn.(uint64), true
}

// runWithChecks returns the error of f, or nil if ctx has ended. It cancels the checks, but does not wait for them.
func (w *watcher) runWithChecks(ctx context.Context, c shard.Copy, f func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go w.inspectRegularly(ctx, c)
	go w.archive.run(ctx, c)
	go w.measure(ctx)
	go w.watchPostmaster(ctx)
	go loginProbe{w.local}.run(ctx, c)
	go w.loopback.run(ctx, w.local)
	if err := f(ctx); ctx.Err() == nil {
		return err
	}
	return nil
}
