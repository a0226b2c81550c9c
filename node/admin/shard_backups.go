package admin

import (
	"context"

	"github.com/cairndb/cairn/api/clusterpb"
)

// BackUpShard asks the leader of a shard for a backup.
func (s *Cluster) BackUpShard(
	ctx context.Context, req *clusterpb.BackUpShardRequest,
) (*clusterpb.BackUpShardResponse, error) {
	listed, err := s.ListShards(ctx, &clusterpb.ListShardsRequest{Group: req.Group, First: req.Shard, Limit: 1})
	if err != nil {
		return nil, err
	}
	return s.node.Parts().Shards.RequestBackup(ctx, listed.Shards[0], req)
}

// ListBackups reads the backups of a shard from its repository. It needs no quorum.
func (s *Cluster) ListBackups(
	ctx context.Context, req *clusterpb.ListBackupsRequest,
) (*clusterpb.ListBackupsResponse, error) {
	listed, err := s.ListShards(ctx, &clusterpb.ListShardsRequest{Group: req.Group, First: req.Shard, Limit: 1})
	if err != nil {
		return nil, err
	}
	backups, err := s.node.Parts().Shards.FindBackups(ctx, listed.Shards[0])
	return &clusterpb.ListBackupsResponse{Backups: backups}, err
}
