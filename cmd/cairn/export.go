package main

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/declaration"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/rollout"
)

func newExport(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "export",
		Short: "Print the cluster's state as a declaration",
		Long: `Print the policies, the shard groups, their settings and their objects as a declaration. Applying it
changes nothing. It contains no secret: a password appears as the name of the secret that has its value.

It leaves out what a declaration cannot say, such as keyspaces, the policies of single shards, and privileged roles.`,
		Example: `  cairn export > cluster.yaml
  cairn export --no-objects`,
		Args: cobra.NoArgs,
	}
	noObjects := c.Flags().Bool("no-objects", false,
		"leave out the objects, which only a shard with a leader can report")
	runWithConn(c, e, groupTimeout, func(ctx context.Context, conn *grpc.ClientConn, _ []string, out printer) error {
		file, err := export(ctx, e, conn, !*noObjects)
		if err != nil {
			return err
		}
		text, err := file.Format()
		if err != nil {
			return err
		}
		view, err := rollout.DecodeYAML(string(text))
		if err != nil && out.JSON {
			return err
		}
		return out.Value(view, "%s", text)
	})
	return c
}

func export(ctx context.Context, e cli.Env, conn *grpc.ClientConn, withObjects bool) (*declaration.File, error) {
	cl := clusterpb.NewClusterClient(conn)
	policy, err := cl.GetPolicy(ctx, &clusterpb.GetPolicyRequest{})
	if err != nil {
		return nil, err
	}
	file := &declaration.File{Policy: declaration.PolicyOf(policy.Stored)}
	groups, err := fetchGroups(ctx, cl)
	if err != nil {
		return nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(groups)) {
		g, err := describeGroup(ctx, cl, name, groups[name])
		if err != nil {
			return nil, err
		}
		policy, err := cl.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: name})
		if err != nil {
			return nil, err
		}
		g.Policy = declaration.PolicyOf(policy.Stored)
		document, err := stableDocument(ctx, cl, name)
		if err != nil {
			return nil, err
		}
		g.Settings, err = declaration.ParseSettings(document)
		if err == nil && withObjects && g.Follow == "" && g.Storage != "none" {
			g.Objects, err = exportObjects(ctx, e, conn, name)
		}
		if err != nil {
			return nil, err
		}
		file.Groups = append(file.Groups, g)
	}
	return file, nil
}

// describeGroup returns the keys of a group's declaration that were fixed when it was created. The cluster does not
// record the storage, so that key is empty unless the mode or a copy reveals it.
func describeGroup(
	ctx context.Context, cl clusterpb.ClusterClient, name string, record *metapb.ShardGroup,
) (declaration.Group, error) {
	g := declaration.Group{Name: name, Shards: record.Shards}
	switch mode := desc.GroupMode(record); mode {
	case desc.ModeMajority: // the default, which also lets the group have witnesses
	case desc.ModeDataless:
		g.Storage = "none"
	default:
		g.Replication = mode.String()
	}
	switch record.Partition {
	case metapb.ShardPartition_SHARD_PARTITION_KEY:
		g.Partition = "key"
	case metapb.ShardPartition_SHARD_PARTITION_HASH:
		g.Partition = "hash"
	}
	resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: name, Limit: 2})
	for _, st := range resp.GetShards() {
		for _, c := range st.Copies {
			g.Storage = cmp.Or(g.Storage, c.Database)
		}
		if toShardView(st).Upstream != "" {
			g.Follow = record.Upstream
		}
	}
	return g, err
}

// exportObjects returns the objects of a group, or nil if it has none, or if its shards have different ones.
func exportObjects(ctx context.Context, e cli.Env, conn *grpc.ClientConn, group string) (objects []byte, _ error) {
	shards, err := listShardIDs(ctx, clusterpb.NewClusterClient(conn), group)
	if err != nil {
		return nil, err
	}
	for i, id := range shards {
		resp, err := clusterpb.NewDeclarationsClient(conn).DeclareObjects(ctx,
			&clusterpb.DeclareObjectsRequest{Group: group, Shard: id, DryRun: true})
		switch {
		case err != nil:
			return nil, fmt.Errorf("%s; or use --no-objects", status.Convert(err).Message())
		case resp.Result == nil:
			return nil, nil
		case i > 0 && !bytes.Equal(objects, resp.Result.Present):
			fmt.Fprintf(e.Err,
				"warning: the objects of %s are left out, because its shards have different ones\n", group)
			return nil, nil
		}
		objects = resp.Result.Present
	}
	return objects, nil
}

func listShardIDs(ctx context.Context, cl clusterpb.ClusterClient, group string) (ids []uint32, _ error) {
	for req := (&clusterpb.ListShardsRequest{Group: group, Limit: math.MaxUint32}); ; {
		resp, err := cl.ListShards(ctx, req)
		for _, st := range resp.GetShards() {
			ids = append(ids, st.Shard)
		}
		if resp.GetNext() == 0 {
			return ids, err
		}
		req.First = resp.Next
	}
}
