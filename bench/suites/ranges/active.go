package ranges

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

// Active returns the suite that spreads puts and gets over more and more ranges.
func Active() suite.Suite {
	var counts []int
	var operations []string
	data := load.Dataset{ValueBytes: valueBytes}
	return suite.Suite{
		Name:    "ranges",
		Summary: "Puts and gets over 1 to 1,000 ranges (6 minutes)",
		Method: `
One cluster has a keyspace for each number of ranges. All keyspaces have the same keys, split evenly. The
baseline is the keyspace with 10 ranges, or else the first one. The rounds start when all ranges are quiescent.`,
		Rounds:     5,
		Length:     5 * time.Second,
		Quick:      "--ranges=1,10,100 --keys=5000 --rounds=1 --length=1s",
		CanProfile: true,
		Flags: func(f *pflag.FlagSet) {
			f.IntSliceVar(&counts, "ranges", []int{1, 10, 100, 1000}, "numbers of ranges")
			f.StringSliceVar(&operations, "ops", []string{"put", "get"}, "operations; each gets a new cluster")
			f.IntVar(&data.Keys, "keys", 100_000, "number of keys in each keyspace")
		},
		Run: func(ctx context.Context, env *suite.Env) error {
			if err := suite.CheckChoices("ops", operations, "put", "get"); err != nil {
				return err
			}
			for _, operation := range operations {
				if err := compareActive(ctx, env, operation, data, counts); err != nil {
					return err
				}
			}
			return nil
		},
	}
}

func compareActive(ctx context.Context, env *suite.Env, operation string, data load.Dataset, counts []int) error {
	c, subjects, err := startWithKeyspaces(ctx, env, data, counts)
	if err != nil {
		return err
	}
	defer c.Stop()
	all := idleCluster{Cluster: c, ranges: cluster.BuiltinRanges}
	for _, n := range counts {
		all.ranges += n
	}
	// A node that has fallen behind during the splits is still receiving snapshots.
	if err := all.awaitAll(ctx, "quiescent", (*clusterpb.StoreMetrics).GetLeadersResting); err != nil {
		return err
	}
	return suite.Comparison[string, rangeCount]{
		Title:    fmt.Sprint(clientCount, " clients"),
		Cases:    []string{operation},
		Subjects: subjects,
		Baseline: max(0, slices.Index(counts, 10)),
		Measure: func(_ string, ranges rangeCount, out *report.Block) error {
			ctx := load.WithKeyspace(ctx, ranges.keyspace())
			return env.Measure(ctx, c, clientCount, data.Operations(c.Clients)[operation], out)
		},
	}.Run(ctx, env)
}

// startWithKeyspaces starts a cluster that has a copy of the dataset for each number of ranges.
func startWithKeyspaces(
	ctx context.Context, env *suite.Env, data load.Dataset, counts []int,
) (c *suite.Cluster, subjects []rangeCount, err error) {
	if c, err = startCairn(ctx, env, noLoadSplits, noSizeSplits); err != nil {
		return nil, nil, err
	}
	for _, n := range counts {
		subjects = append(subjects, rangeCount(n))
		if err := createKeyspace(ctx, c, rangeCount(n).keyspace(), data, n); err != nil {
			return nil, nil, err
		}
	}
	return c, subjects, nil
}
