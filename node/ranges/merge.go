package ranges

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
)

// finishMerge ends an interrupted merge, if the range is part of one: it abandons an undecided merge, and finishes an
// applied one. It returns true if the range is not part of a merge. Merges normally freeze a range for a few round
// trips only, so finishMerge leaves a frozen range alone for MergeFreezeTimeout.
func (c *Controller) finishMerge(ctx context.Context, s *state, d *metapb.RangeDescriptor) (noMerge bool) {
	id := base.RangeID(d.RangeId)
	end := c.keyspaces.ResolveMerge
	switch _, mergingHere := c.merging.Load(id); {
	case d.Absorbing != 0 && d.Shard.GetUnsettled() && d.ShardLeader.GetClosed():
		return false // clients wait for the first epoch, and a new generation could make its proposal fail
	case !desc.IsFrozen(d):
		s.frozen = frozenSince{}
		if d.Absorbing == 0 {
			return true
		}
		end = c.keyspaces.FinishMerge
	case d.Shard != nil && !mergingHere: // only the node that leads a shard merges it, so no merge is running
	case s.frozen.generation != d.Generation:
		s.frozen = frozenSince{d.Generation, time.Now()}
		return false
	case time.Since(s.frozen.firstSeen) < MergeFreezeTimeout:
		return false
	}
	_, err := end(ctx, d)
	if desc.IsFrozen(d) {
		c.cfg.Logger.Info("ended an interrupted merge", "range", id, "outcome", err)
	} else if err != nil && c.ctx.Err() == nil {
		c.cfg.Logger.Debug("merge not finished yet", "range", id, "error", err)
	}
	return false
}

// frozenSince records when this leader first saw its range frozen, and at which generation.
type frozenSince struct {
	generation uint64
	firstSeen  time.Time
}

// unpublishMerged deletes the index entries of ranges that were merged into d. The caller must have published d first.
func (c *Controller) unpublishMerged(ctx context.Context, index base.KeyspaceID, d *metapb.RangeDescriptor) error {
	start, _ := route.IndexSpan(base.KeyspaceID(d.KeyspaceId), d.Start)
	resp, err := c.router.Range(ctx, index, &pb.RangeRequest{Key: start, RangeEnd: route.DescriptorKey(d)})
	if err != nil {
		return err
	}
	for _, kv := range resp.Kvs {
		_, err := c.router.Write(ctx, index, kv.Key, &kvpb.Command{Body: &kvpb.Command_UnpublishDescriptor{
			UnpublishDescriptor: &kvpb.UnpublishDescriptor{Key: kv.Key, Generation: d.Generation},
		}})
		if err != nil {
			return err
		}
	}
	return nil
}

// align moves the replicas of a range that this node leads to the nodes of another range. The request expires after
// alignTime; another call extends it.
func (c *Controller) align(d *metapb.RangeDescriptor, goal change.Goal) {
	id := base.RangeID(d.RangeId)
	c.mu.Lock()
	c.alignments[id] = alignment{goal, d.Shard.GetId(), c.store.Now().Add(alignTime)}
	c.mu.Unlock()
	c.enqueue(id)
}

// alignment is a temporary goal for the voters of a range.
type alignment struct {
	goal  change.Goal
	shard uint32 // the goal ends with this shard
	until base.Instant
}

// merge merges a range led by this node with a neighbor, if both are small and idle. The merged range is then checked
// for a further merge.
func (c *Controller) merge(ctx context.Context, id base.RangeID) {
	view := c.store.View(id)
	if view == nil || !desc.CanSplit(view.Descriptor) {
		return
	}
	own := view.Descriptor
	left, right := c.neighbors(ctx, own)
	switch {
	case c.mayMerge(ctx, own, right):
		left = own
	case c.mayMerge(ctx, left, own):
		right = own
	default:
		return
	}
	assert.Debug(desc.Adjacent(left, right) && !right.Sticky,
		"an automatic merge joins ranges that are not neighbors, or that an operator has split")
	whole, err := c.keyspaces.MergeNow(ctx, left, right)
	if err != nil {
		c.cfg.Logger.Info("cannot merge small ranges; trying again",
			"left", desc.Format(left), "right", desc.Format(right), "error", err)
		c.retryMerge(id)
		return
	}
	c.cfg.Logger.Info("ranges merged",
		"reason", "size", "left", left.RangeId, "right", right.RangeId, "merged", desc.Format(whole))
	c.addWork(base.RangeID(whole.RangeId), func(w *work) { w.tryMerge = true })
}

