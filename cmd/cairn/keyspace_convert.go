package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// convertedKinds maps the state of a conversion to the kind that is shown for a keyspace created with --single.
var convertedKinds = map[metapb.Conversion]string{
	metapb.Conversion_CONVERSION_UNSPECIFIED: "single",
	metapb.Conversion_CONVERSION_STARTED:     "converting",
	metapb.Conversion_CONVERSION_FINISHED:    "sharded",
}

// conversionEffects describes what each step of a conversion changes for clients.
var conversionEffects = map[metapb.Conversion]string{
	metapb.Conversion_CONVERSION_STARTED: "" +
		`  - Revisions jump to the microseconds since the cluster was created, and have gaps from then on.
    They never decrease.
  - Clients that count revisions, or that compact at "the current revision minus N", no longer get what they expect.
  - --auto-compaction-mode revision no longer compacts the keyspace: use periodic.`,
	metapb.Conversion_CONVERSION_FINISHED: `  - The keyspace splits as it grows. This cannot be undone.
  - Requests for keys in different ranges may get revisions that are equal, or not in the order of the requests.`,
}

func newKeyspaceConvert(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "convert NAME",
		Short: "Turn a single keyspace into a sharded one",
		Long: `Turn a single keyspace into a sharded one, while clients use it. Keys, history, leases and watches stay
as they are. It takes two steps.

--sharded starts the conversion. Test your clients at this point, because you can still go back with --single.
Revisions are then consecutive again, starting at their current value.
` + conversionEffects[metapb.Conversion_CONVERSION_STARTED] + `

--finish completes the conversion.
` + conversionEffects[metapb.Conversion_CONVERSION_FINISHED],
		Example: `  cairn keyspace convert default --sharded --yes
  cairn keyspace convert default --single
  cairn keyspace convert default --finish --yes`,
		Args: cobra.ExactArgs(1),
	}
	start := c.Flags().Bool("sharded", false, "start the conversion: revisions get gaps")
	finish := c.Flags().Bool("finish", false, "finish the conversion: the keyspace may split")
	// The value of --single is not needed, because exactly one of the three flags is set.
	c.Flags().Bool("single", false, "revert a conversion that is not finished")
	confirmed := c.Flags().Bool("yes", false, "confirm that your clients can handle the changes described above")
	c.MarkFlagsMutuallyExclusive("sharded", "finish", "single")
	c.MarkFlagsOneRequired("sharded", "finish", "single")
	cli.CompleteArgs(c, e, listKeyspaces)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		req, next := &clusterpb.ConvertKeyspaceRequest{Name: args[0]}, ""
		switch {
		case *start:
			req.To = metapb.Conversion_CONVERSION_STARTED
			next = fmt.Sprintf(
				"If your clients work, run cairn keyspace convert %s --finish. To go back, use --single.\n",
				req.Name)
		case *finish:
			req.To = metapb.Conversion_CONVERSION_FINISHED
		}
		if effects := conversionEffects[req.To]; effects != "" && !*confirmed {
			return cli.UsageErrorf("this changes the keyspace for its clients; confirm with --yes:\n%s", effects)
		}
		if _, err := cl.ConvertKeyspace(ctx, req); err != nil {
			return err
		}
		kind := convertedKinds[req.To]
		return out.Value(map[string]any{"name": req.Name, "kind": kind}, "keyspace %s is %s\n%s", req.Name, kind, next)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}
