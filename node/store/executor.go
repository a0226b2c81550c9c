package store

import (
	"context"
	"sync"

	"golang.org/x/time/rate"

	"github.com/cairndb/cairn/raftgroup"
)

// executor runs the background work of a Store. The product uses goroutines. Simulators use a Stepped, which runs the
// same work in the order that its caller chooses.
type executor interface {
	// start runs the loops, syncers, appliers and housekeeping until the store stops.
	start()
	// run runs f, which may wait for the disk.
	run(f func())
	// finish returns when a has applied its queue, or has stopped.
	finish(a *applier)
	// sendSnapshot sends the snapshot for which m is a placeholder, and reports the outcome to the loop.
	sendSnapshot(m raftgroup.Message)
	// throttle waits until l allows n more units.
	throttle(ctx context.Context, l *rate.Limiter, n int) error
	// wait returns when all work has ended.
	wait()
}

// goroutines is the product's executor.
type goroutines struct {
	s  *Store
	wg sync.WaitGroup
}

func (g *goroutines) start() {
	for _, w := range g.s.workers {
		g.wg.Go(w.run)
		g.wg.Go(w.syncer.run)
		g.wg.Go(w.applier.run)
	}
	g.wg.Go(g.s.runHousekeeping)
	g.wg.Go(func() { g.s.supports.run(g.s.stopped) })
	g.wg.Go(g.s.compactor.run)
	g.wg.Go(func() { g.s.watchdog.run(g.s) })
}

func (g *goroutines) run(f func())                     { g.wg.Go(f) }
func (g *goroutines) finish(a *applier)                { a.drain() }
func (g *goroutines) sendSnapshot(m raftgroup.Message) { g.s.snapshots.send(m) }
func (g *goroutines) wait()                            { g.wg.Wait() }

func (g *goroutines) throttle(ctx context.Context, l *rate.Limiter, n int) error {
	return l.WaitN(ctx, n)
}
