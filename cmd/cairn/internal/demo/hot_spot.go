package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/platform"
)

// splitPolicy makes shards split under a light load, and merge before the hot spot returns.
const splitPolicy = "split_load=120 merge_after=15s"

const hotSpotUsage = `A database with one shard is running. Each of its processes has a Cairn node:
  %s
Press Ctrl-C to stop it and delete its data.

A client writes 400 keys a second. Most of them are in a hot spot, which moves every minute.
The policy is %s. Watch the shards follow the hot spot:
  http://%s/#/shards?view=keys

Splits and merges appear here, the first one within half a minute:
`

// runHotSpot creates a group with one shard, and runs a load with a moving hot spot. It prints the splits and merges
// until ctx ends, or until the load fails.
func (d *database) runHotSpot(ctx context.Context, out io.Writer) error {
	group := &metapb.ShardGroup{Shards: 1, Partition: metapb.ShardPartition_SHARD_PARTITION_KEY}
	if err := d.createShards(ctx, group); err != nil {
		return err
	}
	if err := d.setSplitPolicy(ctx); err != nil {
		return err
	}
	fmt.Fprintf(out, hotSpotUsage, strings.Join(d.addresses, "\n  "), splitPolicy, d.addresses[0])

	ctx, stop := context.WithCancel(ctx)
	printed := make(chan error, 1)
	go func() { printed <- d.printSplits(ctx, out) }()
	var stderr strings.Builder
	load := exec.CommandContext(ctx, d.program, "load", "--hot=1m", "--certs=",
		"--cairn", strings.Join(d.addresses, ","))
	load.SysProcAttr, load.Stderr = platform.DependentChild(), &stderr
	err := load.Run()
	stop()
	<-printed
	if err != nil {
		return fmt.Errorf("the load failed: %w\n%s", err, &stderr)
	}
	return nil
}

func (d *database) setSplitPolicy(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return d.retryCommand(ctx, io.Discard, strings.Fields("policy set --keyspace "+groupName+" "+splitPolicy)...)
}

// printSplits prints each split and merge until ctx ends.
func (d *database) printSplits(ctx context.Context, out io.Writer) error {
	return d.retryCommand(ctx, out, "events", "--follow", "--kind", "shard-split,shard-merged")
}

// retryCommand repeats a command of cairn until it succeeds or ctx ends.
func (d *database) retryCommand(ctx context.Context, out io.Writer, args ...string) error {
	return retry(ctx, func() error { return d.command(ctx, out, args...) })
}

// command runs a command of cairn on the first node. The command does not see the user's variables, which may describe
// another cluster.
func (d *database) command(ctx context.Context, out io.Writer, args ...string) error {
	var stderr strings.Builder
	e := cli.Env{Out: out, Err: &stderr, Getenv: func(string) string { return "" }}
	if d.cairn(ctx, e, slices.Concat(args, []string{"--host", d.processes[0].Host})) != cli.ExitOK {
		return errors.New(strings.TrimSpace(stderr.String()))
	}
	return nil
}
