package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/meta/desc"
)

// manyShards is the size above which the creation of a group takes a noticeable time.
const manyShards = 2000

const shardGroupCreateHelp = `Create a group of shards, and return when they exist.

Start the database first: each copy and each observer needs a node with a storage agent. A witness needs only
cairn start, in a zone without a copy.

The KEY=VALUE arguments are the group's first policy, with the keys of cairn policy set, which can change them later.
The most important ones are:

  replicas     the voting copies of each shard (default: 3, or one more than witnesses)
  witnesses    the voters without data
  observers    the copies that never acknowledge a write, and never lead
  constraints  the nodes that may hold the copies, such as +region=eu:2

--replication says when the database acknowledges a write, and who chooses the leaders:

  majority       when most copies have the write; this is the default
  in-sync        when all copies of the in-sync set have it; this is the default with witnesses
  async          when the leader has it, so a failover may lose writes
  self-electing  the database runs a consensus protocol such as Raft, and elects its own leaders
  dataless       a shard has an owner, but no data

With --storage, the default is the one that the agents declare. A mode that their database cannot keep is refused.

--partition decides which shard owns a key, and cannot be changed later:
  modulo  the number of shards is fixed, and the database assigns the keys
  key     each shard owns a span of keys, so scans are ordered; the group starts with one shard
  hash    each shard owns a span of the keys' hashes, so consecutive keys spread over the shards

With key and hash, shards split and merge as their size and load change. The database must support that.`

func newShardGroupCreate(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "create NAME [KEY=VALUE…]",
		Short: "Create a group of shards",
		Long:  shardGroupCreateHelp,
		Example: `  cairn shard-group create orders --shards 256
  cairn shard-group create orders --shards 256 replicas=5 constraints=+region=eu:3 leaders=~zone=a
  cairn shard-group create orders --partition key
  cairn shard-group create orders --partition hash --shards 16
  cairn shard-group create pg --storage postgres --wait
  cairn shard-group create pg --storage postgres replicas=2 witnesses=1
  cairn shard-group create pg --storage postgres observers=1 observer_constraints=+region=us
  cairn shard-group create dr --storage postgres --follow old-primary:5432
  cairn shard-group create jobs --shards 256 --storage none`,
		Args: cobra.MinimumNArgs(1),
		ValidArgsFunction: func(c *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
			if len(args) == 0 { // the name is new
				return nil, cobra.ShellCompDirectiveNoFileComp
			}
			return completePolicyKeys(c, args, word)
		},
	}
	flags := addGroupFlags(c)
	wait := c.Flags().Bool("wait", false,
		"return only when every shard serves clients, and the group keeps its promise")
	rediscover := c.Flags().Bool("rediscover", false,
		"the databases have copies from a lost cluster: create no shards, and wait for cairn shard-group rediscover")
	c.MarkFlagsMutuallyExclusive("wait", "rediscover")
	dry := dryRunFlag(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		group, groupProblems := provision.NewGroup(flags)
		placement, placementProblems := provision.FirstPlacement(desc.GroupMode(group), args[1:])
		problems := slices.Concat(repeatedKeys(args[1:]), placementProblems, groupProblems)
		if err := cli.JoinUsageErrors(problems...); err != nil {
			return err
		}
		if group.Shards > manyShards && !*dry {
			fmt.Fprintf(e.Err, "this may take minutes: see the progress with cairn shard-group show %s\n", args[0])
			ctx = cli.WithoutNotices(ctx) // a notice would report the new shards as leaderless
		}
		resp, err := cl.CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{
			Name:       args[0],
			ShardGroup: group,
			Placement:  placement,
			DryRun:     *dry,
			Storage:    flags.Storage,
			Rediscover: *rediscover,
		})
		if err != nil {
			return err
		}
		if *dry {
			return out.Value(map[string]any{"name": args[0], "shards": group.Shards, "dry_run": true},
				"would create shard group %s with %s\n", args[0], cli.Plural(int(group.Shards), "shard", "shards"))
		}
		if *wait {
			w, ctx := newShardWait(e, cl, out), cli.WithoutNotices(ctx)
			if err := w.Complete(ctx, args[0]); err != nil {
				return err
			}
			if err := w.Kept(ctx, args[0], 0 /* limit */); err != nil {
				return err
			}
		}
		return out.shardGroups(toShardGroupView(resp.Keyspace, placement))
	}
	runWithClient(c, e, groupTimeout, action)
	return c
}

// addGroupFlags adds the flags that describe a new shard group.
func addGroupFlags(c *cobra.Command) *declaration.Group {
	f, set := &declaration.Group{}, c.Flags()
	set.Uint32Var(&f.Shards, "shards", 0,
		"create `N` shards, from 1 to 100000 (required without --storage or --partition)")
	set.StringVar(&f.Partition, "partition", "modulo", "assign keys to shards by `SCHEME`: modulo, key or hash")
	set.StringVar(&f.Storage, "storage", "",
		"use the defaults of the `DATABASE` that the group's agents declare, such as postgres; "+
			"with none, a shard has an owner but no data")
	set.StringVar(&f.Replication, "replication", "", "replicate in `MODE`: "+strings.Join(desc.ModeNames(), ", "))
	set.StringVar(&f.Follow, "follow", "",
		"replicate from the primary at `HOST:PORT`, which Cairn does not manage, until cairn shard promote")
	c.MarkFlagsOneRequired("shards", "storage", "partition")
	cli.CompleteValues(c, "storage", "none")
	cli.CompleteValues(c, "partition", "modulo", "key", "hash")
	cli.CompleteValues(c, "replication", desc.ModeNames()...)
	return f
}
