package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/meta/shards/backup"
)

// backupRequestView is the output of cairn shard backup create. Scripts rely on its JSON: fields may only be added.
type backupRequestView struct {
	Shard      string      `json:"shard"`
	Node       uint64      `json:"node"`
	Repository string      `json:"repository"`
	DryRun     bool        `json:"dry_run"`
	Backup     *backupView `json:"backup,omitempty"` // only with --wait
}

// newShardBackup returns the commands for the backups of a shard.
func newShardBackup(e cli.Env) *cobra.Command {
	c := &cobra.Command{Use: "backup", Short: "Take and list the backups of a shard"}
	c.AddCommand(newShardBackupCreate(e), newShardBackupLs(e))
	return c
}

func newShardBackupCreate(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "create SHARD",
		Short: "Take a backup of a shard now",
		Long: `Let the leader of a shard take a backup into the repository of its storage. The backup contains every
write that was acknowledged before this command. If another backup is running, the new one follows it.

A change of the leader ends a running backup. With --wait, the command then asks the new leader. For regular
backups, set the policies full_backups and incremental_backups.`,
		Example: `  cairn shard backup create pg/0 --wait
  cairn shard backup create pg/0 --incremental
  cairn shard backup create pg/0 --dry-run    # check that the leader can read the repository`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listShards)
	incremental := c.Flags().Bool("incremental", false, "store only the changes since the previous backup")
	flags := addWaitFlags(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) (err error) {
		req := &clusterpb.BackUpShardRequest{Incremental: *incremental, DryRun: *flags.dryRun}
		req.Group, req.Shard, err = findShard(ctx, cl, args[0])
		if err != nil {
			return err
		}
		var resp *clusterpb.BackUpShardResponse
		if *flags.wait && !req.DryRun {
			resp, err = newShardWait(e, cl, out).Backup(cli.WithoutNotices(ctx), req, *flags.limit)
		} else {
			resp, err = await.RequestBackup(ctx, cl, req)
		}
		if err != nil {
			return withExitCode(err)
		}
		return out.backupRequest(req, resp)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

func (p printer) backupRequest(req *clusterpb.BackUpShardRequest, resp *clusterpb.BackUpShardResponse) error {
	v := backupRequestView{
		Shard:      cli.ShardName(req.Group, req.Shard),
		Node:       resp.NodeId,
		Repository: resp.Repository,
		DryRun:     req.DryRun,
		Backup:     toBackupView(resp.Backup),
	}
	node, kind := p.nodes.Name(v.Node), backup.KindName(req.Incremental)
	switch {
	case resp.Failure != "":
		return cli.ExitErrorf(exitUnsuccessful, "%s on %s: %s\n  hint: check the repository (%s) from %[2]s, "+
			"and run this command again", v.Shard, node, oneLine(resp.Failure), v.Repository)
	case v.DryRun:
		return p.Value(v, "%s would take the %s backup of %s into %s\n", node, kind, v.Shard, v.Repository)
	case v.Backup == nil:
		return p.Value(v, "%s takes the %s backup of %s: follow it with cairn shard show %[3]s\n", node, kind, v.Shard)
	}
	return p.Value(v, "backed up %s: %s\n", v.Shard, v.Backup)
}
