package ranges

import (
	"context"
	"fmt"
	"math"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/policy"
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
		return 0, refuse("%s is being created or dropped", rec.Name)
	}
	counter := sysrecords.ShardCounterKey(base.KeyspaceID(d.KeyspaceId))
	id, err := sysrecords.AllocateIDs(ctx, c.router, counter, uint64(rec.ShardGroup.Shards), uint64(n))
	if err == nil && id+uint64(n) > math.MaxUint32 {
		return 0, refuse("%s has used all shard ids", rec.Name)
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
// both shards, and expires after alignTime unless it is repeated. After a *base.Refused, the merge must be cancelled.
func (c *Controller) Gather(ctx context.Context, stay, move *metapb.RangeDescriptor) error {
	if err := c.CheckPlacement(ctx, stay, move); err != nil {
		return err
	}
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
	return c.keyspaces.drive(ctx, change.BeginShardMerge(left, right, leftStop, rightStop))
}

// CheckPlacement returns a *base.Refused if a split or merge would work against the placement of the shards. For a
// split, stay and move are the same. A merge bypasses the scheduler, so it must not delay a repair or a drain, or move
// data where an operator does not want it.
func (c *Controller) CheckPlacement(ctx context.Context, stay, move *metapb.RangeDescriptor) error {
	if err := c.checkNotRelocating(ctx, stay, move); err != nil || stay.RangeId == move.RangeId {
		return err
	}
	for _, n := range c.nodeRecords(ctx) {
		switch id := base.NodeID(n.NodeId); {
		case desc.ReplicaOn(stay, id) == nil:
		case n.State != metapb.NodeState_NODE_STATE_ACTIVE:
			return refuse("%s has a replica on %s, which is not active", desc.ShardName(stay), id)
		case n.Draining || n.Cordoned && desc.ReplicaOn(move, id) == nil:
			return refuse("%s has a replica on %s, which is drained or cordoned", desc.ShardName(stay), id)
		}
	}
	all, err := sysrecords.Policies(ctx, c.router)
	if err != nil {
		return err
	}
	group := policy.Of(all, base.KeyspaceID(stay.KeyspaceId))
	if !proto.Equal(desc.OwnPlacement(group, stay), desc.OwnPlacement(group, move)) {
		return refuse("%s and %s have different policies (see cairn policy show --shard)",
			desc.ShardName(stay), desc.ShardName(move))
	}
	return nil
}

// checkNotRelocating returns an error while an operator moves one of the shards. Between two steps of such a move, the
// descriptor shows no sign of it, and the operation would then move only a part of the keys.
func (c *Controller) checkNotRelocating(ctx context.Context, shards ...*metapb.RangeDescriptor) error {
	ops, err := sysrecords.Operations(ctx, c.router)
	for _, op := range ops {
		for _, d := range shards {
			if op.RangeId == d.RangeId && operation.Active(op) {
				return refuse("operation %d is moving %s", op.OpId, desc.ShardName(d))
			}
		}
	}
	return err
}

func refuse(format string, args ...any) error {
	return &base.Refused{For: base.RefusedState, Reason: fmt.Sprintf(format, args...)}
}
