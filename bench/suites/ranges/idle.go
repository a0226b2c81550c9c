package ranges

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/internal/nodepb"
)

const idleTimeout = 5 * time.Minute

// idleCluster is a cluster with empty ranges, each in a separate keyspace.
type idleCluster struct {
	*suite.Cluster
	ranges int // including the built-in ranges
}

// Idle returns the suite that measures the cost of idle ranges.
func Idle() suite.Suite {
	var counts []uint
	var busy bool
	return suite.Suite{
		Name:    "idle",
		Summary: "CPU, messages, memory, restart and failover with up to 50,000 idle ranges (10 minutes)",
		Method: `
Each number of ranges gets a new cluster. When all ranges are quiescent, its three nodes are measured
together. Then one node restarts, and finally the leader of the default keyspace is killed.`,
		Rounds: 1,
		Length: 20 * time.Second,
		Quick:  "--ranges=0,100 --length=2s",
		Flags: func(f *pflag.FlagSet) {
			f.UintSliceVar(&counts, "ranges", []uint{0, 10, 1000, 10_000, 50_000}, "numbers of idle ranges")
			f.BoolVar(&busy, "busy", false, "write before the kill, so that the other nodes detect it sooner")
		},
		Run: func(ctx context.Context, env *suite.Env) error {
			return suite.Comparison[uint, string]{
				Title:    "Number of idle ranges",
				Cases:    counts,
				Subjects: []string{suite.Cairn},
				Measure: func(count uint, _ string, out *report.Block) error {
					c, err := startIdle(ctx, env, int(count))
					if err != nil {
						return err
					}
					defer c.Stop()
					if err := c.measureCost(ctx, env.Length, out); err != nil {
						return err
					}
					if err := c.measureRestart(ctx, out); err != nil {
						return err
					}
					return c.measureFailover(ctx, busy, out)
				},
			}.Run(ctx, env)
		},
	}
}

// startIdle starts a cluster with additional ranges, and waits until all of them are quiescent.
func startIdle(ctx context.Context, env *suite.Env, count int) (c idleCluster, err error) {
	c.ranges = cluster.BuiltinRanges + count
	config := cluster.Config{Name: fmt.Sprint(count, " idle ranges"), Flags: []string{"--unsafe-testing"}}
	c.Cluster, err = env.Start(ctx, suite.Cairn, config)
	if err != nil {
		return c, err
	}
	// With balancing, leaders would move for minutes after the creation and after a restart.
	if err := c.CLI(ctx, nil, "policy", "set", "balance=off"); err != nil {
		return c, err
	}
	const firstID, rangesPerRequest = 1 << 20, 1000
	for created := 0; created < count; created += rangesPerRequest {
		request := &nodepb.CreateRangesRequest{
			First: uint64(firstID + created),
			Count: uint64(min(rangesPerRequest, count-created)),
			Nodes: []uint64{1, 2, 3},
		}
		for _, node := range c.Nodes {
			if _, err := nodepb.NewFaultsClient(node.Conn).CreateRanges(ctx, request); err != nil {
				return c, err
			}
		}
	}
	return c, c.awaitAll(ctx, "quiescent", (*clusterpb.StoreMetrics).GetLeadersResting)
}

func (c idleCluster) measureCost(ctx context.Context, length time.Duration, out *report.Block) error {
	if err := load.Sleep(ctx, length/4); err != nil { // the Go runtime returns unused memory meanwhile
		return err
	}
	messages := func() (float64, error) { return c.sum(ctx, (*clusterpb.StoreMetrics).GetFramesSent) }
	rates, ratesErr := load.Rates(ctx, length, c.CPUSeconds, messages)
	usage, usageErr := c.Usage()
	if err := errors.Join(ratesErr, usageErr); err != nil {
		return err
	}
	out.Add("cores", rates[0])
	out.Add("messages/s", rates[1])
	out.Add("anonymous memory, MB", usage.Anonymous/1e6)
	return nil
}

func (c idleCluster) measureRestart(ctx context.Context, out *report.Block) error {
	node := c.Nodes[cluster.Size-1]
	node.Kill()
	start := time.Now()
	if err := c.Restart(node); err != nil {
		return err
	}
	err := load.Poll(ctx, 5*time.Millisecond, idleTimeout, func(ctx context.Context) error {
		_, err := node.Metrics(ctx)
		return err
	})
	if err != nil {
		return err
	}
	out.AddDuration("restart", time.Since(start))
	return c.awaitAll(ctx, "quiescent", (*clusterpb.StoreMetrics).GetLeadersResting)
}

func (c idleCluster) measureFailover(ctx context.Context, busy bool, out *report.Block) error {
	if busy {
		// Six seconds outlast the effect of the preceding restart on failure detection.
		puts := load.StartOpenLoop(ctx, 50, 0, load.Dataset{Keys: 1}.Put(c.Clients[:1]))
		if err := errors.Join(load.Sleep(ctx, 6*time.Second), errors.Join(puts.Stop().Errors()...)); err != nil {
			return err
		}
	}
	victim, err := c.Leader(ctx)
	if err != nil {
		return err
	}
	start := time.Now()
	victim.Kill()
	for id := uint64(1); id <= cluster.BuiltinRanges; id++ {
		err := load.Poll(ctx, 5*time.Millisecond, idleTimeout, func(ctx context.Context) error {
			for _, node := range c.Running() {
				if leads, err := node.Leads(ctx, id); leads || err != nil {
					return err
				}
			}
			return fmt.Errorf("range %d has no leader", id)
		})
		if err != nil {
			return err
		}
	}
	out.AddDuration("built-in ranges led again", time.Since(start))
	if err := c.awaitAll(ctx, "led", (*clusterpb.StoreMetrics).GetLeaders); err != nil {
		return err
	}
	out.AddDuration("all ranges led again", time.Since(start))
	return nil
}

// awaitAll waits until all ranges are in a state. The metric counts a node's ranges in that state.
func (c idleCluster) awaitAll(ctx context.Context, state string, metric func(*clusterpb.StoreMetrics) uint64) error {
	return load.Poll(ctx, 20*time.Millisecond, idleTimeout, func(ctx context.Context) error {
		n, err := c.sum(ctx, metric)
		if err == nil && int(n) != c.ranges {
			return fmt.Errorf("%.0f of %d ranges are %s", n, c.ranges, state)
		}
		return err
	})
}

// sum adds up a metric of the running nodes.
func (c idleCluster) sum(ctx context.Context, metric func(*clusterpb.StoreMetrics) uint64) (total float64, _ error) {
	for _, node := range c.Running() {
		metrics, err := node.Metrics(ctx)
		if err != nil {
			return 0, err
		}
		total += float64(metric(metrics))
	}
	return total, nil
}
