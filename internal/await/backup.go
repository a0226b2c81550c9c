package await

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/shardstatus"
)

// backupProgress is the part of a shard's status that changes when a backup starts or ends. It is zero without a
// leader.
type backupProgress struct {
	epoch                  uint64
	runningSince, listedAt int64
}

// RequestBackup asks the leader of a shard for a backup, and does not wait for it.
func RequestBackup(
	ctx context.Context, cl clusterpb.ClusterClient, req *clusterpb.BackUpShardRequest,
) (*clusterpb.BackUpShardResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return cl.BackUpShard(ctx, req)
}

// Backup requests a backup, and repeats the request whenever the shard's status changes, until the backup is
// complete or has failed. After the limit, which may be 0, it returns a *StillRunningError.
func (w *Shards) Backup(
	ctx context.Context, req *clusterpb.BackUpShardRequest, limit time.Duration,
) (*clusterpb.BackUpShardResponse, error) {
	earlier := earlierBackups(ctx, w.client, req)
	resp, err := RequestBackup(ctx, w.client, req)
	if err != nil || resp.Waiting == "" {
		return resp, err
	}
	name := shardName(req.Group, req.Shard)
	backoff := base.Backoff{Min: backupInterval, Max: maxBackupRequestPause}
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
			err = Retryable(err)
		case current.epoch == 0:
			w.reason = "the shard has no leader"
			seen = current
		default:
			w.reason = cmp.Or(resp.Waiting, w.reported)
		}
		w.Explain(name, w.reason)
		return resp.Waiting == "", err
	}
	err = Loop{Limit: limit, Interval: backupInterval}.Until(ctx, poll)
	if _, stopped := errors.AsType[*StoppedError](err); stopped {
		return nil, &StillRunningError{fmt.Sprintf("stopped waiting for the backup: %s: see cairn shard show %s",
			w.names(cmp.Or(w.reason, resp.Waiting)), name)}
	}
	return resp, err
}

// earlierBackups returns the backups that exist before a request. It returns none if the repository cannot be read,
// because the request itself reports that better.
func earlierBackups(
	ctx context.Context, cl clusterpb.ClusterClient, req *clusterpb.BackUpShardRequest,
) []*metapb.ShardBackup {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	resp, _ := cl.ListBackups(ctx, &clusterpb.ListBackupsRequest{Group: req.Group, Shard: req.Shard})
	return resp.GetBackups()
}

// requestNewBackup is like RequestBackup, but starts a new request if the answer is one of the earlier backups. The
// time of a request comes from the clock of the first leader. If that clock was behind, the next leader takes an
// earlier backup for a new one.
func requestNewBackup(
	ctx context.Context, cl clusterpb.ClusterClient, req *clusterpb.BackUpShardRequest, earlier []*metapb.ShardBackup,
) (*clusterpb.BackUpShardResponse, error) {
	resp, err := RequestBackup(ctx, cl, req)
	isAnswer := func(b *metapb.ShardBackup) bool {
		return b.Name == resp.Backup.Name && b.StartedUnixMicros == resp.Backup.StartedUnixMicros
	}
	if resp.GetBackup() == nil || !slices.ContainsFunc(earlier, isAnswer) {
		return resp, err
	}
	req.SinceUnixMicros = 0
	return RequestBackup(ctx, cl, req)
}

func (w *Shards) backupProgress(ctx context.Context, req *clusterpb.BackUpShardRequest) (backupProgress, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	resp, err := w.client.ListShards(ctx, &clusterpb.ListShardsRequest{Group: req.Group, First: req.Shard, Limit: 1})
	if err != nil {
		return backupProgress{}, err
	}
	leader := shardstatus.Leader(resp.Shards[0])
	if leader == nil {
		return backupProgress{}, nil
	}
	epoch, st := resp.Shards[0].Descriptor_.ShardLeader.Epoch, leader.Backups
	return backupProgress{epoch, st.GetRunningSinceUnixMicros(), st.GetListedUnixMicros()}, nil
}
