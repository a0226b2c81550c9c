package shards

import (
	"context"
	"log"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/linearizability/elastic"
)

// Growth measures automatic splits, moves and merges.
func Growth() suite.Suite {
	cfg := elastic.Config{Nodes: 5, ValueBytes: 64 << 10, Logf: log.Printf}
	var mebibytes int
	return suite.Suite{
		Name:    "shard-growth",
		Summary: "Grow one shard on five nodes, move a hot spot, and delete the data",
		Method: `
Five processes of the sample database serve a group with one shard. No operator acts during these phases:

  grow      The data and the load rise for --length. One request in ten is a write.
  settle    This phase lasts until no shard has changed for 20 s.
  hot spot  80 % of the requests go to 1/64 of the keys, and then to other keys. The time runs until the busiest
            node stays below 1.5 times the mean for 20 s.
  delete    Each value is read back and deleted, and the load falls to 2 %.
  merge     This phase lasts until one shard is left.

The policy scales with the flags: split_size is 1/22 of the data, split_load is 1/7 of the rate, and merge_after is
10 s. The client counts the bytes and requests of each node. A request fails if it has not succeeded within 10 s.`,
		Length: 150 * time.Second,
		Flags: func(flags *pflag.FlagSet) {
			flags.IntVar(&mebibytes, "mib", 2048, "final size of the data, in MiB")
			flags.IntVar(&cfg.Rate, "rate", 1500, "final number of requests per second")
		},
		Quick: "--mib=32 --rate=300 --length=20s",
		Run: func(ctx context.Context, env *suite.Env) error {
			cfg.Bytes, cfg.GrowFor, cfg.Seed = mebibytes<<20, env.Length, env.Seed
			return runGrowth(ctx, env, cfg)
		},
	}
}

func runGrowth(ctx context.Context, env *suite.Env, cfg elastic.Config) error {
	group, err := startPartitioned(ctx, env, cfg.Nodes, cfg.Policy()...)
	defer group.stop()
	if err != nil {
		return err
	}
	phases, err := elastic.Run(ctx, cfg, group.routes)
	reportGrowth(env, cfg, phases)
	return err
}

func reportGrowth(env *suite.Env, cfg elastic.Config, phases []elastic.Phase) {
	balance := env.NewTable("Balance after each phase, with "+strings.Join(cfg.Policy(), " "), "" /* baseline */)
	work := env.NewTable("Changes and requests during each phase", "" /* baseline */)
	for _, p := range phases {
		b := balance.NewBlock(p.Name, suite.Cairn)
		b.Add("time, s", p.Took.Seconds())
		b.CountIf("gave up", !p.Reached)
		b.Count("shards", p.Shards)
		b.Add("most bytes/mean", p.BytesSkew)
		b.Add("most load/mean", p.LoadSkew)
		b.Add("peak load/mean", p.PeakLoadSkew)
		b = work.NewBlock(p.Name, suite.Cairn)
		b.Count("splits", p.Splits)
		b.Count("merges", p.Merges)
		b.Count("new copies", p.Copies)
		b.Count("hand-overs", p.HandOvers)
		b.Count("requests", p.Requests)
		b.CountErrors("failed", p.Errors)
		b.AddDuration("slowest", p.Slowest)
	}
}
