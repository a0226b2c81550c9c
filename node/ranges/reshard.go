package ranges

import (
	"context"
	"fmt"
	"math"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/api/nodepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/merge"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/sysrecords"
)

// This file changes the ranges of shards that split or merge. node/shards stops their leaders, and calls these methods.

// AllocateShards allocates n consecutive ids in the group of a shard, and returns the first. No id is returned twice.
func (c *Controller) AllocateShards(ctx context.Context, d *metapb.RangeDescriptor, n int) (first uint32, err error) {
	rec, err := sysrecords.ShardGroup(ctx, c.router, d.Shard.GetGroup())
	if err != nil {
		return 0, err
	}
	if rec.KeyspaceId != d.KeyspaceId || rec.State != metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
		return 0, &base.Refused{For: base.RefusedState, Reason: rec.Name + " is being created or dropped"}
	}
	counter := sysrecords.ShardCounterKey(base.KeyspaceID(d.KeyspaceId))
	id, err := sysrecords.AllocateIDs(ctx, c.router, counter, uint64(rec.ShardGroup.Shards), uint64(n))
	if err == nil && id+uint64(n) > math.MaxUint32 {
		return 0, &base.Refused{For: base.RefusedState, Reason: rec.Name + " has used all shard ids"}
	}
	return uint32(id), err
}

// AllocateRange allocates the id of the right-hand range of a split.
func (c *Controller) AllocateRange(ctx context.Context) (base.RangeID, error) {
	id, err := c.keyspaces.allocateIDs(ctx, sysrecords.RangeCounterKey(), 1)
	return base.RangeID(id), err
}

// Gather prepares a merge of two shards. It asks the leader of move to bring its replicas to the nodes of stay, and its
// leadership to this node, which leads stay. It does not wait for the result. The request keeps the scheduler away from
// both shards, and expires after alignTime unless it is repeated.
func (c *Controller) Gather(ctx context.Context, stay, move *metapb.RangeDescriptor) error {
	c.align(stay, change.GoalOf(stay))
	ks := base.KeyspaceID(move.KeyspaceId)
	return c.router.OnLeader(ctx, ks, move.Start, func(ctx context.Context, l router.Leader) error {
		_, err := nodepb.NewRangesClient(l.Conn).Align(ctx, &nodepb.AlignRequest{
			RangeId: l.Range.RangeId,
			With:    stay,
			Leader:  uint64(c.cfg.Node),
			Shard:   desc.ShardNumber(move),
		})
		return err
	})
}

// MergeShards merges two shards whose leaders have stopped on this node. After an error the merge may still take
// effect, so neither epoch may continue. If the right shard is left frozen, its leader resolves the merge at once.
func (c *Controller) MergeShards(
	ctx context.Context, left, right *metapb.RangeDescriptor, leftStop, rightStop *kvpb.ShardStop,
) (*metapb.RangeDescriptor, error) {
	id := base.RangeID(right.RangeId)
	if _, running := c.merging.LoadOrStore(id, true); running {
		return nil, fmt.Errorf("%s is already being merged", desc.ShardName(right))
	}
	defer c.enqueue(id)
	defer c.merging.Delete(id)
	c.router.Learn(left)
	c.router.Learn(right)
	return c.keyspaces.drive(ctx, merge.BeginShards(left, right, leftStop, rightStop))
}
