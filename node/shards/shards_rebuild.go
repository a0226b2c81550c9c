package shards

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// OrderRebuild makes a node set its copy of a shard aside for a scheduler, under the same conditions as for an
// operator. It checks them against the present status of the copies, because the scheduler's reports may be outdated.
// If done is false and there is no error, the caller repeats the call with the same id.
func (s *Shards) OrderRebuild(
	ctx context.Context, d *metapb.RangeDescriptor, node base.NodeID, id uint64, reason string,
) (done bool, _ error) {
	st := s.collectStatus(ctx, d)
	var refused *base.Refused
	if err := leadership.CheckRebuild(st, node); errors.As(err, &refused) {
		return false, errors.New(refused.Reason)
	}
	resp, err := nodepb.NewShardsClient(s.host.router.Conn(node)).Rebuild(ctx, &nodepb.RebuildRequest{
		Id:      id,
		RangeId: d.RangeId,
		Shard:   st.Shard,
		Epoch:   st.Descriptor_.ShardLeader.GetEpoch(),
		Reason:  reason,
	})
	if err != nil && ctx.Err() == nil {
		return false, fmt.Errorf("%s: %s", node, reasonOf(err))
	}
	return resp.GetDone(), nil
}

// collectStatus asks the nodes of a shard for the status of their copies. It omits those that do not answer in time.
func (s *Shards) collectStatus(ctx context.Context, d *metapb.RangeDescriptor) *clusterpb.ShardStatus {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	st := &clusterpb.ShardStatus{Shard: desc.ShardNumber(d), Descriptor_: d}
	req := &clusterpb.NodeStatusRequest{
		Shards: &clusterpb.ListShardsRequest{Group: d.Shard.GetGroup(), First: st.Shard, Limit: 1},
	}
	answers := make([]*clusterpb.NodeStatusResponse, len(d.Replicas))
	var wg sync.WaitGroup
	for i, r := range d.Replicas {
		wg.Go(func() {
			if base.NodeID(r.NodeId) == s.host.node { // the router's connection to this node lacks the Cluster service
				_, own := s.Inspect(ctx, req.Shards)
				answers[i] = &clusterpb.NodeStatusResponse{Shards: own}
				return
			}
			answers[i], _ = clusterpb.NewClusterClient(s.host.router.Conn(base.NodeID(r.NodeId))).NodeStatus(ctx, req)
		})
	}
	wg.Wait()
	for _, answer := range answers {
		for _, reported := range answer.GetShards() {
			if reported.Descriptor_.GetRangeId() != d.RangeId {
				continue
			}
			st.Copies = append(st.Copies, reported.Copies...)
			if reported.Descriptor_.Generation > st.Descriptor_.Generation {
				st.Descriptor_ = reported.Descriptor_
			}
		}
	}
	return st
}
