package recovery

import (
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// The span of a partitioned shard never changes, so a recovery cannot shorten it as it shortens other ranges. A shard
// that is known to have split does not continue. Its successors do, and a survivor that has missed the split cuts its
// copy when it starts. An older copy is set aside, and the storage salvages its keys (meta/shards/reshard).

// addSiblings adds the other result of each known split, which the survivors and the index may not have seen.
func (p *planner) addSiblings() {
	for _, id := range slices.Sorted(maps.Keys(p.ranges)) {
		d := p.ranges[id].newest
		origin := d.Shard.GetOrigin()
		for _, part := range origin.GetTo() {
			sibling := d
			if c := p.ranges[part.RangeId]; c != nil {
				sibling = c.newest
				if sibling.Generation >= origin.Generation {
					continue
				}
			}
			sibling = desc.Clone(sibling)
			sibling.RangeId, sibling.Start, sibling.End = part.RangeId, part.Start, part.End
			sibling.Generation, sibling.Recovery = origin.Generation, d.Recovery
			sibling.Shard.Id, sibling.Shard.Origin, sibling.Shard.EpochFloor = part.Id, origin, d.Shard.EpochFloor
			p.add(sibling)
		}
	}
}

// liveShards returns the ranges of a partitioned group without the shards that have ended.
//
// A merge is abandoned if its result has no quorum, and only its sources have survived. Their copies then hold all the
// data that is left, and no survivor has replaced them.
func (p *planner) liveShards(ranges []*candidate) []*candidate {
	var known []*metapb.RangeDescriptor
	for _, c := range ranges {
		from := c.newest.Shard.Origin.GetFrom()
		if len(from) != 2 || c.latest == nil || desc.HasQuorum(c.newest, p.surveyed) {
			continue
		}
		hasOtherShard := func(s survivor) bool {
			return s.replica.Descriptor_.Generation >= c.newest.Shard.Origin.Generation
		}
		right, recoveries := p.ranges[from[1].RangeId], c.newest.Recovery
		if right != nil && right.latest != nil && c.latest.Descriptor_.Shard.Id == from[0].Id &&
			!slices.ContainsFunc(c.copies, hasOtherShard) {
			c.newest, right.newest = desc.Clone(c.latest.Descriptor_), desc.Clone(right.newest)
			c.newest.Recovery, right.newest.Recovery = recoveries, recoveries // their epochs must exceed the result's
		}
	}
	for _, c := range ranges {
		known = append(known, c.newest)
	}
	var live []*candidate
	for _, d := range desc.LiveShards(known) {
		live = append(live, p.ranges[d.RangeId])
	}
	return live
}

// canProvide reports whether a copy of the shard held is a copy of d, or becomes one by a split.
func canProvide(held, d *metapb.RangeDescriptor) bool {
	from := d.Shard.GetOrigin().GetFrom()
	return held.Shard.GetId() == d.Shard.GetId() || len(from) == 1 && from[0].Id == held.Shard.GetId()
}

// ancestor is the copy of a shard that has ended, on a surviving node. The node's storage can salvage the keys of a
// later shard from it.
type ancestor struct {
	*metapb.ShardCopy
	node base.NodeID
}

// bestAncestor returns the newest copy of an earlier shard that has keys of d, or nil. It looks only at the given node,
// unless that is 0.
func (p *planner) bestAncestor(d *metapb.RangeDescriptor, node base.NodeID) (best *ancestor) {
	for _, s := range p.surveys {
		for _, c := range s.Copies {
			span := &metapb.RangeDescriptor{KeyspaceId: c.KeyspaceId, Start: c.Start, End: c.End}
			isEarlier := c.Shard != d.Shard.Id && c.Generation <= d.Generation
			hasKeys := isEarlier && c.ReplicaId != 0 && desc.Overlap(span, d)
			isAllowed := node == 0 || node == base.NodeID(s.NodeId)
			if hasKeys && isAllowed && (best == nil || c.Generation > best.Generation) {
				best = &ancestor{c, base.NodeID(s.NodeId)}
			}
		}
	}
	return best
}

// preferAncestor continues a shard on the node with the best ancestor, if no surviving copy is whole. If that node has
// no suitable replica, the shard counts as lost.
func (p *planner) preferAncestor(c *candidate) {
	if !desc.Partitioned(c.newest) || c.best.GetCopy() == nil || c.best.Copy.Whole {
		return
	}
	a := p.bestAncestor(c.newest, 0 /* any node */)
	if a == nil {
		return
	}
	c.best = nil
	for _, s := range c.copies {
		if base.NodeID(s.NodeId) == a.node && canProvide(s.replica.Descriptor_, c.newest) {
			c.best, c.node = s.replica, a.node
		}
	}
}

// shardOf returns the value of Step.Ancestor, which is nil without an ancestor.
func shardOf(a *ancestor) *uint32 {
	if a == nil {
		return nil
	}
	return &a.Shard
}
