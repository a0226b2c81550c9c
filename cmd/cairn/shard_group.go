package main

import (
	"context"
	"sync"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/desc"
)

// newShardGroup returns the commands for shard groups.
func newShardGroup(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "shard-group",
		Short: "Create, list and drop groups of a database's shards",
		Long: `Create, list and drop groups of a database's shards. Cairn decides which nodes hold the copies of each
shard and which copy leads. The data stays in your database, which implements the Go package shard.`,
	}
	c.AddCommand(newShardGroupCreate(e), newShardGroupLs(e), newShardGroupShow(e), newShardGroupDrop(e),
		newShardGroupRediscover(e))
	return c
}

func newShardGroupLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls", Aliases: []string{"list"},
		Short:   "List the shard groups",
		Example: `  cairn shard-group ls`,
		Args:    cobra.NoArgs,
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		groups, err := cli.FetchShardGroups(ctx, cl)
		if err != nil {
			return err
		}
		return out.shardGroups(describeGroups(ctx, cl, groups)...)
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

func newShardGroupDrop(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "drop NAME",
		Short: "Delete a group of shards with all their data",
		Long: `Delete a group of shards. Every node tells its storage to delete its copies. This cannot be undone, so
you have to give the name twice. If the command is interrupted, run it again. Nodes that are down delete their
copies when they return.

The group's secrets and its CA are deleted too. Keep the keys of its backups elsewhere. Its document stays.`,
		Example: `  cairn shard-group drop orders --yes-delete-all-of orders`,
		Args:    cobra.ExactArgs(1),
	}
	confirmed := c.Flags().String("yes-delete-all-of", "", "repeat the `NAME` to confirm: this cannot be undone")
	force := c.Flags().Bool("force", false, "drop the group even if it has recently served clients")
	cli.CompleteArgs(c, e, listShardGroups)
	cli.CompleteFlag(c, "yes-delete-all-of", cli.Completer(e, listShardGroups))
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		if *confirmed != args[0] {
			return cli.UsageErrorf(
				"this permanently deletes all data of the shards of %s: confirm with --yes-delete-all-of %[1]s",
				args[0])
		}
		if _, err := findShardGroup(ctx, cl, args[0]); err != nil {
			return err
		}
		resp, err := cl.DropKeyspace(ctx, &clusterpb.DropKeyspaceRequest{Name: args[0], Force: *force})
		if err != nil {
			return err
		}
		return out.Value(map[string]any{"dropped": args[0], "shards": resp.Ranges},
			"dropped shard group %s with %s\n",
			args[0], cli.Plural(int(resp.Ranges), "shard", "shards"))
	}
	runWithClient(c, e, groupTimeout, action)
	return c
}

// describeGroups adds to the records what the cluster can tell within cli.DirectoryTimeout.
func describeGroups(ctx context.Context, cl clusterpb.ClusterClient, recs []*metapb.KeyspaceRecord) []shardGroupView {
	ctx, cancel := context.WithTimeout(cli.WithoutNotices(ctx), cli.DirectoryTimeout)
	defer cancel()
	views := make([]shardGroupView, len(recs))
	var wg sync.WaitGroup
	for i, r := range recs {
		wg.Go(func() {
			p, _ := cl.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: r.Name})
			views[i] = toShardGroupView(r, p.GetEffective().GetPlacement())
			if cli.IsPartitioned(r) { // the record has only the initial number
				views[i].Shards = uint32(len(cli.FetchPartitions(ctx, cl, r)))
			}
			if views[i].Witnesses > 0 || desc.GroupMode(r.ShardGroup) == desc.ModeInSync {
				list, _ := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: r.Name, Limit: anyShard})
				views[i].Acks = currentAcks(r, list)
			}
		})
	}
	wg.Wait()
	return views
}
