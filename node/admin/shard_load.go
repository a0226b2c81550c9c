package admin

import (
	"context"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// maxLoadBands limits a response of ListShardLoad to about 2 MB. Each node gets an equal share of the bands.
const maxLoadBands = 1024

// ListShardLoad collects the load that the nodes have recorded for a group. It needs no quorum.
func (s *Cluster) ListShardLoad(
	ctx context.Context, req *clusterpb.ListShardLoadRequest,
) (*clusterpb.ListShardLoadResponse, error) {
	rec, err := s.shardGroup(ctx, req.Group)
	if err != nil {
		return nil, err
	}
	if !desc.PartitionedGroup(rec.ShardGroup) {
		return nil, &base.Refused{
			For:     base.RefusedState,
			Reason:  "the shards of " + req.Group + " have no spans, so their past load is not recorded",
			Instead: "see their present load with cairn shard ls " + req.Group,
		}
	}
	share := max(1, maxLoadBands/max(1, len(s.node.Parts().Members.Nodes())))
	query := &clusterpb.LoadQuery{KeyspaceId: rec.KeyspaceId, Seconds: req.Seconds, Limit: uint32(share)}
	resp := &clusterpb.ListShardLoadResponse{
		UnixMicros: s.node.UnixMicros(),
		StepMillis: uint32(reshard.HeatStep.Milliseconds()),
	}
	for _, a := range s.node.Parts().Inspector.AskAll(ctx, &clusterpb.NodeStatusRequest{Load: query}) {
		if a.Err != nil && !liveness.IsFinal(a.Record.State) {
			resp.Unreachable = append(resp.Unreachable, a.Record.NodeId)
		}
		resp.Bands = append(resp.Bands, a.Status.GetLoad()...)
	}
	return resp, ctx.Err()
}
