package main

import (
	"cmp"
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
	Failure    string      `json:"failure,omitempty"`
}

// newShardBackup returns the commands for the backups of a shard.
func newShardBackup(e cli.Env) *cobra.Command {
	c := &cobra.Command{Use: "backup", Short: "Take and list the backups of a shard or a group"}
	c.AddCommand(newShardBackupCreate(e), newShardBackupLs(e))
	return c
}

func newShardBackupCreate(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "create (SHARD | GROUP)",
		Short: "Take a backup of a shard, or of all shards of a group, now",
		Long: `Let the leader of a shard take a backup into the repository of its storage. The backup contains every
write that was acknowledged before this command. If another backup is running, the new one follows it.

A change of the leader ends a running backup. With --wait, the command then asks the new leader. For regular
backups, set the policies full_backups and incremental_backups.

With a GROUP, each shard gets its own backup, so the backups are not from one point in time. With --wait, the shards
take turns, and --timeout applies to each. A shard that fails does not stop the others, but decides the exit code.
The JSON is then a list, with an element for each shard whose leader has answered.`,
		Example: `  cairn shard backup create pg/0 --wait
  cairn shard backup create valkey --wait
  cairn shard backup create pg/0 --incremental
  cairn shard backup create pg/0 --dry-run    # check that the leader can read the repository`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listShardsAndGroups)
	incremental := c.Flags().Bool("incremental", false, "store only the changes since the previous backup")
	flags := addWaitFlags(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		shards, err := findShards(ctx, cl, args[0])
		if err != nil {
			return err
		}
		views := []backupRequestView{}
		err = shards.each(ctx, out.nodes, func(id uint32) (err error) {
			req := &clusterpb.BackUpShardRequest{
				Group:       shards.group,
				Shard:       id,
				Incremental: *incremental,
				DryRun:      *flags.dryRun,
			}
			var resp *clusterpb.BackUpShardResponse
			if *flags.wait && !req.DryRun {
				shards.reportf(e, id, "taking a backup")
				resp, err = newShardWait(e, cl, out).Backup(cli.WithoutNotices(ctx), req, *flags.limit)
			} else {
				resp, err = await.RequestBackup(ctx, cl, req)
			}
			if err != nil {
				return withExitCode(err)
			}
			views = append(views, toBackupRequestView(req, resp))
			return out.backupFailure(views[len(views)-1])
		})
		if !shards.isSingle() {
			return cmp.Or(out.backupRequests(views), err)
		} else if err != nil {
			return err
		}
		return out.backupRequest(views[0], backup.KindName(*incremental))
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

func toBackupRequestView(req *clusterpb.BackUpShardRequest, resp *clusterpb.BackUpShardResponse) backupRequestView {
	return backupRequestView{
		Shard:      cli.ShardName(req.Group, req.Shard),
		Node:       resp.NodeId,
		Repository: resp.Repository,
		DryRun:     req.DryRun,
		Backup:     toBackupView(resp.Backup),
		Failure:    resp.Failure,
	}
}

// backupFailure returns nil unless the backup has failed.
func (p printer) backupFailure(v backupRequestView) error {
	if v.Failure == "" {
		return nil
	}
	return cli.ExitErrorf(exitUnsuccessful, "%s on %s: %s\n  hint: check the repository (%s) from %[2]s, "+
		"and run this command again", v.Shard, p.nodes.Name(v.Node), oneLine(v.Failure), v.Repository)
}

func (p printer) backupRequest(v backupRequestView, kind string) error {
	node := p.nodes.Name(v.Node)
	switch {
	case v.DryRun:
		return p.Value(v, "%s would take the %s backup of %s into %s\n", node, kind, v.Shard, v.Repository)
	case v.Backup == nil:
		return p.Value(v, "%s takes the %s backup of %s: follow it with cairn shard show %[3]s\n", node, kind, v.Shard)
	}
	return p.Value(v, "backed up %s: %s\n", v.Shard, v.Backup)
}

func (p printer) backupRequests(views []backupRequestView) error {
	rows := [][]string{{"SHARD", "NODE", "BACKUP"}}
	for _, v := range views {
		result := "requested"
		switch {
		case v.Failure != "":
			result = "failed"
		case v.DryRun:
			result = "would go into " + v.Repository
		case v.Backup != nil:
			result = v.Backup.String()
		}
		rows = append(rows, []string{v.Shard, p.nodes.Name(v.Node), result})
	}
	return p.Rows(views, rows)
}
