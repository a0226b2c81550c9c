package main

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/backup"
)

// maxBackupRequestPause limits the time between two requests for the same backup while the status of its shard does
// not change. The pause is long because each request enters the audit log.
const maxBackupRequestPause = 10 * time.Minute

// backupRequestView is the output of cairn shard backup create. Scripts rely on its JSON: fields may only be added.
type backupRequestView struct {
	Shard      string      `json:"shard"`
	Node       uint64      `json:"node"`
	Repository string      `json:"repository"`
	DryRun     bool        `json:"dry_run"`
	Backup     *backupView `json:"backup,omitempty"` // only with --wait
}

// backupProgress is the part of a shard's status that changes when a backup starts or ends. It is zero without a
// leader.
type backupProgress struct {
	epoch                  uint64
	runningSince, listedAt int64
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
			resp, err = newShardWait(e, cl, out).takeBackup(ctx, req, *flags.limit)
		} else {
			resp, err = requestBackup(ctx, cl, req)
		}
		if err != nil {
			return err
		}
		return out.backupRequest(req, resp)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

func requestBackup(
	ctx context.Context, cl clusterpb.ClusterClient, req *clusterpb.BackUpShardRequest,
) (*clusterpb.BackUpShardResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, cli.ChangeTimeout)
	defer cancel()
	return cl.BackUpShard(ctx, req)
}

// earlierBackups returns the backups that exist before a request. It returns none if the repository cannot be read,
// because the request itself reports that better.
func earlierBackups(
	ctx context.Context, cl clusterpb.ClusterClient, req *clusterpb.BackUpShardRequest,
) []*metapb.ShardBackup {
	ctx, cancel := context.WithTimeout(cli.WithoutNotices(ctx), cli.ChangeTimeout)
	defer cancel()
	resp, _ := cl.ListBackups(ctx, &clusterpb.ListBackupsRequest{Group: req.Group, Shard: req.Shard})
	return resp.GetBackups()
}

// requestNewBackup is like requestBackup, but starts a new request if the answer is one of the earlier backups. The
// time of a request comes from the clock of the first leader. If that clock was behind, the next leader takes an
// earlier backup for a new one.
func requestNewBackup(
	ctx context.Context, cl clusterpb.ClusterClient, req *clusterpb.BackUpShardRequest, earlier []*metapb.ShardBackup,
) (*clusterpb.BackUpShardResponse, error) {
	resp, err := requestBackup(ctx, cl, req)
	isAnswer := func(b *metapb.ShardBackup) bool {
		return b.Name == resp.Backup.Name && b.StartedUnixMicros == resp.Backup.StartedUnixMicros
	}
	if resp.GetBackup() == nil || !slices.ContainsFunc(earlier, isAnswer) {
		return resp, err
	}
	req.SinceUnixMicros = 0
	return requestBackup(ctx, cl, req)
}

// takeBackup requests a backup, and repeats the request whenever the shard's status changes, until the backup is
// complete or has failed. A limit of 0 means no limit.
func (w *shardWait) takeBackup(
	ctx context.Context, req *clusterpb.BackUpShardRequest, limit time.Duration,
) (*clusterpb.BackUpShardResponse, error) {
	earlier := earlierBackups(ctx, w.client, req)
	resp, err := requestBackup(ctx, w.client, req)
	if err != nil || resp.Waiting == "" {
		return resp, err
	}
	name := cli.ShardName(req.Group, req.Shard)
	backoff := base.Backoff{Min: pollInterval, Max: maxBackupRequestPause}
	pause := backoff.Min
	askedAt := time.Now()
	var seen backupProgress
	poll := func(ctx context.Context) (bool, error) {
		current, err := w.backupProgress(ctx, req)
		if current.epoch != 0 && (current != seen || time.Since(askedAt) > pause) {
			var next *clusterpb.BackUpShardResponse
			req.SinceUnixMicros = resp.SinceUnixMicros
			if next, err = requestNewBackup(ctx, w.client, req, earlier); err == nil {
				resp = next
				seen = current
				askedAt = time.Now()
				pause = backoff.Next(pause)
			}
		}
		switch code := status.Code(err); {
		case code == codes.FailedPrecondition || code == codes.NotFound || err != nil && ctx.Err() != nil:
			return false, err
		case err != nil:
			w.reason = status.Convert(err).Message()
			err = cli.Retryable(err)
		case current.epoch == 0:
			w.reason = "the shard has no leader"
			seen = current
		default:
			w.reason = cmp.Or(resp.Waiting, w.reported)
		}
		w.report(name)
		return resp.Waiting == "", err
	}
	err = cli.Wait{Limit: limit, Interval: pollInterval}.Until(cli.WithoutNotices(ctx), poll)
	if _, stopped := errors.AsType[*cli.StoppedError](err); stopped {
		return nil, cli.ExitErrorf(exitStillRunning, "stopped waiting for the backup: %s: see cairn shard show %s",
			w.names.WithNames(cmp.Or(w.reason, resp.Waiting)), name)
	}
	return resp, err
}

func (w *shardWait) backupProgress(ctx context.Context, req *clusterpb.BackUpShardRequest) (backupProgress, error) {
	ctx, cancel := context.WithTimeout(ctx, cli.ChangeTimeout)
	defer cancel()
	resp, err := w.client.ListShards(ctx, &clusterpb.ListShardsRequest{Group: req.Group, First: req.Shard, Limit: 1})
	if err != nil {
		return backupProgress{}, err
	}
	v := toShardView(resp.Shards[0])
	if v.Leader == 0 {
		return backupProgress{}, nil
	}
	st := copyOn(resp.Shards[0], v.Leader).Backups
	return backupProgress{v.Epoch, st.GetRunningSinceUnixMicros(), st.GetListedUnixMicros()}, nil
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
