// Package checks runs beside the task of a copy, and looks for faults that the task would not notice: a server that
// hangs or refuses logins, a disk that fills up, and whatever would make a takeover fail. It only reports them.
// Packages primary and standby act on the results.
package checks

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
)

// Watcher runs the checks that accompany each task of a copy, and keeps their results from one task to the next.
type Watcher struct {
	local   *local.Instance
	archive *archive.Keeper

	loopback        loopbackCheck
	load            loadMeter
	databases       *databaseChecker
	observerReplays sync.Map    // by node: the LSN that probeObserver has last read
	replayPaused    atomic.Bool // an administrator had paused the replay at the last check
	follows         atomic.Bool // a task follows one of Cairn's leaders
}

// NewWatcher returns the watcher of a copy. No check runs before StartTask.
func NewWatcher(in *local.Instance, k *archive.Keeper) *Watcher {
	databases := &databaseChecker{local: in, databases: map[string]databaseResult{}}
	return &Watcher{local: in, archive: k, databases: databases}
}

// StartTask runs f in the background, and the checks beside it. If f returns before it is cancelled, its error is
// reported to Cairn as the copy's failure.
func (w *Watcher) StartTask(c shard.Copy, f func(context.Context) error) {
	w.local.Observe(func(o *local.Observation) { o.Failure = "" })
	w.local.Warnings().Clear(local.TopicPeers)
	w.local.Warnings().Clear(local.TopicUnusableSlots) // only a primary updates it
	if c.Leader.Replica == c.Replica {                 // these compare a standby with its primary
		w.local.Observe(func(o *local.Observation) { o.PeerFinding = shard.Condition{} })
		w.local.Warnings().Clear(local.TopicDifferences)
		w.local.Warnings().Clear(local.TopicShortfalls)
		w.local.Warnings().Clear(local.TopicMissingSlots)
	}
	run := func(ctx context.Context) error {
		w.follows.Store(c.Leader.Replica != c.Replica && c.Mode.Upstream == "")
		failure := w.runWithChecks(ctx, c, f)
		w.follows.Store(failure != nil && w.follows.Load()) // Cairn will call Follow again
		w.local.Observe(func(o *local.Observation) {
			o.Activity = ""
			o.Streaming = false
			o.Followers = nil
			o.Stalled = nil
			o.Impairment = ""
			o.Blockage = shard.Condition{}
			o.Logins = local.LoginResult{}
			if failure != nil {
				o.Failure = failure.Error()
			}
		})
		return failure
	}
	w.local.Calls().StartTask(c.Epoch, run, func(failure error) {
		w.local.Warnings().Set(local.TopicProblem, failure.Error())
		c.Notify()
	})
}

// ObserverReplay returns the LSN up to which an observer had replayed when the primary last asked it.
func (w *Watcher) ObserverReplay(m shard.Member) (_ uint64, ok bool) {
	lsn, ok := w.observerReplays.Load(m.Node)
	if !ok {
		return 0, false
	}
	return lsn.(uint64), true
}

// runWithChecks returns the error of f, or nil if ctx has ended. It cancels the checks, but does not wait for them.
func (w *Watcher) runWithChecks(ctx context.Context, c shard.Copy, f func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go w.inspectRegularly(ctx, c)
	go w.archive.Run(ctx, c)
	go w.archive.ServeBackups(ctx, c)
	go w.measure(ctx)
	go w.databases.run(ctx)
	go w.watchNames(ctx)
	loginsDue := make(chan struct{}, 1)
	go w.watchPostmaster(ctx, loginsDue)
	go loginProbe{w.local}.run(ctx, c, loginsDue)
	go w.loopback.run(ctx, w.local)
	if err := f(ctx); ctx.Err() == nil {
		return err
	}
	return nil
}

// probeObserver lets a primary ask an observer how far it has replayed, which pg_receivewal does not report. If there
// is no answer, the previous one stays.
func (w *Watcher) probeObserver(ctx context.Context, m shard.Member) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := w.local.Dialer().ConnectPeer(ctx, m.Endpoint)
	if err != nil {
		return
	}
	defer conn.Close(ctx)
	if lsn, err := session.QueryReplayed(ctx, conn); err == nil {
		w.observerReplays.Store(m.Node, lsn)
	}
}
