package ranges

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/pflag"
	clientv3 "go.etcd.io/etcd/client/v3"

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

// Snapshot returns the suite that reads several ranges with one request.
func Snapshot() suite.Suite {
	return suite.Suite{
		Name:       "snapshot",
		Summary:    "Consistent reads over 1, 2 and 10 ranges (3 minutes)",
		Method:     "Four clients read the same 1,000 keys with one request each, with and without puts to those keys.",
		Rounds:     5,
		Length:     5 * time.Second,
		Quick:      "--rounds=1 --length=1s",
		CanProfile: true,
		Run:        compareSnapshots,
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

func compareSnapshots(ctx context.Context, env *suite.Env) error {
	const readers, putsPerSecond = 4, 200
	data := load.Dataset{Keys: 1000, ValueBytes: valueBytes}
	c, subjects, err := startWithKeyspaces(ctx, env, data, []int{1, 2, 10})
	if err != nil {
		return err
	}
	readAll := func(ctx context.Context, r load.Request) error {
		resp, err := c.Clients.For(r).Get(ctx, load.Key(0), clientv3.WithRange(load.Key(data.Keys)))
		if err == nil && len(resp.Kvs) != data.Keys {
			return fmt.Errorf("got %d keys, want %d", len(resp.Kvs), data.Keys)
		}
		return err
	}
	return suite.Comparison[string, rangeCount]{
		Title:    fmt.Sprintf("Reads of %d keys", data.Keys),
		Cases:    []string{"idle", fmt.Sprint(putsPerSecond, " puts/s")},
		Subjects: subjects,
		Measure: func(caseName string, ranges rangeCount, out *report.Block) error {
			ctx := load.WithKeyspace(ctx, ranges.keyspace())
			if caseName != "idle" {
				puts := load.StartOpenLoop(ctx, putsPerSecond, env.Seed, data.Put(c.Clients))
				defer func() { out.CountErrors("failed puts", puts.Stop().Errors()) }()
			}
			return env.Measure(ctx, c, readers, readAll, out)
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
