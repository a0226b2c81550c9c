// Package demo is the command cairn demo. It runs a temporary cluster: as nodes in this process, as the processes of a
// database that embeds Cairn, or as nodes that run an agent.
package demo

import (
	"context"
	"fmt"
	"log/slog"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/platform"
)

// Command returns the command cairn demo. The demo sets policies and follows events as a user would, by passing
// command lines to run.
func Command(e cli.Env, run Runner) *cobra.Command {
	c := &cobra.Command{
		Use:   "demo [NAME]",
		Short: "Run a temporary cluster to try Cairn",
		Long: `Run a cluster of several nodes in one process, on the loopback interface, until Ctrl-C. Its stores
are deleted when it ends.

With --database, each node is a process of a sharded database, in the zone a, b or c. Clients write to it, and read each
acknowledged write back. The commands below disturb it, and the demo prints where the copies are. With --tour, the demo
grows the cluster, loses a node, repairs it, loses a zone and rolls out a bad setting. It checks the outcome of each
step, and ends after about a minute. The tour needs Linux.

With NAME, it runs three copies of a database under the agent cairn-NAME, with the declaration of cairn setup NAME.
That needs Linux, and the database's own programs. With --shards, the database spreads its keys over several shards, and
the demo prints what it cannot do then.`,
		Example: `  cairn demo
  cairn demo --nodes 5
  cairn demo postgres
  cairn demo valkey --shards 6
  cairn demo --database bin/shardkv     # then run: cairn demo kill --for-good
  cairn demo --database bin/shardkv --tour
  cairn demo --database bin/shardkv --hot-spot
  cairn demo --listen-keyspace shards   # then run: cairn keyspace create shards --sharded`,
		Args: cobra.MaximumNArgs(1),
	}
	cli.DescribeExit(c, cli.ExitOK, "The demo was stopped, or the tour has passed.")
	cli.DescribeExit(c, exitLostWrite, "The database has lost an acknowledged write, or returned an older value.")
	cli.DescribeExit(c, exitTourFailed, "A step of the tour has not reached its goal, or the tour was interrupted.")
	nodes := c.Flags().Int("nodes", 0,
		fmt.Sprintf("run `N` nodes, 1 to %d (default: 3, or %d with --database)", maxNodes, databaseNodes))
	keyspace := c.Flags().String("listen-keyspace", "",
		"open an additional port on each node for clients of the keyspace `NAME`")
	program := c.Flags().String("database", "",
		"run `PROGRAM` for each node; it must be a database that embeds Cairn, such as bin/shardkv")
	hotSpot := c.Flags().Bool("hot-spot", false,
		"with --database, start with one shard, and run a load whose hot spot makes shards split and merge")
	tour := c.Flags().Bool("tour", false, "with --database, take the cluster through growth and failures, and then end")
	timeout := c.Flags().Duration("timeout", 3*time.Minute, "with --tour, fail if a step takes longer than `DURATION`")
	shards := c.Flags().Int("shards", 0, "with NAME, spread the keys over `N` shards")
	logs := c.Flags().Bool("log", false, "print the nodes' logs to stderr")
	c.RunE = func(c *cobra.Command, args []string) error {
		hasNodes := c.Flags().Changed("nodes")
		if !hasNodes {
			*nodes = 3
			if *program != "" {
				*nodes = databaseNodes
			}
		}
		if *nodes < 1 || *nodes > maxNodes {
			return cli.UsageErrorf("--nodes: invalid number %d (valid: 1 to %d)", *nodes, maxNodes)
		}
		if *hotSpot && *program == "" {
			return cli.UsageErrorf("--hot-spot needs a database: add --database bin/shardkv")
		}
		if *tour && (*program == "" || *hotSpot || hasNodes) {
			return cli.UsageErrorf("--tour needs --database bin/shardkv, and excludes --hot-spot and --nodes")
		}
		if c.Flags().Changed("timeout") && (!*tour || *timeout <= 0) {
			return cli.UsageErrorf("--timeout needs --tour, and a positive duration")
		}
		if *program != "" && (*keyspace != "" || *logs) {
			return cli.UsageErrorf("--database excludes --listen-keyspace and --log")
		}
		if len(args) > 0 && (*program != "" || *keyspace != "" || *nodes != agentNodes || *logs) {
			return cli.UsageErrorf("NAME excludes --nodes, --database, --listen-keyspace and --log")
		}
		if c.Flags().Changed("shards") && (len(args) == 0 || *shards < 1) {
			return cli.UsageErrorf("--shards needs the NAME of a database, and a number of at least 1")
		}
		if err := platform.CheckNode(); err != nil {
			return err
		}
		// Keep running if the reader of the output exits.
		signal.Ignore(syscall.SIGPIPE)
		ctx, stop := signal.NotifyContext(c.Context(), syscall.SIGHUP) // clean up when the terminal is closed
		defer stop()
		if len(args) > 0 {
			return runAgent(ctx, e.Out, args[0], *shards)
		}
		if *program != "" {
			return runEmbedded(ctx, e.Out, *program, *nodes, run, func(ctx context.Context, d *embedded) error {
				switch {
				case *tour:
					return d.runTour(ctx, e.Out, *timeout)
				case *hotSpot:
					return d.runHotSpot(ctx, e.Out)
				}
				return d.watch(ctx, e.Out)
			})
		}
		logger := slog.New(slog.DiscardHandler)
		if *logs {
			logger = slog.New(slog.NewTextHandler(e.Err, nil))
		}
		return runCluster(ctx, e.Out, logger, *nodes, *keyspace)
	}
	c.AddCommand(newAdd(e), newKill(e), newCut(e), newHeal(e))
	return c
}
