package demo

import (
	"context"
	"fmt"
	"io"
	"os/exec"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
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
func (d *embedded) runHotSpot(ctx context.Context, out io.Writer) error {
	group := &metapb.ShardGroup{Shards: 1, Partition: metapb.ShardPartition_SHARD_PARTITION_KEY}
	if err := d.createShards(ctx, group); err != nil {
		return err
	}
	if err := d.setSplitPolicy(ctx); err != nil {
		return err
	}
	addresses := addressesOf(d.list(anyProcess))
	fmt.Fprintf(out, hotSpotUsage, strings.Join(addresses, "\n  "), splitPolicy, addresses[0])

	ctx, stop := context.WithCancel(ctx)
	printed := make(chan error, 1)
	go func() { printed <- d.printSplits(ctx, out) }()
	var stderr strings.Builder
	load := exec.CommandContext(ctx, d.program, "load", "--hot=1m", "--certs=",
		"--cairn", strings.Join(addresses, ","))
	load.SysProcAttr, load.Stderr = platform.DependentChild(), &stderr
	err := load.Run()
	stop()
	<-printed
	if err != nil {
		return fmt.Errorf("the load failed: %w\n%s", err, &stderr)
	}
	return nil
}

func (d *embedded) setSplitPolicy(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return d.retryCommand(ctx, io.Discard, strings.Fields("policy set --keyspace "+groupName+" "+splitPolicy)...)
}

// printSplits prints each split and merge until ctx ends.
func (d *embedded) printSplits(ctx context.Context, out io.Writer) error {
	return d.retryCommand(ctx, out, "events", "--follow", "--kind", "shard-split,shard-merged")
}
