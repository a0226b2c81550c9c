package ranges

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/sysrecords"
)

// ChangeShard changes the settings of a shard, and returns its descriptor afterwards. It is idempotent.
func (m *Keyspaces) ChangeShard(
	ctx context.Context, req *clusterpb.ChangeShardRequest,
) (*metapb.RangeDescriptor, error) {
	rec, err := m.read(ctx, req.Group)
	if err != nil {
		return nil, err
	}
	key, change := desc.ShardKey(req.Shard), &kvpb.ChangeShard{Paused: req.Paused, AcceptLoss: req.AcceptLoss}
	if rec != nil && desc.PartitionedGroup(rec.ShardGroup) {
		indexed, err := sysrecords.FindShard(ctx, m.cfg.Cluster, req.Group, req.Shard)
		if err != nil {
			return nil, err
		}
		key, change.Shard = indexed.Start, &req.Shard
	} else if rec == nil || req.Shard >= rec.ShardGroup.GetShards() {
		return nil, status.Errorf(codes.NotFound, "no shard %s/%d: list the groups with cairn shard-group ls",
			req.Group, req.Shard)
	}
	change.Fork = req.GetAcceptLoss() // without a fork, a copy that returns would be erased
	resp, err := m.cfg.Cluster.Write(ctx, base.KeyspaceID(rec.KeyspaceId), key, &kvpb.Command{
		Body: &kvpb.Command_ChangeShard{ChangeShard: change},
	})
	if err != nil {
		return nil, err
	}
	d := resp.(*kvpb.ChangeShardResponse).Descriptor_
	if desc.ShardNumber(d) != req.Shard {
		return nil, sysrecords.NoShard(req.Group, req.Shard, d)
	}
	if req.GetAcceptLoss() && !d.Shard.AcceptLoss {
		return nil, status.Errorf(codes.FailedPrecondition,
			"%s/%d is not waiting for lost copies: see cairn shard show %[1]s/%[2]d", req.Group, req.Shard)
	}
	return d, nil
}

// PromoteShard lets a shard that follows a foreign primary elect a leader among the copies that have reached the
// position of best, which must be a voter in d. It returns the descriptor afterwards, and is idempotent.
func (m *Keyspaces) PromoteShard(
	ctx context.Context, d *metapb.RangeDescriptor, best *clusterpb.CopyStatus,
) (*metapb.RangeDescriptor, error) {
	cmd := &kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: &kvpb.ChangeShard{
		PromotedAt:      best.Position,
		PromotedReplica: desc.ReplicaOn(d, base.NodeID(best.NodeId)).GetReplicaId(),
	}}}
	resp, err := m.cfg.Cluster.Write(ctx, base.KeyspaceID(d.KeyspaceId), d.Start, cmd)
	if err != nil {
		return nil, err
	}
	return resp.(*kvpb.ChangeShardResponse).Descriptor_, nil
}

// RecoverMembers lets the copy on a node found a new Raft cluster for a shard whose database elects its own leaders. d
// is the descriptor by which the caller has chosen that node. isEmpty allows that copy to have no log. RecoverMembers
// returns the descriptor afterwards.
func (m *Keyspaces) RecoverMembers(
	ctx context.Context, d *metapb.RangeDescriptor, survivor base.NodeID, isEmpty bool,
) (*metapb.RangeDescriptor, error) {
	cmd := &kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: &kvpb.ChangeShard{
		Recover: &kvpb.RecoverMembers{
			Survivor: desc.ReplicaOn(d, survivor).GetReplicaId(),
			Epoch:    d.ShardLeader.GetEpoch(),
			Recovery: d.Recovery,
			Empty:    isEmpty,
		},
	}}}
	resp, err := m.cfg.Cluster.Write(ctx, base.KeyspaceID(d.KeyspaceId), d.Start, cmd)
	if err != nil {
		return nil, err
	}
	next := resp.(*kvpb.ChangeShardResponse).Descriptor_
	if next.Recovery == d.Recovery {
		return nil, status.Errorf(codes.FailedPrecondition,
			"%s has got a leader meanwhile: see cairn shard show %[1]s", desc.ShardName(d))
	}
	return next, nil
}
