package recovery

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// The span of a partitioned shard never changes, so a recovery cannot shorten it as it shortens other ranges. A shard
// that is known to have split does not continue. Its successors do, and a survivor that has missed the split cuts its
// copy when it starts (meta/shards/reshard).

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
		hasOtherShard := func(s survivor) bool { return s.replica.Descriptor_.Shard.Id > from[0].Id }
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

// sourceHost returns the node that can cut a copy of a shard without a surviving replica from an earlier shard, or 0 if
// no survivor has data of its span. It fails if such data exists but cannot be used, because that data would be
// deleted in favor of an empty shard.
func (p *planner) sourceHost(d *metapb.RangeDescriptor) (node base.NodeID, err error) {
	for _, s := range p.surveys {
		i := slices.IndexFunc(s.Replicas, func(r *clusterpb.Replica) bool {
			own := desc.Replica(r.Descriptor_, base.ReplicaID(r.ReplicaId))
			return desc.Overlap(r.Descriptor_, d) && own.GetKind() != desc.Witness
		})
		if i < 0 {
			continue
		}
		held := s.Replicas[i].Descriptor_
		if canProvide(held, d) && p.planned[replicaKey{s.NodeId, held.RangeId}] != nil {
			return base.NodeID(s.NodeId), nil
		}
		err = fmt.Errorf("no copy of %s has survived, and %s has its keys only in %s, which has ended: "+
			"save that copy with the tools of your database, stop the node, and add it to --lost",
			desc.ShardName(d), base.NodeID(s.NodeId), desc.ShardName(held))
	}
	return 0, err
}
