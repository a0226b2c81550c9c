package jepsen

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

const (
	// choreInterval scales the random pause between runs of a chore: before run n, the pause is below n*choreInterval.
	// The pauses grow so that a long wait for an operation is not filled with repetitions.
	choreInterval = 2 * time.Second
)

// startChores repeats each chore until stop is called. stop waits for the current runs. In virtual time, a chore starts
// when a node does something unusual (see AwaitRareStep), and often talks only to that node.
func (r *run) startChores(ctx context.Context, rand *base.Rand) (stop func()) {
	idle, stopped := context.WithCancel(ctx)
	var all sync.WaitGroup
	for _, task := range r.Chores {
		c, rand := r.cluster, base.NewRand(rand.Uint64())
		all.Go(func() {
			for runs := int64(1); cluster.Sleep(idle, time.Duration(rand.Int63n(runs*int64(choreInterval)))); runs++ {
				var gateway *cluster.Node
				if c.Machines != nil {
					gateway = cluster.OneOf(rand, nil, c.AwaitRareStep(idle, rand))
				}
				if idle.Err() == nil {
					_ = task.Run(cluster.WithGateway(ctx, gateway), c, rand) // a chore may fail during a fault
				}
			}
		})
	}
	return func() {
		stopped()
		all.Wait()
	}
}

// finishChores runs each chore in the healthy cluster, and then the finale. A virtual cluster must also become idle,
// and stop cleanly.
func (r *run) finishChores(ctx context.Context) {
	c, rand := r.cluster, base.NewRand(r.Seed)
	reportViolations := func() { r.report.addViolations(wholeRun, c.TakeViolations()) }
	defer reportViolations()
	check := func(name string, do func() error) {
		reportViolations()
		if len(r.report.Failures) > 0 {
			return // the cluster may be broken, and then each further check would only wait for its timeout
		}
		if err := do(); err != nil {
			r.report.fail(wholeRun, name, "%v", err)
		}
	}
	c.RecordRecovery() // from the formation, if the run has no rounds
	if c.Machines != nil && !r.skipIdle {
		check("the cluster becomes idle", func() error { return c.AwaitQuiet(ctx) })
		check("no sleeping loop has work", func() error { return c.CheckNoMissedSignal(ctx) })
	}
	c.FaultFreeSince.Store(0) // a finale may inject faults
	for _, task := range slices.Concat(r.Chores, r.Finale) {
		if task.Percent > 0 {
			c.RecordFault() // the chore is one of chore.Finales
		}
		check("chore "+task.Name+" succeeds without faults", func() error { return task.Run(ctx, c, rand) })
	}
	if c.Machines != nil {
		check("nodes stop gracefully", c.StopAll)
		for _, stacks := range c.Config.World.Leaks() {
			r.report.fail(wholeRun, "no leaked goroutines", "%s", stacks)
		}
	}
}
