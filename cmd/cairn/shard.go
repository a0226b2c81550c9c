package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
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
		return out.shardGroups(describeGroups(ctx, cl, groups)...)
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
	Shards uint32 `json:"shards"` // 0 if the number could not be read
	Acks   string `json:"acks"`   // majority, in-sync or async
	State  string `json:"state"`  // creating, active or dropping

	Partition string `json:"partition,omitempty"` // key or hash; empty for a modulo group

	// The numbers that the group's policy asks for. All are 0 if the policy could not be read.
	Replicas  uint32 `json:"replicas,omitempty"`
	Witnesses uint32 `json:"witnesses,omitempty"`
	Observers uint32 `json:"observers,omitempty"`
}

// describeGroups adds to the records what the cluster can tell within directoryTimeout.
func describeGroups(ctx context.Context, cl clusterpb.ClusterClient, recs []*metapb.KeyspaceRecord) []shardGroupView {
	ctx, cancel := context.WithTimeout(withoutNotices(ctx), directoryTimeout)
	defer cancel()
	views := make([]shardGroupView, len(recs))
	var wg sync.WaitGroup
	for i, r := range recs {
		wg.Go(func() {
			p, _ := cl.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: r.Name})
			views[i] = toShardGroupView(r, p.GetEffective().GetPlacement())
			if isPartitioned(r) { // the record has only the initial number
				views[i].Shards = uint32(len(fetchPartitions(ctx, cl, r)))
			}
			if views[i].Witnesses > 0 || r.ShardGroup.GetAcks() == metapb.ShardAcks_SHARD_ACKS_IN_SYNC {
				list, _ := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: r.Name, Limit: anyShard})
				views[i].Acks = currentAcks(r, list)
			}
		})
	}
	wg.Wait()
	return views
}

func toShardGroupView(r *metapb.KeyspaceRecord, p *metapb.PlacementPolicy) shardGroupView {
	v := shardGroupView{
		Name:      r.Name,
		Shards:    r.ShardGroup.GetShards(),
		Acks:      currentAcks(r, nil /* list */),
		State:     enumString("KEYSPACE_STATE_", r.State.String()),
		Replicas:  p.GetReplicas(),
		Witnesses: p.GetWitnesses(),
		Observers: p.GetObservers(),
	}
	if isPartitioned(r) {
		v.Partition = partitionName(r)
	}
	return v
}

// shardGroups prints groups. The table has columns for the partition and the roles only if a group uses them.
func (p printer) shardGroups(views ...shardGroupView) error {
	hasRoles := slices.ContainsFunc(views, func(v shardGroupView) bool { return v.Witnesses+v.Observers > 0 })
	rows := [][]string{{"GROUP", "SHARDS", "ACKS", "STATE"}}
	hasSpans := slices.ContainsFunc(views, func(v shardGroupView) bool { return v.Partition != "" })
	if hasSpans {
		rows[0] = append(rows[0], "PARTITION")
	}
	if hasRoles {
		rows[0] = append(rows[0], "REPLICAS", "WITNESSES", "OBSERVERS")
	}
	for _, v := range views {
		row := []string{v.Name, fmt.Sprint(v.Shards), v.Acks, v.State}
		if v.Shards == 0 {
			row[1] = "unknown"
		}
		if hasSpans {
			row = append(row, cmp.Or(v.Partition, "modulo"))
		}
		if hasRoles {
			row = append(row, fmt.Sprint(v.Replicas), fmt.Sprint(v.Witnesses), fmt.Sprint(v.Observers))
		}
		rows = append(rows, row)
	}
	return p.rows(views, rows)
}

// newShard returns the commands for shards.
func newShard(e env) *cobra.Command {
	c := &cobra.Command{Use: "shard", Short: "List, inspect, move, split and merge the shards of a database"}
	c.AddCommand(newShardLs(e), newShardShow(e), newWhy(e, shardSubject),
		newMove(e, shardSubject), newTransfer(e, shardSubject), newShardSplit(e), newShardMerge(e),
		newShardBackup(e), newShardBackups(e),
		newShardPause(e), newShardResume(e), newShardRecover(e), newShardPromote(e),
		newShardRestore(e), newShardUpgrade(e))
	return c
}
