package admin

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// SplitShard asks the leader of a shard to split it.
func (s *Cluster) SplitShard(
	ctx context.Context, req *clusterpb.SplitShardRequest,
) (*clusterpb.SplitShardResponse, error) {
	source, err := s.describeShard(ctx, req.Group, req.Shard)
	if err != nil {
		return nil, err
	}
	st, err := s.node.Parts().Shards.RequestReshard(ctx, []*clusterpb.ShardStatus{source}, req.Key, req.DryRun)
	return &clusterpb.SplitShardResponse{Reshard: st}, err
}

// MergeShards asks for the merge of a shard with its right neighbor.
func (s *Cluster) MergeShards(
	ctx context.Context, req *clusterpb.MergeShardsRequest,
) (*clusterpb.MergeShardsResponse, error) {
	left, err := s.describeShard(ctx, req.Group, req.Shard)
	if err != nil {
		return nil, err
	}
	d := left.Descriptor_
	switch err := reshard.CheckSource(d); {
	case err != nil:
		return nil, status.Errorf(codes.FailedPrecondition, "cannot merge %s: %v", desc.ShardName(d), err)
	case len(d.End) == 0:
		return nil, &base.Refused{
			For:     base.RefusedState,
			Reason:  fmt.Sprintf("cannot merge %s: it has no right neighbor", desc.ShardName(d)),
			Instead: "name the left one of two shards",
		}
	}
	neighbor, err := s.node.Parts().Shards.ShardAt(ctx, d.KeyspaceId, d.End)
	if err != nil {
		return nil, err
	}
	right, err := s.describeShard(ctx, req.Group, desc.ShardNumber(neighbor))
	if err != nil {
		return nil, err
	}
	sources := []*clusterpb.ShardStatus{left, right}
	st, err := s.node.Parts().Shards.RequestReshard(ctx, sources, nil /* key */, req.DryRun)
	return &clusterpb.MergeShardsResponse{Reshard: st}, err
}

// AwaitReshard follows a split or merge.
func (s *Cluster) AwaitReshard(
	ctx context.Context, req *clusterpb.AwaitReshardRequest,
) (*clusterpb.AwaitReshardResponse, error) {
	st, err := s.node.Parts().Shards.AwaitReshard(ctx, req.Reshard)
	return &clusterpb.AwaitReshardResponse{Reshard: st}, err
}

// describeShard returns the status of one shard, which has a descriptor.
func (s *Cluster) describeShard(ctx context.Context, group string, id uint32) (*clusterpb.ShardStatus, error) {
	listed, err := s.ListShards(ctx, &clusterpb.ListShardsRequest{Group: group, First: id, Limit: 1})
	if err != nil {
		return nil, err
	}
	if len(listed.Shards) == 0 || listed.Shards[0].Descriptor_ == nil {
		return nil, status.Errorf(codes.Unavailable, "no node reports a copy of %s/%d", group, id)
	}
	return listed.Shards[0], nil
}
