package shards

import (
	"context"
	"sync"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
)

// changeBlockersOfFollower is ChangeBlockers for a shard that follows a foreign primary. No leader reports on its
// copies, so the leader of the range asks them. A copy has caught up if it is whole, and the primary answers it.
//
// The shard has acknowledged no write, and a primary that runs has all the data of any copy that is removed. Once it
// has stopped, no new copy can be built, and an old one may be alone with its last writes. So no replica changes then.
func (s *Shards) changeBlockersOfFollower(
	ctx context.Context, d *metapb.RangeDescriptor,
) (lagging []base.ReplicaID, wait string) {
	if d.Shard.Paused {
		return nil, desc.ShardPaused
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	caughtUp := make([]bool, len(d.Replicas))
	var calls sync.WaitGroup
	for i, r := range d.Replicas {
		if r.Kind != desc.Witness {
			calls.Go(func() { caughtUp[i] = s.followsRunningPrimary(ctx, d, base.NodeID(r.NodeId)) })
		}
	}
	calls.Wait()
	anyFollows := false
	for i, r := range d.Replicas {
		anyFollows = anyFollows || caughtUp[i]
		if !caughtUp[i] && r.Kind != desc.Witness {
			lagging = append(lagging, base.ReplicaID(r.ReplicaId))
		}
	}
	if !anyFollows {
		return nil, "no complete copy reaches the foreign primary (see cairn shard promote)"
	}
	return lagging, ""
}

// followsRunningPrimary reports whether the copy on a node is whole, and reaches its foreign primary.
func (s *Shards) followsRunningPrimary(ctx context.Context, d *metapb.RangeDescriptor, node base.NodeID) bool {
	req := &nodepb.ReadPositionRequest{RangeId: d.RangeId, Shard: desc.ShardNumber(d)}
	var resp *nodepb.ReadPositionResponse
	var err error
	switch {
	case node == s.host.node:
		resp, err = s.ReadPosition(ctx, req)
	case s.host.store.SupportedBy(node): // a call of a node that is down would delay each step of its replacement
		resp, err = nodepb.NewShardsClient(s.host.router.Conn(node)).ReadPosition(ctx, req)
	}
	return err == nil && resp.GetUpstreamRunning()
}
