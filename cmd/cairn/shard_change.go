package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

func newShardPause(e cli.Env) *cobra.Command {
	return changeShard(e, "paused", &clusterpb.ChangeShardRequest{Paused: new(true)}, &cobra.Command{
		Use:   "pause SHARD",
		Short: "Keep Cairn from changing a shard while you work on it",
		Long: `Keep Cairn from changing a shard while you work on it. The shard continues to serve, but no copy moves,
and drains wait for it.

There is no failover either: if the leader stops, the shard is unavailable until that copy returns, or you run
cairn shard resume. Only a database that elects its own leaders, such as etcd, still fails over.`,
		Example: `  cairn shard pause orders/112`,
	})
}

func newShardResume(e cli.Env) *cobra.Command {
	return changeShard(e, "resumed", &clusterpb.ChangeShardRequest{Paused: new(false)}, &cobra.Command{
		Use: "resume SHARD", Short: "End the pause of a shard", Example: `  cairn shard resume orders/112`,
	})
}

// changeShard sets up c to send req for the shard that its argument names, and then to print "<shard> is <result>".
func changeShard(e cli.Env, result string, req *clusterpb.ChangeShardRequest, c *cobra.Command) *cobra.Command {
	c.Args = cobra.ExactArgs(1)
	cli.CompleteArgs(c, e, listShards)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) (err error) {
		req.Group, req.Shard, err = findShard(ctx, cl, args[0])
		if err != nil {
			return err
		}
		resp, err := cl.ChangeShard(ctx, req)
		if err != nil {
			return err
		}
		name := cli.ShardName(req.Group, req.Shard)
		state := resp.Descriptor_.GetShard()
		view := map[string]any{
			"shard":       name,
			"paused":      state.GetPaused(),
			"accept_loss": state.GetAcceptLoss(),
		}
		return out.Value(view, "%s is %s\n", name, result)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}
