package store

import (
	"context"
	"sync"

	"golang.org/x/time/rate"

	"github.com/cairndb/cairn/raftgroup"
)

// executor runs the background work of a Store. A real node uses goroutineExecutor. Simulators use the type Stepped,
// which runs the same work in the order that its caller chooses.
type executor interface {
	// start runs the loops, syncers, appliers and housekeeping until the store stops.
	start()
	// run runs f, which may wait for the disk.
	run(f func())
	// drainApplier returns when the applier has applied its queue, or has stopped.
	drainApplier(a *applier)
	// sendSnapshot sends the snapshot for which m is a placeholder, and reports the outcome to the loop.
	sendSnapshot(m raftgroup.Message)
	// throttle waits until l allows n more units.
	throttle(ctx context.Context, l *rate.Limiter, n int) error
	// wait returns when all work has ended.
	wait()
}

// goroutineExecutor runs each piece of background work on a goroutine.
type goroutineExecutor struct {
	store *Store
	wg    sync.WaitGroup
}

func (g *goroutineExecutor) start() {
	for _, w := range g.store.workers {
		g.wg.Go(w.run)
		g.wg.Go(w.syncer.run)
		g.wg.Go(w.applier.run)
	}
	g.wg.Go(g.store.runHousekeeping)
	g.wg.Go(func() { g.store.supports.run(g.store.stopped) })
	g.wg.Go(g.store.compactor.run)
	g.wg.Go(g.store.stamps.run)
	g.wg.Go(func() { g.store.watchdog.run(g.store) })
}

func (g *goroutineExecutor) run(f func())                     { g.wg.Go(f) }
func (g *goroutineExecutor) drainApplier(a *applier)          { a.drain() }
func (g *goroutineExecutor) sendSnapshot(m raftgroup.Message) { g.store.snapshots.send(m) }
func (g *goroutineExecutor) wait()                            { g.wg.Wait() }

func (g *goroutineExecutor) throttle(ctx context.Context, l *rate.Limiter, n int) error {
	return l.WaitN(ctx, n)
}
