package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// groupTimeout limits commands whose duration grows with the size of a group, which may have 100,000 shards.
const groupTimeout = 15 * time.Minute

// newShardGroup returns the commands for shard groups.
func newShardGroup(e env) *cobra.Command {
	c := &cobra.Command{
		Use:   "shard-group",
		Short: "Create, list and drop groups of a database's shards",
		Long: `Create, list and drop groups of a database's shards. Cairn decides which nodes hold the copies of each
shard and which copy leads. The data stays in your database, which implements the Go package shard.`,
	}
	c.AddCommand(newShardGroupCreate(e), newShardGroupLs(e), newShardGroupShow(e), newShardGroupDrop(e))
	return c
}

func newShardGroupLs(e env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls", Aliases: []string{"list"},
		Short:   "List the shard groups",
		Example: `  cairn shard-group ls`,
		Args:    cobra.NoArgs,
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		groups, err := fetchShardGroups(ctx, cl)
		if err != nil {
			return err
		}
		return out.shardGroups(groups)
	}
	runWithClient(c, e, statusTimeout, action)
	return c
}

func newShardGroupDrop(e env) *cobra.Command {
	c := &cobra.Command{
		Use:   "drop NAME",
		Short: "Delete a group of shards with all their data",
		Long: `Delete a group of shards. Every node tells its storage to delete its copies. This cannot be undone, so
you have to give the name twice. If the command is interrupted, run it again. Nodes that are down delete their
copies when they return.`,
		Example: `  cairn shard-group drop orders --yes-delete-all-of orders`,
		Args:    cobra.ExactArgs(1),
	}
	confirmed := c.Flags().String("yes-delete-all-of", "", "repeat the `NAME` to confirm: this cannot be undone")
	force := c.Flags().Bool("force", false, "drop the group even if it has recently served clients")
	completeArgs(c, e, listShardGroups)
	completeFlag(c, "yes-delete-all-of", completer(e, listShardGroups))
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		if *confirmed != args[0] {
			return usageErrorf(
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
		return out.value(map[string]any{"dropped": args[0], "shards": resp.Ranges},
			"dropped shard group %s with %s\n",
			args[0], plural(int(resp.Ranges), "shard", "shards"))
	}
	runWithClient(c, e, groupTimeout, action)
	return c
}

// shardGroupView is the output for a shard group. Scripts rely on its JSON: fields may only be added.
type shardGroupView struct {
	Name   string `json:"name"`
	Shards uint32 `json:"shards"`
	Acks   string `json:"acks"`  // majority, in-sync or async
	State  string `json:"state"` // creating, active or dropping
}

func (p printer) shardGroups(recs []*metapb.KeyspaceRecord) error {
	views := []shardGroupView{}
	rows := [][]string{{"GROUP", "SHARDS", "ACKS", "STATE"}}
	for _, r := range recs {
		v := shardGroupView{
			Name:   r.Name,
			Shards: r.ShardGroup.GetShards(),
			Acks:   acksString(r.ShardGroup.GetAcks()),
			State:  enumString("KEYSPACE_STATE_", r.State.String()),
		}
		views = append(views, v)
		rows = append(rows, []string{v.Name, fmt.Sprint(v.Shards), v.Acks, v.State})
	}
	return p.rows(views, rows)
}

func acksString(acks metapb.ShardAcks) string {
	return strings.ReplaceAll(enumString("SHARD_ACKS_", acks.String()), "_", "-")
}

// newShard returns the commands for shards.
func newShard(e env) *cobra.Command {
	c := &cobra.Command{Use: "shard", Short: "List, inspect and move the shards of a database"}
	c.AddCommand(newShardLs(e), newShardShow(e), newWhy(e, shardSubject),
		newMove(e, shardSubject), newTransfer(e, shardSubject),
		newShardPause(e), newShardResume(e), newShardRecover(e))
	return c
}
