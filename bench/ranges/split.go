package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/bench/load"
)

// Latency of puts during a split. Puts are scheduled at a fixed rate, all to the range that is split. Each split is in a new keyspace with one range.
// Puts scheduled within splitWindow after the start of the split are compared with those before and after.
const (
	splitWindow  = time.Second
	aroundWindow = 2 * time.Second // before the split, and after splitWindow
	splitPutRate = 1000            // puts per second, well below the cluster's maximum
)

func (s *Suite) splitLatency(ctx context.Context) (err error) {
	c, cs, err := s.connect(ctx, "split", "--split-bytes", unlimited)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cs.close(), c.Stop()) }()
	keys := min(s.Keys, 20_000)
	for i := range s.Splits {
		if err := cs.createKeyspace(ctx, s, splitKeyspace(i), 1, keys); err != nil {
			return err
		}
	}
	s.Logf("created %d keyspaces with one range", s.Splits)
	var inside, outside []time.Duration
	var ratios, worst []float64
	failed := 0
	for i := range s.Splits {
		result, err := s.measureSplit(ctx, cs, splitKeyspace(i), keys)
		if err != nil {
			return err
		}
		p99in, p99out := quantile(result.inside, 0.99), quantile(result.outside, 0.99)
		s.Logf("split %d took %s: p99 %s during the split, %s before and after; slowest %s and %s; %d failed", i+1, result.took.Round(100*time.Microsecond),
			p99in.Round(10*time.Microsecond), p99out.Round(10*time.Microsecond), quantile(result.inside, 1).Round(10*time.Microsecond),
			quantile(result.outside, 1).Round(10*time.Microsecond), result.failed)
		inside, outside, failed = append(inside, result.inside...), append(outside, result.outside...), failed+result.failed
		ratios, worst = append(ratios, float64(p99in)/float64(p99out)), append(worst, ms(quantile(result.inside, 1)))
	}
	in99, out99 := quantile(inside, 0.99), quantile(outside, 0.99)
	_, err = fmt.Fprintf(s.Out, "split, %d puts/s to the range, %d splits: p99 %.2f ms within %s after a split and %.2f ms otherwise, ratio %.2f; "+
		"ratio per split %s; slowest put per split %s ms; %d failed\n",
		splitPutRate, s.Splits, ms(in99), splitWindow, ms(out99), float64(in99)/float64(out99), spread(ratios), spread(worst), failed)
	return err
}

func splitKeyspace(i int) string { return fmt.Sprintf("split-%d", i) }

// splitResult is the result of a split.
type splitResult struct {
	took            time.Duration
	inside, outside []time.Duration
	failed          int
}

func (s *Suite) measureSplit(ctx context.Context, cs conns, keyspace string, keys int) (result splitResult, err error) {
	l := &loader{seed: s.Seed, valueBytes: s.ValueBytes}
	stop := make(chan struct{})
	got := make(chan []sample)
	seed := s.random.Uint64()
	go func() {
		got <- openLoop(withKeyspace(ctx, keyspace), splitPutRate, stop, func(ctx context.Context, n int) error {
			k := rand.New(rand.NewPCG(seed, uint64(n))).IntN(keys)
			_, err := cs.at(n).Put(ctx, load.Key(k), string(l.value(k)))
			return err
		})
	}()
	const warm = time.Second
	start := time.Now()
	err = wait(ctx, warm+aroundWindow)
	splitTime := time.Now()
	if err == nil {
		_, err = cs.admin().SplitRange(ctx, &clusterpb.SplitRangeRequest{Keyspace: keyspace, Key: []byte(load.Key(keys / 2))})
		result.took = time.Since(splitTime)
	}
	if err == nil {
		err = wait(ctx, splitWindow+aroundWindow-result.took)
	}
	close(stop)
	for _, o := range <-got {
		switch {
		case o.err != nil:
			result.failed++
		case o.due.Before(start.Add(warm)):
		case o.due.Before(splitTime) || o.due.After(splitTime.Add(splitWindow)):
			result.outside = append(result.outside, o.took)
		default:
			result.inside = append(result.inside, o.took)
		}
	}
	return result, err
}
