// Package demo is the command cairn demo. It runs a temporary cluster, either as nodes in this process, or as the
// processes of a database that embeds Cairn.
package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"sync"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/platform"
)

// maxNodes limits the nodes of a demo: they share one machine, and each has a store and one Raft loop per core.
const maxNodes = 9

// Command returns the command cairn demo. The demo sets policies and follows events as a user would, by passing
// command lines to run.
func Command(e cli.Env, run Runner) *cobra.Command {
	c := &cobra.Command{
		Use:   "demo",
		Short: "Run a temporary cluster in one process",
		Long: `Run a cluster of several nodes in one process, on the loopback interface, until Ctrl-C. Its stores
are deleted when it ends.`,
		Example: `  cairn demo
  cairn demo --nodes 5
  cairn demo --database bin/shardkv     # then run: cairn demo kill --busiest
  cairn demo --database bin/shardkv --hot-spot
  cairn demo --listen-keyspace shards   # then run: cairn keyspace create shards --sharded`,
		Args: cobra.NoArgs,
	}
	nodes := c.Flags().Int("nodes", 3, fmt.Sprintf("run `N` nodes, 1 to %d", maxNodes))
	keyspace := c.Flags().String("listen-keyspace", "",
		"open an additional port on each node for clients of the keyspace `NAME`")
	program := c.Flags().String("database", "",
		"run `PROGRAM` for each node; it must be a database that embeds Cairn, such as bin/shardkv")
	hotSpot := c.Flags().Bool("hot-spot", false,
		"with --database, start with one shard, and run a load whose hot spot makes shards split and merge")
	logs := c.Flags().Bool("log", false, "print the nodes' logs to stderr")
	c.RunE = func(c *cobra.Command, _ []string) error {
		if *nodes < 1 || *nodes > maxNodes {
			return cli.UsageErrorf("--nodes: invalid number %d (valid: 1 to %d)", *nodes, maxNodes)
		}
		if *hotSpot && *program == "" {
			return cli.UsageErrorf("--hot-spot needs a database: add --database bin/shardkv")
		}
		if err := platform.CheckNode(); err != nil {
			return err
		}
		// Keep running if the reader of the output exits.
		signal.Ignore(syscall.SIGPIPE)
		ctx, stop := signal.NotifyContext(c.Context(), syscall.SIGHUP) // clean up when the terminal is closed
		defer stop()
		if *program != "" {
			d, err := newDatabase(*program, *nodes, run)
			if err != nil {
				return fmt.Errorf("demo: %w", err)
			}
			return d.runDemo(ctx, e.Out, *hotSpot)
		}
		logger := slog.New(slog.DiscardHandler)
		if *logs {
			logger = slog.New(slog.NewTextHandler(e.Err, nil))
		}
		return runCluster(ctx, e.Out, logger, *nodes, *keyspace)
	}
	c.AddCommand(newKill(e))
	return c
}

// runDemo runs the processes of the database until ctx ends, or until one of them fails.
func (d *database) runDemo(ctx context.Context, out io.Writer, hotSpot bool) (err error) {
	running, fail := context.WithCancelCause(ctx)
	var wg sync.WaitGroup
	for i := range d.processes {
		wg.Go(func() { fail(d.keepRunning(running, &d.processes[i])) })
	}
	if hotSpot {
		err = d.runHotSpot(running, out)
	} else if err = d.createShards(running, &metapb.ShardGroup{Shards: shardCount}); err == nil {
		err = d.printUsage(out)
	}
	if err != nil {
		fail(err)
	}
	wg.Wait()
	if err = fmt.Errorf("demo: %w", context.Cause(running)); ctx.Err() != nil {
		_, err = fmt.Fprintln(out, "\nstopped the processes, and deleted their data")
	}
	fail(nil)
	if len(runningProcesses()) == 0 { // otherwise the file belongs to a later demo
		err = errors.Join(err, os.RemoveAll(processFile()))
	}
	return errors.Join(err, os.RemoveAll(d.dir))
}
