package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/policy"
)

// manyShards is the size above which the creation of a group takes a noticeable time.
const manyShards = 2000

const shardGroupCreateHelp = `Create a group of shards, and return when they exist.

Start the database first: each copy and each observer needs a node with a storage agent. A witness needs only
cairn start, in a zone without a copy. Change the numbers and the placement of copies, witnesses and observers
later with cairn policy set --keyspace NAME.

--partition decides which shard owns a key, and cannot be changed later:
  modulo  the number of shards is fixed, and the database assigns the keys
  key     each shard owns a span of keys, so scans are ordered; the group starts with one shard
  hash    each shard owns a span of the keys' hashes, so consecutive keys spread over the shards

With key and hash, shards split and merge as their size and load change. The database must support that.`

// groupFlags are the flags that describe a new shard group.
type groupFlags struct {
	shards, replicas, witnesses, minCopies, observers uint32
	storage, acks, election, follow, partition        string

	constraints, witnessConstraints, observerConstraints, leaders []string
}

func newShardGroupCreate(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "create NAME",
		Short: "Create a group of shards",
		Long:  shardGroupCreateHelp,
		Example: `  cairn shard-group create orders --shards 256
  cairn shard-group create orders --shards 256 --replicas 5 --constraint +region=eu:3 --leaders ~zone=a
  cairn shard-group create orders --partition key
  cairn shard-group create orders --partition hash --shards 16
  cairn shard-group create pg --storage postgres --wait
  cairn shard-group create pg --storage postgres --replicas 2 --witnesses 1
  cairn shard-group create pg --storage postgres --observers 1 --observer-constraint +region=us
  cairn shard-group create dr --storage postgres --follow old-primary:5432
  cairn shard-group create jobs --shards 256 --storage none`,
		Args: cobra.ExactArgs(1),
	}
	var flags groupFlags
	flags.register(c)
	wait := c.Flags().Bool("wait", false,
		"return only when every shard serves clients, and all its copies have caught up")
	dry := dryRunFlag(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		group, groupProblems := flags.group()
		placement, placementProblems := flags.placement(c.Flags().Changed("replicas"))
		if err := cli.JoinUsageErrors(append(placementProblems, groupProblems...)...); err != nil {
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
		})
		if err != nil {
			return err
		}
		if *dry {
			return out.Value(map[string]any{"name": args[0], "shards": group.Shards, "dry_run": true},
				"would create shard group %s with %s\n", args[0], cli.Plural(int(group.Shards), "shard", "shards"))
		}
		if *wait {
			if err := newShardWait(e, cl, out).awaitComplete(ctx, args[0]); err != nil {
				return err
			}
		}
		return out.shardGroups(toShardGroupView(resp.Keyspace, placement))
	}
	runWithClient(c, e, groupTimeout, action)
	return c
}

func (f *groupFlags) register(c *cobra.Command) {
	set := c.Flags()
	set.Uint32Var(&f.shards, "shards", 0,
		"create `N` shards, from 1 to 100000 (required without --storage or --partition)")
	set.StringVar(&f.partition, "partition", "modulo", "assign keys to shards by `SCHEME`: modulo, key or hash")
	set.StringVar(&f.storage, "storage", "",
		"use the defaults for a `DATABASE`: postgres or etcd, where each shard is one cluster of that database; "+
			"or none, where a shard has an owner but no data")
	set.Uint32Var(&f.replicas, "replicas", 0,
		"keep `N` voting copies of each shard (default 3, or one more than --witnesses)")
	set.Uint32Var(&f.witnesses, "witnesses", 0, "add `N` voters without data to each shard; implies --acks in-sync")
	set.Uint32Var(&f.minCopies, "min-copies", 0, "let writes wait while fewer than `N` copies are in sync (default 1)")
	set.Uint32Var(&f.observers, "observers", 0, "add `N` copies that never acknowledge a write, and never lead")
	set.StringVar(&f.acks, "acks", "",
		"acknowledge a write when most copies have it (`MODE` majority, the default), "+
			"when all copies of the in-sync set have it (in-sync), or when the leader has it (async)")
	set.StringVar(&f.election, "election", "cairn",
		"let `ELECTOR` choose the leaders: cairn, or database if the database runs a consensus protocol such as Raft")
	set.StringVar(&f.follow, "follow", "",
		"replicate from the primary at `HOST:PORT`, which Cairn does not manage, until cairn shard promote")
	set.StringSliceVar(&f.constraints, "constraint", nil,
		"place the copies on nodes that satisfy `CONSTRAINT`, such as +region=eu:2 (see cairn policy set --help)")
	set.StringSliceVar(&f.witnessConstraints, "witness-constraint", nil,
		"place the witnesses on nodes that satisfy `CONSTRAINT`")
	set.StringSliceVar(&f.observerConstraints, "observer-constraint", nil,
		"place the observers on nodes that satisfy `CONSTRAINT`")
	set.StringSliceVar(&f.leaders, "leaders", nil, "prefer leaders on nodes that match `PREFERENCE`, such as +zone=a")
	c.MarkFlagsOneRequired("shards", "storage", "partition")
	c.MarkFlagsMutuallyExclusive("election", "storage")
	cli.CompleteValues(c, "storage", "postgres", "etcd", "none")
	cli.CompleteValues(c, "partition", "modulo", "key", "hash")
	cli.CompleteValues(c, "acks", "majority", "in-sync", "async")
	cli.CompleteValues(c, "election", "cairn", "database")
}

