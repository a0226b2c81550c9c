package main

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/shard"
)

// hashBytes is the length of a boundary in a hash group.
const hashBytes = 8

// startReshard requests the split or merge of a shard.
type startReshard func(
	ctx context.Context, cl clusterpb.ClusterClient, group *metapb.KeyspaceRecord, id uint32, dryRun bool,
) (*clusterpb.Reshard, error)

func newShardSplit(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "split SHARD",
		Short: "Split a shard in two while it serves",
		Long: `Split a shard of a group that was created with --partition key or hash. The shard ends, and two shards
with new numbers take over its keys on the same nodes. No data is copied, and requests pause about as long as for a
transfer. Without --key or --hex, the database chooses a key that halves the data.

Large and busy shards split automatically: see split_size and split_load in cairn policy set --help. Split a shard
manually to prepare for a load, or to isolate a tenant. Only cairn shard merge removes the boundary again.`,
		Example: `  cairn shard split orders/3 --dry-run
  cairn shard split orders/3 --wait
  cairn shard split orders/3 --key customer/5000 --wait
  cairn shard split orders/3 --hex 38 --wait -o json | jq '.to[].shard'`,
	}
	key := c.Flags().String("key", "", "start the right shard at `KEY`, or in a hash group at the hash of KEY")
	digits := c.Flags().String("hex", "",
		"start the right shard at a binary key or at a hash, given as hexadecimal `BYTES`; zeros complete a short hash")
	c.MarkFlagsMutuallyExclusive("key", "hex")
	var boundary []byte
	c.PreRunE = func(*cobra.Command, []string) (err error) {
		if boundary, err = hex.DecodeString(strings.TrimPrefix(*digits, "0x")); err != nil {
			return cli.UsageErrorf("--hex: invalid bytes %q: want pairs of hexadecimal digits, such as 3f80", *digits)
		}
		if (c.Flags().Changed("key") || c.Flags().Changed("hex")) && *key == "" && len(boundary) == 0 {
			return cli.UsageErrorf(
				"the split key is empty: give a key, or omit the flag to let the database choose one")
		}
		return nil
	}
	return reshardCommand(c, e, func(
		ctx context.Context, cl clusterpb.ClusterClient, group *metapb.KeyspaceRecord, id uint32, dryRun bool,
	) (*clusterpb.Reshard, error) {
		req := &clusterpb.SplitShardRequest{Group: group.Name, Shard: id, Key: boundary, DryRun: dryRun}
		if partition := shard.Partition(group.ShardGroup.Partition); *key != "" {
			req.Key = partition.RoutingKey([]byte(*key))
		} else if partition == shard.ByHash && len(boundary) > 0 {
			req.Key = append(req.Key, make([]byte, max(0, hashBytes-len(boundary)))...)
		}
		resp, err := cl.SplitShard(ctx, req)
		return resp.GetReshard(), err
	})
}

func newShardMerge(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "merge SHARD",
		Short: "Merge a shard with its right neighbour",
		Long: `Merge a shard with its right neighbour, which is the next one in cairn shard ls. Both shards end, and a
shard with a new number takes over their keys. The smaller shard first moves to the nodes of the other one, while both
serve. Requests then pause briefly. All nodes of both shards must be up.

Small, idle neighbours merge automatically, unless they were split manually. A merged shard splits again if it
exceeds split_size or split_load: see cairn policy set --help.`,
		Example: `  cairn shard merge orders/17 --dry-run
  cairn shard merge orders/17 --wait --timeout 10m`,
	}
	return reshardCommand(c, e, func(
		ctx context.Context, cl clusterpb.ClusterClient, group *metapb.KeyspaceRecord, id uint32, dryRun bool,
	) (*clusterpb.Reshard, error) {
		resp, err := cl.MergeShards(ctx, &clusterpb.MergeShardsRequest{Group: group.Name, Shard: id, DryRun: dryRun})
		return resp.GetReshard(), err
	})
}

