package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/policy"
)

// groupTimeout limits commands whose duration grows with the size of a group, which may have 100,000 shards.
const groupTimeout = 15 * time.Minute

// manyShards is the size above which the creation of a group takes a noticeable time.
const manyShards = 2000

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

const shardGroupCreateHelp = `Create a group of shards, and return when they exist.

Start the database first: each copy needs a node with a storage agent. The number of shards is fixed. Change
everything else later with cairn policy set --keyspace NAME.`

func newShardGroupCreate(e env) *cobra.Command {
	c := &cobra.Command{
		Use:   "create NAME",
		Short: "Create a group of shards",
		Long:  shardGroupCreateHelp,
		Example: `  cairn shard-group create orders --shards 256
  cairn shard-group create orders --shards 256 --replicas 5 --constraint +region=eu:3 --leaders ~zone=a
  cairn shard-group create pg --storage postgres --wait`,
		Args: cobra.ExactArgs(1),
	}
	shards := c.Flags().Uint32("shards", 0, "create `N` shards, from 1 to 100000 (required without --storage)")
	storage := c.Flags().String("storage", "",
		"use the defaults for a `DATABASE` that Cairn has an agent for: postgres or etcd; "+
			"each shard is one cluster of that database")
	completeValues(c, "storage", "postgres", "etcd")
	replicas := c.Flags().Uint32("replicas", 3, "keep `N` copies of each shard")
	acks := c.Flags().String("acks", "majority",
		"acknowledge a write when most copies have it (`MODE` majority), or when the leader has it (async)")
	election := c.Flags().String("election", "cairn",
		"let `ELECTOR` choose the leaders: cairn, or database if the database runs a consensus protocol such as Raft")
	completeValues(c, "election", "cairn", "database")
	constraints := c.Flags().StringSlice("constraint", nil,
		"place the copies on nodes that satisfy `CONSTRAINT`, such as +region=eu:2 (see cairn policy set --help)")
	leaders := c.Flags().StringSlice("leaders", nil, "prefer leaders on nodes that match `PREFERENCE`, such as +zone=a")
	wait := c.Flags().Bool("wait", false,
		"return only when every shard serves clients, and all its copies have caught up")
	dry := dryRunFlag(c)
	c.MarkFlagsOneRequired("shards", "storage")
	c.MarkFlagsMutuallyExclusive("election", "storage")
	completeValues(c, "acks", "majority", "async")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		p := &metapb.PolicyRecord{}
		problems := []error{policy.Set(p, fmt.Sprintf("replicas=%d", *replicas))}
		if len(*constraints) > 0 {
			problems = append(problems, policy.Set(p, "constraints="+strings.Join(*constraints, ",")))
		}
		if len(*leaders) > 0 {
			problems = append(problems, policy.Set(p, "leaders="+strings.Join(*leaders, ",")))
		}
		if *storage != "" {
			problems = append(problems, applyStorageDefaults(*storage, shards, election))
		}
		group := &metapb.ShardGroup{Shards: *shards}
		group.Election = metapb.ShardElection(metapb.ShardElection_value["SHARD_ELECTION_"+strings.ToUpper(*election)])
		if group.Election == 0 {
			problems = append(problems,
				fmt.Errorf("--election: unknown value %q (valid: cairn, database)", *election))
		}
		switch *acks {
		case "majority":
			group.Acks = metapb.ShardAcks_SHARD_ACKS_MAJORITY
		case "async":
			group.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC
		default:
			problems = append(problems, fmt.Errorf("--acks: unknown value %q (valid: majority, async)", *acks))
		}
		if err := joinUsageErrors(problems...); err != nil {
			return err
		}
		if *shards > manyShards && !*dry {
			fmt.Fprintf(e.err, "this may take minutes: see the progress with cairn shard-group show %s\n", args[0])
			ctx = context.WithValue(ctx, noNotice{}, true) // a notice would report the new shards as leaderless
		}
		resp, err := cl.CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{
			Name:       args[0],
			ShardGroup: group,
			Placement:  p.Placement,
			DryRun:     *dry,
		})
		if err != nil {
			return err
		}
		if *dry {
			return out.value(map[string]any{"name": args[0], "shards": *shards, "dry_run": true},
				"would create shard group %s with %s\n", args[0], plural(int(*shards), "shard", "shards"))
		}
		if *wait {
			if err := newShardWait(e, cl, out).awaitComplete(ctx, args[0]); err != nil {
				return err
			}
		}
		return out.shardGroups([]*metapb.KeyspaceRecord{resp.Keyspace})
	}
	runWithClient(c, e, groupTimeout, action)
	return c
}

// applyStorageDefaults sets the values of --shards and --election that --storage implies.
func applyStorageDefaults(storage string, shards *uint32, election *string) error {
	*shards = max(*shards, 1)
	switch storage {
	case "postgres":
	case "etcd":
		*election = "database"
	default:
		return fmt.Errorf("--storage: unknown value %q (valid: postgres, etcd)", storage)
	}
	return nil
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
	Acks   string `json:"acks"`  // majority or async
	State  string `json:"state"` // creating, active or dropping
}

func (p printer) shardGroups(recs []*metapb.KeyspaceRecord) error {
	views := []shardGroupView{}
	rows := [][]string{{"GROUP", "SHARDS", "ACKS", "STATE"}}
	for _, r := range recs {
		v := shardGroupView{
			Name:   r.Name,
			Shards: r.ShardGroup.GetShards(),
			Acks:   enumString("SHARD_ACKS_", r.ShardGroup.GetAcks().String()),
			State:  enumString("KEYSPACE_STATE_", r.State.String()),
		}
		views = append(views, v)
		rows = append(rows, []string{v.Name, fmt.Sprint(v.Shards), v.Acks, v.State})
	}
	return p.rows(views, rows)
}

// newShard returns the commands for shards.
func newShard(e env) *cobra.Command {
	c := &cobra.Command{Use: "shard", Short: "List, inspect and move the shards of a database"}
	c.AddCommand(newShardLs(e), newShardShow(e), newWhy(e, shardSubject),
		newMove(e, shardSubject), newTransfer(e, shardSubject),
		newShardPause(e), newShardResume(e), newShardRecover(e))
	return c
}
