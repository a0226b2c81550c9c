package ranges

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/suite"
)

// Split returns the suite that measures puts to a range while it splits.
func Split() suite.Suite {
	return suite.Suite{
		Name:    "split",
		Summary: "Latency of puts while their range splits (2 minutes)",
		Method: `
Each round splits a new range that gets 1,000 puts per second. The puts of the second after the request to
split are compared with those of the two seconds before and after it.`,
		Rounds: 10,
		Quick:  "--rounds=1",
		Run:    measureSplits,
	}
}

func measureSplits(ctx context.Context, env *suite.Env) error {
	const putsPerSecond, warmup, window, margin = 1000, time.Second, time.Second, 2 * time.Second
	c, err := startCairn(ctx, env, noLoadSplits, noSizeSplits)
	if err != nil {
		return err
	}
	data := load.Dataset{Keys: 20_000, ValueBytes: valueBytes}
	keyspaces := make([]string, env.Rounds)
	for i := range keyspaces {
		keyspaces[i] = fmt.Sprint("split-", i)
		if err := createKeyspace(ctx, c, keyspaces[i], data, 1); err != nil {
			return err
		}
	}
	table := env.NewTable(fmt.Sprint(putsPerSecond, " puts/s to one range"), "normal")
	for _, keyspace := range keyspaces {
		puts := load.StartOpenLoop(load.WithKeyspace(ctx, keyspace), putsPerSecond, env.Seed, data.Put(c.Clients))
		from := time.Now().Add(warmup + margin)
		to := from.Add(window)
		err := errors.Join(
			load.Sleep(ctx, time.Until(from)),
			splitAt(ctx, c, keyspace, data.Keys/2),
			load.Sleep(ctx, time.Until(to.Add(margin))),
		)
		samples := puts.Stop()
		if err != nil {
			return err
		}
		before, after := samples.Latencies(from.Add(-margin), from), samples.Latencies(to, to.Add(margin))
		table.NewBlock("put", "normal").AddQuantiles("latency", append(before, after...))
		out := table.NewBlock("put", "splitting")
		out.AddQuantiles("latency", samples.Latencies(from, to))
		out.CountErrors("failed", samples.Errors())
		log.Print(out)
	}
	return nil
}
