package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
)

// newKeyspace returns the commands for keyspaces.
func newKeyspace(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "keyspace",
		Short: "Create, list, convert and drop keyspaces",
		Long: `Create, list, convert and drop keyspaces. A keyspace is a named, ordered map from keys to values. There
are two kinds:

  single   one range, with revisions 1, 2, 3, … as in etcd
  sharded  split into more ranges as it grows, so that it can use the whole cluster. Revisions increase, but with
           gaps: they are microseconds since the cluster was created.

An etcd client selects a keyspace with the gRPC metadata cairn-keyspace, or by connecting to an address for that
keyspace (cairn start --listen-keyspace). Otherwise it uses "default", which is a single keyspace until you convert
it.`,
	}
	c.AddCommand(newKeyspaceCreate(e), newKeyspaceLs(e), newKeyspaceConvert(e), newKeyspaceDrop(e))
	return c
}

func newKeyspaceCreate(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "create NAME",
		Short: "Create a keyspace",
		Long: `Create a keyspace, and return when it is ready. If the command is interrupted, run it again.

A name has up to 63 characters: lowercase letters, digits, hyphens and underscores, starting with a letter.`,
		Example: `  cairn keyspace create shards --sharded
  cairn keyspace create config --single`,
		Args: cobra.ExactArgs(1),
	}
	single := c.Flags().Bool("single", false, "keep the keyspace in one range, with consecutive revisions as in etcd")
	// The value of --sharded is not needed, because exactly one of the two flags is set.
	c.Flags().Bool("sharded", false, "split the keyspace into more ranges as it grows")
	c.MarkFlagsMutuallyExclusive("single", "sharded")
	c.MarkFlagsOneRequired("single", "sharded")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		resp, err := cl.CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{Name: args[0], Single: *single})
		if err != nil {
			return err
		}
		return out.keyspaces([]*metapb.KeyspaceRecord{resp.Keyspace}, nil /* conversions */)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

func newKeyspaceLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use: "ls", Aliases: []string{"list"},
		Short: "List the keyspaces",
		Example: `  cairn keyspace ls
  cairn keyspace ls -o json | jq '.[].name'`,
		Args: cobra.NoArgs,
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		resp, err := cl.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{})
		if err != nil {
			return err
		}
		defaultKeyspace := &metapb.KeyspaceRecord{
			KeyspaceId: uint64(base.KeyspaceDefault),
			Name:       base.KeyspaceDefault.String(),
			Single:     true,
			State:      metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE,
		}
		return out.keyspaces(append([]*metapb.KeyspaceRecord{defaultKeyspace}, resp.Keyspaces...), resp.Conversions)
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

func newKeyspaceDrop(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "drop NAME",
		Short: "Delete a keyspace with all its data",
		Long: `Delete a keyspace with all its data. This cannot be undone, so you have to give the name twice. If the
command is interrupted, run it again. Nodes that are down delete their replicas when they return.`,
		Example: `  cairn keyspace drop shards --yes-delete-all-of shards`,
		Args:    cobra.ExactArgs(1),
	}
	confirmed := c.Flags().String("yes-delete-all-of", "", "repeat the `NAME` to confirm: this cannot be undone")
	cli.CompleteArgs(c, e, listKeyspaces)
	cli.CompleteFlag(c, "yes-delete-all-of", cli.Completer(e, listKeyspaces))
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		if _, err := findShardGroup(ctx, cl, args[0]); err == nil {
			return fmt.Errorf("%s is a shard group, whose data is in your database: use cairn shard-group drop %[1]s",
				args[0])
		}
		if *confirmed != args[0] {
			return cli.UsageErrorf(
				"this permanently deletes all data of keyspace %s: confirm with --yes-delete-all-of %[1]s",
				args[0])
		}
		resp, err := cl.DropKeyspace(ctx, &clusterpb.DropKeyspaceRequest{Name: args[0]})
		if err != nil {
			return err
		}
		return out.Value(map[string]any{"dropped": args[0], "ranges": resp.Ranges}, "dropped keyspace %s with %s\n",
			args[0], cli.Plural(int(resp.Ranges), "range", "ranges"))
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

// keyspaceView is the output for a keyspace. Scripts rely on its JSON: fields may only be added.
type keyspaceView struct {
	ID    uint64 `json:"id"`
	Name  string `json:"name"`
	Kind  string `json:"kind"`  // single, converting, sharded, or shards (for a shard group)
	State string `json:"state"` // creating, active or dropping
}

func (p printer) keyspaces(recs []*metapb.KeyspaceRecord, conversions map[string]metapb.Conversion) error {
	views := []keyspaceView{}
	rows := [][]string{{"KEYSPACE", "KIND", "STATE"}}
	for _, r := range recs {
		v := keyspaceView{
			ID:    r.KeyspaceId,
			Name:  r.Name,
			Kind:  "sharded",
			State: enumString("KEYSPACE_STATE_", r.State.String()),
		}
		switch {
		case r.Single:
			v.Kind = convertedKinds[conversions[r.Name]]
		case r.ShardGroup != nil:
			v.Kind = "shards"
		}
		views = append(views, v)
		rows = append(rows, []string{v.Name, v.Kind, v.State})
	}
	return p.Rows(views, rows)
}
