package ranges

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/suite"
)

// moveQuietPeriod is the time without a new replica after which all moves count as complete.
const moveQuietPeriod = 15 * time.Second

// movePeriod is the time from the first to the last arrival of a replica.
type movePeriod struct {
	from, to time.Time
	replicas uint64
}

// Moves returns the suite that measures puts while replicas move.
func Moves() suite.Suite {
	var ranges, rangeMiB int
	return suite.Suite{
		Name:    "moves",
		Summary: "Latency of puts while replicas move to new nodes (5 minutes)",
		Method: `
Three nodes have a keyspace of large ranges, and two more nodes join. Meanwhile, a second keyspace gets puts
at half of its maximum rate. The baseline is the same load on the five nodes after the moves.`,
		Length: 5 * time.Second,
		Quick:  "--ranges=4 --range-mib=4 --length=1s",
		Flags: func(f *pflag.FlagSet) {
			f.IntVar(&ranges, "ranges", 12, "number of large ranges")
			f.IntVar(&rangeMiB, "range-mib", 64, "size of a large range")
		},
		Run: func(ctx context.Context, env *suite.Env) error { return measureMoves(ctx, env, ranges, rangeMiB<<20) },
	}
}

func measureMoves(ctx context.Context, env *suite.Env, ranges, rangeBytes int) error {
	const activeRanges, largeValueBytes = 8, 4 << 10
	c, err := startCairn(ctx, env, noLoadSplits, noSizeSplits)
	if err != nil {
		return err
	}
	activeData := load.Dataset{Keys: 20_000, ValueBytes: valueBytes}
	if err := createKeyspace(ctx, c, "active", activeData, activeRanges); err != nil {
		return err
	}
	largeData := load.Dataset{Keys: ranges * rangeBytes / largeValueBytes, ValueBytes: largeValueBytes}
	if err := createKeyspace(ctx, c, "large", largeData, ranges); err != nil {
		return err
	}
	putCtx, put := load.WithKeyspace(ctx, "active"), activeData.Put(c.Clients)
	maximum, err := env.Loop(clientCount).Run(putCtx, put)
	if err != nil || maximum.Rate == 0 {
		return cmp.Or(err, errors.New("no put succeeded"))
	}

	puts := load.StartOpenLoop(putCtx, maximum.Rate/2, env.Seed, put)
	defer puts.Stop()
	moves, err := addTwoNodes(ctx, c)
	if err != nil {
		return err
	}
	normalFrom := time.Now()
	if err := load.Sleep(ctx, max(moves.to.Sub(moves.from), 2*env.Length)); err != nil {
		return err
	}
	samples := puts.Stop()

	table := env.NewTable(fmt.Sprintf("%.0f puts/s", maximum.Rate/2), "normal")
	table.NewBlock("put", "normal").AddQuantiles("latency", samples.Latencies(normalFrom, time.Now()))
	out := table.NewBlock("put", "moving")
	out.AddQuantiles("latency", samples.Latencies(moves.from, moves.to))
	out.CountErrors("failed", samples.Errors())
	out = table.NewBlock("moves", "moving")
	out.Count("replicas", int(moves.replicas))
	out.Add("duration, s", moves.to.Sub(moves.from).Seconds())
	return nil
}

// addTwoNodes returns when the new nodes have received no replica for moveQuietPeriod.
func addTwoNodes(ctx context.Context, c *suite.Cluster) (moves movePeriod, err error) {
	if err := errors.Join(c.Add(nil), c.Add(nil)); err != nil {
		return moves, err
	}
	err = load.Poll(ctx, 100*time.Millisecond, 10*time.Minute, func(ctx context.Context) error {
		var replicas uint64
		for _, node := range c.Nodes[cluster.Size:] {
			metrics, err := node.Metrics(ctx)
			if err != nil {
				return err
			}
			replicas += metrics.SnapshotsInstalled
		}
		if replicas > moves.replicas {
			moves = movePeriod{from: cmp.Or(moves.from, time.Now()), to: time.Now(), replicas: replicas}
		}
		if replicas == 0 || time.Since(moves.to) < moveQuietPeriod {
			return fmt.Errorf("the moves have not ended after %d replicas", replicas)
		}
		return nil
	})
	return moves, err
}