func (f *groupFlags) group() (g *metapb.ShardGroup, problems []error) {
	g = &metapb.ShardGroup{Shards: f.shards, Upstream: f.follow}
	g.Election = metapb.ShardElection(metapb.ShardElection_value["SHARD_ELECTION_"+strings.ToUpper(f.election)])
	if g.Election == 0 {
		problems = append(problems, fmt.Errorf("--election: unknown value %q (valid: cairn, database)", f.election))
	}
	switch f.partition {
	case "modulo":
	case "key":
		g.Partition = metapb.ShardPartition_SHARD_PARTITION_KEY
	case "hash":
		g.Partition = metapb.ShardPartition_SHARD_PARTITION_HASH
	default:
		problems = append(problems, fmt.Errorf("--partition: unknown value %q (valid: modulo, key, hash)", f.partition))
	}
	if f.partition != "modulo" && (f.storage == "postgres" || f.storage == "etcd") {
		problems = append(problems, fmt.Errorf("--storage %s cannot split its shards: omit --partition", f.storage))
	}
	if f.storage != "" || f.partition != "modulo" {
		g.Shards = max(g.Shards, 1)
	}
	switch f.storage {
	case "", "postgres":
	case "etcd":
		g.Election = metapb.ShardElection_SHARD_ELECTION_DATABASE
	case "none":
		g.Dataless = true
	default:
		problems = append(problems, fmt.Errorf("--storage: unknown value %q (valid: postgres, etcd, none)", f.storage))
	}
	switch f.acks {
	case "":
	case "majority":
		g.Acks = metapb.ShardAcks_SHARD_ACKS_MAJORITY
	case "in-sync":
		g.Acks = metapb.ShardAcks_SHARD_ACKS_IN_SYNC
	case "async":
		g.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC
	default:
		problems = append(problems, fmt.Errorf("--acks: unknown value %q (valid: majority, in-sync, async)", f.acks))
	}
	return g, problems
}

func (f *groupFlags) placement(replicasGiven bool) (_ *metapb.PlacementPolicy, problems []error) {
	p := &metapb.PolicyRecord{
		Placement: &metapb.PlacementPolicy{Witnesses: f.witnesses, MinCopies: f.minCopies, Observers: f.observers},
	}
	switch {
	case replicasGiven:
		problems = append(problems, policy.Set(p, fmt.Sprint("replicas=", f.replicas)))
	case f.witnesses > 0:
		p.Placement.Replicas = f.witnesses + 1
	case f.storage != "none": // the cluster chooses the number for a group without data
		p.Placement.Replicas = 3
	}
	setList := func(key string, values []string) {
		if len(values) > 0 {
			problems = append(problems, policy.Set(p, key+"="+strings.Join(values, ",")))
		}
	}
	setList("constraints", f.constraints)
	setList("witness_constraints", f.witnessConstraints)
	setList("observer_constraints", f.observerConstraints)
	setList("leaders", f.leaders)
	return p.Placement, problems
}
