package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

func newShardPromote(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "promote SHARD",
		Short: "Stop following a foreign primary, and let a copy lead",
		Long: `Stop following the primary that was given to cairn shard-group create --follow, and let the most
advanced copy lead. This cannot be undone.

Cairn cannot fence that primary. Shut it down first, and make sure that it does not start again. The promotion is
refused while any copy gets an answer from it. If the copies have received the record of its shutdown, no write from
before that shutdown is lost. Cairn cannot know of a later run that no copy has reached. Without that record, the
promotion needs --accept-data-loss. A primary behind a broken link cannot answer: if you give that flag while it still
runs, there will be two primaries.

Do not shut down a Valkey primary. Run REPLICAOF 127.0.0.1 0 on it instead, so that the copies see its last offset.`,
		Example: `  cairn shard promote pg/0 --dry-run
  cairn shard promote pg/0 --wait
  cairn shard promote pg/0 --accept-data-loss    # the primary has crashed, and will not return`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listShards)
	accepted := c.Flags().Bool("accept-data-loss", false, "promote even if the copies may lack writes of the primary")
	wait := c.Flags().Bool("wait", false, "return only when the shard serves clients")
	dry := dryRunFlag(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) (err error) {
		req := &clusterpb.ChangeShardRequest{Promote: true, DryRun: *dry}
		if *accepted {
			req.AcceptLoss = accepted
		}
		req.Group, req.Shard, err = findShard(ctx, cl, args[0])
		if err != nil {
			return err
		}
		resp, err := cl.ChangeShard(ctx, req)
		if err == nil && *wait && !*dry {
			_, err = newShardWait(e, cl, out).awaitLeader(ctx, args[0], anyNode)
		}
		if err != nil {
			return err
		}
		return out.promotion(cli.ShardName(req.Group, req.Shard), resp.Promoted, *dry)
	}
	runWithClient(c, e, groupTimeout, action)
	return c
}

// promotion prints the result of a promotion. best is nil if the shard was promoted before.
func (p printer) promotion(name string, best *clusterpb.CopyStatus, dryRun bool) error {
	view := map[string]any{"shard": name, "dry_run": dryRun}
	if best == nil {
		return p.Value(view, "%s is already promoted\n", name)
	}
	view["position"], view["shutdown_seen"] = positionString(best.Position), best.UpstreamShutDown
	view["lossless"] = false // the former primary may have run again where no copy could reach it
	verb, loss := "promoted", "any later write of the former primary is lost"
	if dryRun {
		verb = "would promote"
	}
	if best.UpstreamShutDown {
		loss = "it has all writes up to a shutdown of the former primary\n" +
			"warning: Cairn cannot tell whether that primary has run again since. If it has, its later writes are lost."
	}
	return p.Value(view, "%s %s at position %s: %s\n", verb, name, view["position"], loss)
}
