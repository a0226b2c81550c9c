package admin

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/desc"
)

// CreateKeyspace creates a keyspace.
func (s *Cluster) CreateKeyspace(
	ctx context.Context, req *clusterpb.CreateKeyspaceRequest,
) (*clusterpb.CreateKeyspaceResponse, error) {
	if req.ShardGroup != nil {
		if err := s.node.Parts().Operations.CheckShardGroup(ctx, req); err != nil {
			return nil, err
		}
		if err := s.fitGroupToStorage(ctx, req); err != nil {
			return nil, err
		}
	}
	began := time.Now()
	rec, err := s.node.Parts().Keyspaces.Create(ctx, req)
	if err == nil && !req.DryRun {
		s.node.Parts().Events.Record(&clusterpb.Event{
			Kind:           clusterpb.Kind_KIND_OPERATION,
			Detail:         clusterpb.Detail_DETAIL_CREATED,
			Group:          req.Name,
			DurationMicros: time.Since(began).Microseconds(),
			ShardCount:     rec.GetShardGroup().GetShards(),
			Message:        "created",
		})
	}
	return &clusterpb.CreateKeyspaceResponse{Keyspace: rec}, err
}

// DropKeyspace deletes a keyspace.
func (s *Cluster) DropKeyspace(
	ctx context.Context, req *clusterpb.DropKeyspaceRequest,
) (*clusterpb.DropKeyspaceResponse, error) {
	if !req.Force {
		if err := s.checkUnused(ctx, req.Name); err != nil {
			return nil, err
		}
	}
	n, err := s.node.Parts().Keyspaces.Drop(ctx, req.Name)
	if err == nil {
		s.node.Parts().Events.Record(&clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_OPERATION,
			Group:   req.Name,
			Message: "dropped",
		})
		// After an error, the keyspace's users stay until the next drop.
		_ = s.node.Parts().Users.DeleteDroppedRealms(ctx)
	}
	if sync := s.node.Parts().SyncVault; err == nil && sync != nil {
		sync(ctx, req.Name)
	}
	return &clusterpb.DropKeyspaceResponse{Ranges: uint64(n)}, err
}

// ConvertKeyspace converts a single keyspace to a sharded one.
func (s *Cluster) ConvertKeyspace(
	ctx context.Context, req *clusterpb.ConvertKeyspaceRequest,
) (*clusterpb.ConvertKeyspaceResponse, error) {
	return &clusterpb.ConvertKeyspaceResponse{}, s.node.Parts().Keyspaces.Convert(ctx, req.Name, req.To)
}

// ListKeyspaces lists the keyspaces created by users.
func (s *Cluster) ListKeyspaces(
	ctx context.Context, _ *clusterpb.ListKeyspacesRequest,
) (*clusterpb.ListKeyspacesResponse, error) {
	recs, err := s.node.Parts().Keyspaces.List(ctx)
	if err != nil {
		return nil, err
	}
	conversions, err := s.node.Parts().Keyspaces.Conversions(ctx, recs)
	return &clusterpb.ListKeyspacesResponse{Keyspaces: recs, Conversions: conversions}, err
}

// ListRanges lists the ranges in the range index.
func (s *Cluster) ListRanges(
	ctx context.Context, req *clusterpb.ListRangesRequest,
) (*clusterpb.ListRangesResponse, error) {
	ranges, err := s.node.Parts().Keyspaces.Ranges(ctx, req.Keyspace)
	return &clusterpb.ListRangesResponse{Ranges: ranges}, err
}

// SplitRange splits a range.
func (s *Cluster) SplitRange(
	ctx context.Context, req *clusterpb.SplitRangeRequest,
) (*clusterpb.SplitRangeResponse, error) {
	left, right, err := s.node.Parts().Keyspaces.Split(ctx, req.Keyspace, req.Key, req.DryRun)
	return &clusterpb.SplitRangeResponse{Left: left, Right: right}, err
}

// ChangeShard changes the settings of a shard.
func (s *Cluster) ChangeShard(
	ctx context.Context, req *clusterpb.ChangeShardRequest,
) (*clusterpb.ChangeShardResponse, error) {
	if req.Promote {
		return s.promoteShard(ctx, req)
	} else if req.DryRun {
		return nil, status.Error(codes.InvalidArgument, "only a promotion has a dry run")
	}
	change := s.node.Parts().Keyspaces.ChangeShard
	if req.GetAcceptLoss() {
		rec, err := s.shardGroup(ctx, req.Group)
		if err != nil {
			return nil, err
		}
		if desc.GroupMode(rec.ShardGroup) == desc.ModeSelfElecting {
			change = s.recoverMembers
		}
	}
	d, err := change(ctx, req)
	return &clusterpb.ChangeShardResponse{Descriptor_: d}, err
}

// MergeRange merges a range with its right neighbor.
func (s *Cluster) MergeRange(
	ctx context.Context, req *clusterpb.MergeRangeRequest,
) (*clusterpb.MergeRangeResponse, error) {
	merged, err := s.node.Parts().Keyspaces.Merge(ctx, req.Keyspace, req.Key, req.DryRun)
	return &clusterpb.MergeRangeResponse{Merged: merged}, err
}