// reshardCommand sets up c to start a split or merge of the shard that its argument names, and to print the result.
func reshardCommand(c *cobra.Command, e cli.Env, start startReshard) *cobra.Command {
	c.Args = cobra.ExactArgs(1)
	cli.CompleteArgs(c, e, listPartitionedShards)
	flags := addWaitFlags(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		name, id, err := findShard(ctx, cl, args[0])
		if err != nil {
			return err
		}
		startCtx, cancel := context.WithTimeout(ctx, cli.ChangeTimeout)
		defer cancel()
		group, err := findShardGroup(startCtx, cl, name)
		if err != nil {
			return err
		}
		r, err := start(startCtx, cl, group, id, *flags.dryRun)
		if err == nil && *flags.wait && !*flags.dryRun {
			r, err = newShardWait(e, cl, out).awaitReshard(ctx, r, *flags.limit)
		}
		if err != nil {
			return err
		}
		return out.reshard(group.ShardGroup.Partition, r)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

// awaitReshard waits until a split or merge is done or cancelled. A limit of 0 means no limit.
func (w *shardWait) awaitReshard(
	ctx context.Context, r *clusterpb.Reshard, limit time.Duration,
) (*clusterpb.Reshard, error) {
	err := await.Loop{Limit: limit}.Until(cli.WithoutNotices(ctx), func(ctx context.Context) (bool, error) {
		if hasEnded(r) {
			return true, nil
		}
		if r.Waiting != "" {
			w.Explain("the "+cutTitle(r.Group, r.Cut), r.Waiting)
		}
		ctx, cancel := context.WithTimeout(ctx, cli.ChangeTimeout)
		defer cancel()
		resp, err := w.client.AwaitReshard(ctx, &clusterpb.AwaitReshardRequest{Reshard: r})
		switch status.Code(err) {
		case codes.OK:
			r = resp.Reshard
			return hasEnded(r), nil
		case codes.Unavailable, codes.DeadlineExceeded:
			return false, await.Retryable(err)
		}
		return false, err
	})
	if stopped, ok := errors.AsType[*await.StoppedError](err); ok {
		return nil, cli.ExitErrorf(exitStillRunning, "%v, but the %s may still complete: see cairn shard show %s",
			stopped, cutTitle(r.Group, r.Cut), cli.ShardName(r.Group, r.Shard))
	}
	return r, err
}

func hasEnded(r *clusterpb.Reshard) bool {
	return r.State == reshard.Done || r.State == reshard.Cancelled
}

// reshard prints a split or merge. It returns an error if the attempt was cancelled.
func (p printer) reshard(partition metapb.ShardPartition, r *clusterpb.Reshard) error {
	v, title, source := toReshardView(partition, r), cutTitle(r.Group, r.Cut), cli.ShardName(r.Group, r.Shard)
	if r.State == reshard.Cancelled {
		return cmp.Or(p.Rows(v, nil), cli.ExitErrorf(exitUnsuccessful,
			"the %s was cancelled, and no keys have changed their shard: %s. "+
				"Check the copies with cairn shard show %s, and try again",
			title, oneLine(p.nodes.WithNames(r.Refusal)), source))
	}
	verb, footer := "started", "see its outcome with cairn events --follow --shard "+source
	switch r.State {
	case reshard.Planned:
		verb, footer = "would start", p.nodes.WithNames(r.Waiting)
	case reshard.Done:
		verb, footer = "completed", ""
	}
	rows := [][]string{{verb + " the " + title + " into:"}, {"SHARD", "START", "END"}}
	for _, part := range v.To {
		name := "(new)"
		if part.Shard != nil {
			name = cli.ShardName(r.Group, *part.Shard)
		}
		rows = append(rows, append([]string{name}, part.cells()...))
	}
	if footer != "" {
		rows = append(rows, []string{footer})
	}
	return p.Rows(v, rows)
}
