// Package failover measures how long writes fail after a fault of the leader's node.
package failover

import (
	"context"
	"errors"
	"fmt"
	"log"
	"slices"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const (
	putsPerSecond    = 200 // for each node
	putTimeout       = 3 * time.Second
	maxPendingPuts   = 400                     // for each node
	settleTime       = 2300 * time.Millisecond // before each fault
	roundsPerCluster = 3                       // then it is the next system's turn
)

type benchmark struct {
	*suite.Env
	systems, faults []string
	roundTrip       time.Duration
	restartFirst    bool
	machines        []*cluster.Machine
	table           *report.Table
}

// Suite returns the suite.
func Suite() suite.Suite {
	var b benchmark
	return suite.Suite{
		Name:    "failover",
		Summary: "Time without writes after a fault of the leader, compared with etcd (root; 15 minutes)",
		Method: `
Each node has a network namespace and a file system on a loop device. It gets a put every 5 ms, whatever the
outcome of earlier puts. The result is the longest time without a successful put within --length of the fault.

  kill    kill -9
  hiccup  a pause of 0.8 s, which should cause no election
  pause   a pause that lasts
  cut     the node's link goes down, for clients too
  stall   the node's file system is frozen
  stop    a planned stop

A system is a server as in "bench kv", or etcd-tuned, which has 20 ms heartbeats and a 200 ms election
timeout.`,
		Rounds:          9,
		Length:          4 * time.Second,
		Quick:           "--rounds=1 --systems=etcd-3.7,cairn",
		SandboxPrograms: []string{suite.Cairn, suite.Etcd},
		Flags: func(f *pflag.FlagSet) {
			systems := []string{suite.Etcd, "etcd-tuned", suite.Cairn}
			f.StringSliceVar(&b.systems, "systems", systems, "systems to compare; the first is the baseline")
			f.StringSliceVar(&b.faults, "faults", faultNames(), "faults of the leader's node")
			f.DurationVar(&b.roundTrip, "round-trip", 0, "round-trip time between the nodes")
			f.BoolVar(&b.restartFirst, "restart", false, "restart all nodes 2.3 s before each fault")
		},
		Run: b.run,
	}
}

func (b *benchmark) run(ctx context.Context, env *suite.Env) (err error) {
	if err := suite.CheckChoices("faults", b.faults, faultNames()...); err != nil {
		return err
	}
	b.machines, err = cluster.NewMachines(ctx, 0, cluster.Size)
	if err != nil {
		return err
	}
	b.Env, b.table = env, env.NewTable("Faults of the leader's node", b.systems[0])
	for remaining := env.Rounds; remaining > 0; remaining -= roundsPerCluster {
		for _, system := range b.systems {
			if err := b.runCluster(ctx, system, min(remaining, roundsPerCluster)); err != nil {
				return fmt.Errorf("%s: %w", system, err)
			}
		}
	}
	return nil
}

func (b *benchmark) runCluster(ctx context.Context, system string, rounds int) error {
	server := system
	if system == "etcd-tuned" {
		server = suite.Etcd + " --heartbeat-interval=20 --election-timeout=200"
	}
	c, err := b.Start(ctx, server, cluster.Config{
		Name:      system,
		Machines:  b.machines,
		RoundTrip: b.roundTrip,
		SetUp:     func(node *cluster.Node) error { return mountDisk(ctx, node) },
	})
	if err != nil {
		return err
	}
	writing, stopWriting := context.WithCancel(ctx)
	defer stopWriting()
	writes := load.StartOpenLoop(writing, putsPerSecond*cluster.Size, b.Seed, putAtEachNode(c))
	for _, name := range slices.Repeat(b.faults, rounds) {
		if err := b.trial(ctx, c, writes, name); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	stopWriting()
	c.Stop()
	for _, node := range c.Nodes {
		err = errors.Join(err, cluster.Run(ctx, "umount", node.Dir))
	}
	return err
}

// putAtEachNode returns an operation that visits the nodes in turn, with one connection to each.
func putAtEachNode(c *suite.Cluster) load.Operation {
	var pending [cluster.Size]atomic.Int64
	return func(ctx context.Context, r load.Request) error {
		node := r.Sequence % cluster.Size
		defer pending[node].Add(-1)
		if pending[node].Add(1) > maxPendingPuts {
			return errors.New("too many pending puts")
		}
		ctx, cancel := context.WithTimeout(ctx, putTimeout)
		defer cancel()
		_, err := c.Clients[node].Put(ctx, load.Key(r.Sequence%300), "value")
		return err
	}
}

func (b *benchmark) trial(ctx context.Context, c *suite.Cluster, writes *load.OpenLoop, fault string) (err error) {
	if b.restartFirst {
		for _, node := range c.Nodes {
			err = errors.Join(err, c.Restart(node))
		}
		err = errors.Join(err, c.AwaitReady(ctx))
	}
	if err := errors.Join(err, load.Sleep(ctx, settleTime)); err != nil {
		return err
	}
	leader, err := c.Leader(ctx)
	if err != nil {
		return err
	}

	from := time.Now()
	heal, err := inject(ctx, fault, c, leader)
	if err != nil {
		return err
	}
	err = load.Sleep(ctx, b.Length)
	to, samples := time.Now(), writes.Samples()
	if err := errors.Join(err, heal(), c.AwaitReady(ctx)); err != nil {
		return err
	}
	successor, err := c.Leader(ctx)
	if err != nil {
		return err
	}
	out := b.table.NewBlock(fault, c.Name)
	out.AddDuration("without writes", samples.LongestGap(from, to))
	out.CountIf("leader changes", successor != leader)
	log.Print(out)
	return nil
}
