package recovery

import (
	"cmp"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// A plan cannot allocate IDs, because sys may have no quorum. It invents IDs between these numbers and their doubles,
// which the counters in sys never reach. Those of ranges are still exact as JSON numbers, and those of shards fit into
// a signed integer of 32 bits.
const (
	firstInventedRange = 1_000_000_000_000
	firstInventedShard = desc.FirstInventedShard
)

// inventedTemplate returns what all ranges have in common that a plan invents for a keyspace. It returns nil if a gap
// between the known ranges does not mean that a range was lost.
func (p *planner) inventedTemplate(known []*candidate) *metapb.RangeDescriptor {
	first := known[0].newest
	ks := first.KeyspaceId
	isBeingCreated := p.hasState(ks, metapb.KeyspaceState_KEYSPACE_STATE_CREATING) &&
		!p.hasState(ks, metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE)
	if len(p.lost) == 0 || first.Shard != nil && (!desc.Partitioned(first) || isBeingCreated) {
		return nil
	}
	template := &metapb.RangeDescriptor{KeyspaceId: ks}
	newest := first
	for _, c := range known {
		order := cmp.Compare(c.newest.Generation, newest.Generation)
		if cmp.Or(order, cmp.Compare(c.newest.RangeId, newest.RangeId)) > 0 {
			newest = c.newest
		}
		template.Recovery = max(template.Recovery, c.newest.Recovery)
		template.Conversion = max(template.Conversion, c.newest.Conversion)
	}
	template.Generation = newest.Generation
	if s := newest.Shard; s != nil {
		template.Shard = &metapb.ShardSettings{
			Group:       s.Group,
			GroupId:     s.GroupId,
			Partition:   s.Partition,
			Acks:        s.Acks,
			Election:    s.Election,
			Dataless:    s.Dataless,
			GroupShards: s.GroupShards,
			EpochBase:   s.EpochBase,
		}
	}
	return template
}

// invent returns a lost range for a span of which the survivors have neither a current replica nor an index entry.
// That happens if the index was lost too, or had not listed a split yet.
//
// Two plans from the same survivors choose the same IDs. A later recovery of the span chooses others.
func (p *planner) invent(template *metapb.RangeDescriptor, start, end []byte) *metapb.RangeDescriptor {
	d := desc.Clone(template)
	d.Start, d.End = start, end
	hash := xxhash.Sum64String(fmt.Sprintf("%d %d %v %x", d.KeyspaceId, d.Generation, p.lost, start))
	d.RangeId = firstInventedRange + hash%firstInventedRange
	if d.Shard != nil {
		d.Shard.Id = uint32(firstInventedShard + hash%firstInventedShard)
	}
	return d
}

// missingInitialRanges returns the ranges with which a keyspace was created, as far as the survivors have neither a
// replica nor an index entry of them. If ranges can split and merge, it returns them only if nothing else is known of
// the keyspace.
func (p *planner) missingInitialRanges(rec *metapb.KeyspaceRecord, known []*candidate) (missing []*candidate) {
	g := rec.ShardGroup
	if len(known) > 0 && (g == nil || desc.PartitionedGroup(g)) {
		return nil
	}
	var recoveries uint64 // the missing shards may have had as many as the others, and their epochs must not decrease
	for _, c := range known {
		recoveries = max(recoveries, c.newest.Recovery)
	}
	for i := range max(1, int(g.GetShards())) {
		if p.ranges[rec.First.RangeId+uint64(i)] != nil {
			continue
		}
		d := desc.Clone(rec.First)
		if g != nil {
			d = reshard.InitialShard(rec, i)
		}
		d.Recovery = max(d.Recovery, recoveries)
		if len(p.lost) > 0 { // the first nodes may be survivors, from which the range has moved
			d.Replicas = nil
		}
		missing = append(missing, p.add(d))
	}
	return missing
}
