package admin

import (
	"context"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
)

// RebuildCopy makes a node set its copy of a shard aside, and copy the leader again.
func (s *Cluster) RebuildCopy(
	ctx context.Context, req *clusterpb.RebuildCopyRequest,
) (*clusterpb.RebuildCopyResponse, error) {
	listed, err := s.ListShards(ctx, &clusterpb.ListShardsRequest{Group: req.Group, First: req.Shard, Limit: 1})
	if err != nil {
		return nil, err
	}
	err = s.node.Parts().Shards.RequestRebuild(ctx, listed.Shards[0], base.NodeID(req.NodeId), req.DryRun)
	return &clusterpb.RebuildCopyResponse{}, err
}

// ListKept asks all members what they have set aside. It needs no quorum.
func (s *Cluster) ListKept(ctx context.Context, req *clusterpb.ListKeptRequest) (*clusterpb.ListKeptResponse, error) {
	asking := ctx
	if deadline, ok := ctx.Deadline(); ok { // a silent node must not cost the caller the answers of the others
		var cancel context.CancelFunc
		asking, cancel = context.WithTimeout(ctx, time.Until(deadline)*3/4)
		defer cancel()
	}
	return s.node.Parts().Shards.FindKept(asking, req.Group, s.memberIDs()...), ctx.Err()
}

// DeleteKept deletes data that a node has set aside.
func (s *Cluster) DeleteKept(
	ctx context.Context, req *clusterpb.DeleteKeptRequest,
) (*clusterpb.DeleteKeptResponse, error) {
	if node := base.NodeID(req.NodeId); !slices.Contains(s.memberIDs(), node) {
		return nil, &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  node.String() + " is not a member",
			Instead: "list the data with cairn shard kept ls",
		}
	}
	deleted, err := s.node.Parts().Shards.RequestDeletion(ctx, req)
	return &clusterpb.DeleteKeptResponse{Deleted: deleted}, err
}

// memberIDs returns the nodes that have neither left nor been replaced.
func (s *Cluster) memberIDs() (ids []base.NodeID) {
	for _, n := range s.node.Parts().Members.Nodes() {
		if !liveness.IsFinal(n.State) {
			ids = append(ids, base.NodeID(n.NodeId))
		}
	}
	return ids
}
