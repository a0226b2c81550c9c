package shards

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// An outdated copy is deleted only after live nodes have confirmed that they hold all its keys. Any whole copy may
// confirm that. A serving leader is not required, because the leader may be waiting for this node.

// ReadPosition implements nodepb.ShardsServer. An outdated copy gives no answer, so two such copies never count on each
// other.
func (s *Shards) ReadPosition(
	ctx context.Context, req *nodepb.ReadPositionRequest,
) (*nodepb.ReadPositionResponse, error) {
	c := s.findCopy(base.RangeID(req.RangeId))
	if c == nil || c.shard != shard.ID(req.Shard) || c.group == nil || !s.store.Has(c.id) || len(s.overlapping(c)) > 0 {
		return nil, fmt.Errorf("shard %d has no copy on this node", req.Shard)
	}
	all, err := c.group.Storage.Status(ctx, c.shard)
	if err != nil {
		return nil, err
	}
	if len(all) == 0 || all[0].Held.Missing || !all[0].Held.Whole || s.owner(c.shardName) != c {
		return nil, fmt.Errorf("the copy of %s is not whole", c.shardName)
	}
	return &nodepb.ReadPositionResponse{Position: positionOf(all[0].Held.Position).Proto()}, nil
}

// findHolders returns claims.ClaimFacts.Elsewhere for the given shards.
func (s *Shards) findHolders(ctx context.Context, shards []*metapb.RangeDescriptor) map[uint32]leadership.Position {
	var mu sync.Mutex
	found := map[uint32]leadership.Position{}
	var calls errgroup.Group
	calls.SetLimit(concurrentHolders)
	for _, d := range shards {
		calls.Go(func() error {
			if at := s.askHolders(ctx, d); at != nil {
				mu.Lock()
				defer mu.Unlock()
				found[d.Shard.Id] = leadership.PositionOf(at)
			}
			return nil
		})
	}
	_ = calls.Wait() // no call returns an error
	return found
}

// askHolders returns the position of a whole copy on another node, or nil. It asks the shard's latest leader first.
func (s *Shards) askHolders(ctx context.Context, d *metapb.RangeDescriptor) *metapb.ShardPosition {
	req := &nodepb.ReadPositionRequest{RangeId: d.RangeId, Shard: d.Shard.Id}
	nodes := desc.NodesOfKind(d, desc.Copy)
	if i := slices.Index(nodes, d.ShardLeader.GetNodeId()); i > 0 {
		nodes[0], nodes[i] = nodes[i], nodes[0]
	}
	for _, node := range nodes {
		if base.NodeID(node) == s.cfg.Node {
			continue
		}
		call, cancel := context.WithTimeout(ctx, statusTimeout)
		resp, err := nodepb.NewShardsClient(s.router.Conn(base.NodeID(node))).ReadPosition(call, req)
		cancel()
		if err == nil {
			return resp.Position
		}
	}
	return nil
}
