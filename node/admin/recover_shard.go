package admin

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/recovery"
	"github.com/cairndb/cairn/meta/shards/selfelecting"
)

// recoverMembers lets a shard whose database elects its own leaders continue from its best copy. If most members still
// exist, it first gives them the time for an election.
func (s *Cluster) recoverMembers(
	ctx context.Context, req *clusterpb.ChangeShardRequest,
) (*metapb.RangeDescriptor, error) {
	for deadline := time.Now().Add(electionGrace); ; {
		listed, err := s.ListShards(ctx, &clusterpb.ListShardsRequest{Group: req.Group, First: req.Shard, Limit: 1})
		if err != nil {
			return nil, err
		}
		st := listed.Shards[0]
		if st.Descriptor_ == nil {
			return nil, status.Errorf(codes.Unavailable, "no node reports a copy of %s/%d", req.Group, req.Shard)
		}
		mayElect, err := selfelecting.CheckRecovery(st)
		if err != nil {
			return nil, err
		}
		if !mayElect || time.Now().After(deadline) {
			step := recovery.Forecast(st)
			survivor, isEmpty := base.NodeID(step.NodeId), !step.Source.GetCopy().GetWhole()
			return s.node.Parts().Keyspaces.RecoverMembers(ctx, st.Descriptor_, survivor, isEmpty)
		}
		select {
		case <-time.After(electionPoll):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}
