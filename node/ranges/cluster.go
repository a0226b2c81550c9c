package ranges

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/router"
)

// cluster implements Cluster.
type cluster struct{ *router.Router }

var _ Cluster = cluster{}

// CreateReplicas implements Cluster.
func (c cluster) CreateReplicas(ctx context.Context, node base.NodeID, req *nodepb.CreateReplicasRequest) error {
	_, err := nodepb.NewRangesClient(c.Conn(node)).CreateReplicas(ctx, req)
	return err
}

// listUnclaimed is KeyspacesConfig.ListUnclaimed.
func (c cluster) listUnclaimed(ctx context.Context, node base.NodeID, group string) ([]*clusterpb.FoundCopy, error) {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	resp, err := nodepb.NewShardsClient(c.Conn(node)).ListUnclaimed(ctx, &nodepb.ListUnclaimedRequest{Group: group})
	return resp.GetCopies(), err
}

// RemoveReplica implements Cluster.
func (c cluster) RemoveReplica(ctx context.Context, node base.NodeID, d *metapb.RangeDescriptor) error {
	_, err := nodepb.NewRangesClient(c.Conn(node)).RemoveReplica(ctx, &nodepb.RemoveReplicaRequest{Descriptor_: d})
	return err
}

// AwaitGeneration implements Cluster. It asks again while the node does not answer.
func (c cluster) AwaitGeneration(
	ctx context.Context, node base.NodeID, id base.RangeID, generation base.Generation,
) error {
	for pause := base.RetryMin; ; pause = base.RetryBackoff.Next(pause) {
		_, err := nodepb.NewRangesClient(c.Conn(node)).AwaitGeneration(ctx, &nodepb.AwaitGenerationRequest{
			RangeId:    uint64(id),
			Generation: uint64(generation),
		})
		var notLeader *base.NotLeader
		var moved *base.RangeMoved
		var throttled *base.Throttled
		if err == nil || !errors.As(err, &notLeader) && !errors.As(err, &moved) && !errors.As(err, &throttled) {
			return err
		}
		timer := time.NewTimer(pause)
		select {
		case <-timer.C:
		case <-ctx.Done():
			timer.Stop()
			return err
		}
	}
}

// Align implements Cluster. The range's leader moves the replicas.
func (c cluster) Align(ctx context.Context, d, neighbor *metapb.RangeDescriptor) error {
	ks := base.KeyspaceID(d.KeyspaceId)
	tick := time.NewTicker(alignPoll)
	defer tick.Stop()
	for {
		if current, err := c.Descriptor(ctx, ks, d.Start); err != nil || desc.SameNodes(current, neighbor) {
			return err
		}
		// Stop if the neighbor has moved. It may have left a node that is gone, and a new replica of d on that node
		// would never catch up.
		if current, err := c.Descriptor(ctx, ks, neighbor.Start); err != nil || !desc.SameNodes(current, neighbor) {
			return err
		}
		err := c.OnLeader(ctx, ks, d.Start, func(ctx context.Context, l router.Leader) error {
			_, err := nodepb.NewRangesClient(l.Conn).Align(ctx, &nodepb.AlignRequest{
				RangeId: l.Range.RangeId,
				With:    neighbor,
			})
			return err
		})
		if err != nil {
			return err
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
}
