// Package allocator measures the planner with many nodes and ranges.
package allocator

import (
	"context"
	"fmt"
	"log"
	"os/signal"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/allocator/simulate"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const (
	zones     = 10
	imbalance = 0.01 // that the policy allows
)

// scenario describes a large cluster for the simulator. Each event happens when the cluster is idle.
const scenario = `
seed %d
schedulers %d
nodes %d zone=z1..z10
rate 64MB
slots 16
step 5s
ask 5s
sample 1m
window 2h
policy imbalance=%g moves-per-node=8 moves=4096 failed-after=1m failed-share=0.3
keyspace shards ranges=%d size=lognormal(16MB,1) load=lognormal(10,1)
then fail n1
then fail zone=z2
then add %d nodes zone=z1,z3..z10
`

// Suite returns the suite.
func Suite() suite.Suite {
	var nodes, ranges int
	var plannerCounts []int
	return suite.Suite{
		Name:    "allocator",
		Summary: "The planner's time and number of moves with 1,000 nodes and a million ranges (10 minutes)",
		Method: `
First, the planner's passes are timed, and its decisions take effect at once. Then the simulator executes the
decisions after a node fails, a zone fails, and nodes join. It compares their moves with the fewest possible.`,
		Quick: "--nodes=30 --ranges=3000",
		Flags: func(f *pflag.FlagSet) {
			f.IntVar(&nodes, "nodes", 1000, "number of nodes, in ten zones")
			f.IntVar(&ranges, "ranges", 1_000_000, "number of ranges, with three replicas each")
			f.IntSliceVar(&plannerCounts, "planners", []int{1, 4}, "numbers of planners that share the ranges")
		},
		Run: func(ctx context.Context, env *suite.Env) error {
			if nodes < zones {
				return fmt.Errorf("--nodes: got %d, want at least %d", nodes, zones)
			}
			// The planner cannot be canceled, and leaves nothing to clean up, so let an interrupt end the process.
			signal.Reset()
			if err := timePasses(env, nodes, ranges); err != nil {
				return err
			}
			table := env.NewTable("Moves after an event", "")
			for _, planners := range plannerCounts {
				text := fmt.Sprintf(scenario, env.Seed, planners, nodes, imbalance, ranges, nodes/10)
				if err := countMoves(table, text); err != nil {
					return err
				}
			}
			return nil
		},
	}
}

func countMoves(table *report.Table, scenarioText string) error {
	parsed, err := simulate.Parse("bench", scenarioText)
	if err != nil {
		return err
	}
	result, err := simulate.Run(parsed, allocator.Decide)
	if err != nil {
		return err
	}
	for _, phase := range result.Events {
		out := table.NewBlock(phase.Event, fmt.Sprint("planners=", result.Schedulers))
		out.Count("moves", phase.Moves)
		out.Count("fewest possible", phase.Bound)
		out.Add("moves / fewest possible", float64(phase.Moves)/float64(phase.Bound))
		out.Count("moved twice", phase.Twice)
		out.Add("replicas per node, max / mean", phase.Imbalance.Count)
		out.CountIf("never became idle", !phase.Resting)
		log.Print(out)
	}
	return nil
}