// retryMerge looks for a merge of the range again, when it has been quiet for long enough.
func (c *Controller) retryMerge(id base.RangeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.quietTicks[id] = 0
}

// neighbors returns the adjacent ranges that have a replica on this node. It looks them up in the index, which is
// faster than searching ten thousand local ranges. If the index is outdated, the range is checked again later.
func (c *Controller) neighbors(ctx context.Context, d *metapb.RangeDescriptor) (left, right *metapb.RangeDescriptor) {
	ks := base.KeyspaceID(d.KeyspaceId)
	if len(d.Start) > 0 {
		key := route.IndexKey(ks, d.Start) // the index key of the range that ends at d.Start
		left = c.findNeighbor(ctx, d, &pb.RangeRequest{Key: key}, func(n *metapb.RangeDescriptor) bool {
			return desc.Adjacent(n, d)
		})
	}
	if len(d.End) > 0 {
		start, end := route.IndexSpan(ks, d.End)
		right = c.findNeighbor(ctx, d, &pb.RangeRequest{Key: start, RangeEnd: end, Limit: 1},
			func(n *metapb.RangeDescriptor) bool { return desc.Adjacent(d, n) })
	}
	return left, right
}

// findNeighbor reads an index entry, and returns the local descriptor of the range in it if isNeighbor accepts that
// range. It returns nil if the neighbor has no replica on this node or is unknown. In the latter case it schedules
// another attempt to merge d.
func (c *Controller) findNeighbor(
	ctx context.Context,
	d *metapb.RangeDescriptor,
	entry *pb.RangeRequest,
	isNeighbor func(*metapb.RangeDescriptor) bool,
) *metapb.RangeDescriptor {
	index, ok := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId))
	if !ok {
		return nil
	}
	entry.Serializable = true
	resp, err := c.router.Range(ctx, index, entry)
	if err == nil && len(resp.Kvs) == 1 {
		indexed, err := desc.Decode(resp.Kvs[0].Value)
		switch {
		case err != nil:
		case !isNeighbor(indexed): // the index does not show a recent split or merge yet
		case desc.ReplicaOn(indexed, c.cfg.Node) == nil:
			return nil
		default:
			if v := c.store.View(base.RangeID(indexed.RangeId)); v != nil && isNeighbor(v.Descriptor) {
				return v.Descriptor
			}
		}
	}
	c.retryMerge(base.RangeID(d.RangeId))
	return nil
}

// mayMerge reports whether two neighbors may be merged automatically. It excludes ranges that an operator split, and
// those with recent writes or many reads.
func (c *Controller) mayMerge(ctx context.Context, left, right *metapb.RangeDescriptor) bool {
	if left == nil || right == nil || right.Sticky || desc.Mergeable(left, right) != nil {
		return false
	}
	for _, n := range c.unreachable() {
		if desc.ReplicaOn(right, n).GetKind() == desc.Observer {
			return false // every replica must confirm the freeze, so the attempt would only block writes
		}
	}
	for _, d := range []*metapb.RangeDescriptor{left, right} {
		id := base.RangeID(d.RangeId)
		c.mu.Lock()
		_, busy := c.quietTicks[id]
		c.mu.Unlock()
		if busy || c.store.Rate(id) >= mergeMaxRate {
			return false
		}
	}
	whole := proto.CloneOf(left)
	whole.End = right.End
	small, err := c.store.SizeBelow(ctx, whole, c.splitLimits(whole).Bytes/mergeFraction)
	if err != nil && c.ctx.Err() == nil {
		c.cfg.Logger.Error("cannot read the size of a range", "range", left.RangeId, "error", err)
	}
	return small && err == nil
}
