package main

import (
	"fmt"
	"text/tabwriter"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/allocator/simulate"
)

// scenario describes a large cluster. Each event happens when the cluster is idle.
const scenario = `
seed %d
schedulers %d
nodes %d zone=z1..z%d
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
then add %d nodes zone=z1,z3..z%d
`

// events simulates the execution of the planner's decisions after each event.
func (s *Suite) events() error {
	for _, planners := range s.Planners {
		text := fmt.Sprintf(scenario, s.Seed, planners, s.Nodes, s.Zones, s.Imbalance, s.Ranges, s.Added, s.Zones)
		sc, err := simulate.Parse("scale", text)
		if err != nil {
			return err
		}
		start := time.Now()
		var full, took laps // the first pass of each planner covers all ranges
		longest := ""
		asked := map[*allocator.Snapshot]bool{}
		r, err := simulate.Run(sc, func(sn *allocator.Snapshot, seed uint64, limit int) ([]allocator.Decision, []allocator.BlockedGoal) {
			unseen := sn.Unprocessed()
			watch := newStopwatch()
			decisions, withheld := allocator.Decide(sn, seed, limit)
			if !asked[sn] {
				asked[sn] = true
				full.lap(watch)
				return decisions, withheld
			}
			if took.lap(watch); took.lastIsLongest() {
				longest = fmt.Sprintf("pass %d with %d decisions; %d unprocessed ranges before it", len(took.cpu), len(decisions), unseen)
			}
			return decisions, withheld
		})
		if err != nil {
			return err
		}
		fmt.Fprintf(s.Out, "\n%d planner(s), %s of simulated time in %s; targets: ratio 1.05, maximum over mean 1.02 (several planners: 1.10), none moved twice\n",
			planners, time.Duration(r.Seconds)*time.Second, round(time.Since(start)))
		if err := s.print(r); err != nil {
			return err
		}
		fmt.Fprintf(s.Out, "full passes: %s\nlongest pass by CPU: %s\npasses: %s; ping-pong %d; worst: %d ranges without a quorum\n", &full, longest, &took, r.Total.PingPong, r.Worst.Unavailable)
	}
	return nil
}

func (s *Suite) print(r *simulate.Result) error {
	tw := tabwriter.NewWriter(s.Out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(tw, "event\tmoves\tlower bound\tratio\tmoved twice\tcount\tbytes\tload\tleaders\ttransfers\tidle after")
	for _, p := range r.Events {
		ratio, rest := "-", (time.Duration(p.Rest) * time.Second).String()
		if p.Bound > 0 {
			ratio = fmt.Sprintf("%.3f", float64(p.Moves)/float64(p.Bound))
		}
		if !p.Resting {
			rest = "never"
		}
		fmt.Fprintf(tw, "%s\t%d\t%d\t%s\t%d\t%.3f\t%.3f\t%.3f\t%.3f\t%d\t%s\n", p.Event, p.Moves, p.Bound, ratio, p.Twice,
			p.Imbalance.Count, p.Imbalance.Bytes, p.Imbalance.Load, p.Imbalance.Leaders, p.Transfers, rest)
	}
	return tw.Flush()
}
