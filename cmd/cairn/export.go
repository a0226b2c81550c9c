package main

import (
	"context"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/provision"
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
		file, err := provision.New(provisionConfig(ctx, e, conn)).Export(ctx, !*noObjects)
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
