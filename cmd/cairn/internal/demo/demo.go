// Package demo is the command cairn demo. It runs a temporary cluster: as nodes in this process, as the processes of a
// database that embeds Cairn, or as nodes that run an agent.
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
		Use:   "demo [NAME]",
		Short: "Run a temporary cluster in one process",
		Long: `Run a cluster of several nodes in one process, on the loopback interface, until Ctrl-C. Its stores
are deleted when it ends.

With NAME, it runs three copies of a database under the agent cairn-NAME, with the declaration of cairn setup NAME.
That needs Linux, and the database's own programs. With --shards, the database spreads its keys over several shards, and
the demo prints what it cannot do then.`,
		Example: `  cairn demo
  cairn demo --nodes 5
  cairn demo postgres
  cairn demo valkey --shards 6
  cairn demo --database bin/shardkv     # then run: cairn demo kill --busiest
  cairn demo --database bin/shardkv --hot-spot
  cairn demo --listen-keyspace shards   # then run: cairn keyspace create shards --sharded`,
		Args: cobra.MaximumNArgs(1),
	}
	nodes := c.Flags().Int("nodes", 3, fmt.Sprintf("run `N` nodes, 1 to %d", maxNodes))
	keyspace := c.Flags().String("listen-keyspace", "",
		"open an additional port on each node for clients of the keyspace `NAME`")
	program := c.Flags().String("database", "",
		"run `PROGRAM` for each node; it must be a database that embeds Cairn, such as bin/shardkv")
	hotSpot := c.Flags().Bool("hot-spot", false,
		"with --database, start with one shard, and run a load whose hot spot makes shards split and merge")
	shards := c.Flags().Int("shards", 0, "with NAME, spread the keys over `N` shards")
	logs := c.Flags().Bool("log", false, "print the nodes' logs to stderr")
	c.RunE = func(c *cobra.Command, args []string) error {
		if *nodes < 1 || *nodes > maxNodes {
			return cli.UsageErrorf("--nodes: invalid number %d (valid: 1 to %d)", *nodes, maxNodes)
		}
		if *hotSpot && *program == "" {
			return cli.UsageErrorf("--hot-spot needs a database: add --database bin/shardkv")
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
			return runDatabase(ctx, e.Out, *program, *nodes, *hotSpot, run)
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

// runDatabase runs count processes of a program, which must accept the same flags as shardkv.
func runDatabase(ctx context.Context, out io.Writer, program string, count int, hotSpot bool, cairn Runner) error {
	d, err := newDatabase(program, count, cairn)
	if err != nil {
		return fmt.Errorf("demo: %w", err)
	}
	err = d.runProcesses(ctx, func(ctx context.Context) error {
		if hotSpot {
			return d.runHotSpot(ctx, out)
		}
		if err := d.createShards(ctx, &metapb.ShardGroup{Shards: shardCount}); err != nil {
			return err
		}
		return d.printUsage(out)
	})
	return errors.Join(err, d.remove(out))
}

// runProcesses starts the processes, and calls setUp. It kills them when ctx ends, or when setUp or a process fails.
func (d *database) runProcesses(ctx context.Context, setUp func(context.Context) error) error {
	running, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var wg sync.WaitGroup
	for i := range d.processes {
		wg.Go(func() { fail(d.keepRunning(running, &d.processes[i])) })
	}
	if err := setUp(running); err != nil {
		fail(err)
	}
	wg.Wait()
	if ctx.Err() != nil {
		return nil
	}
	return fmt.Errorf("demo: %w", context.Cause(running))
}

// remove deletes the files of processes that have ended.
func (d *database) remove(out io.Writer) error {
	err := os.RemoveAll(d.dir)
	if len(runningProcesses()) == 0 { // otherwise the file belongs to a later demo
		err = errors.Join(err, os.RemoveAll(processFile()))
	}
	if err == nil {
		_, err = fmt.Fprintln(out, "\nstopped the processes, and deleted their data")
	}
	return err
}
