package recovery

import (
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// firstInventedID is the lowest ID that a plan invents for a range. A plan cannot allocate IDs, because sys may have no
// quorum. The counter in sys never gets this far, and IDs up to twice as high are still exact as JSON numbers.
const firstInventedID = 1_000_000_000_000

// unknownRanges returns a lost range for each span of a key-value keyspace of which the survivors have neither a
// replica nor an index entry. That happens if the index was lost too, or had not listed a split yet.
//
// Even an outdated replica excludes its span. It has data of that span, and may yet apply the split that creates the
// missing range.
func (p *planner) unknownRanges(known []*candidate) (unknown []*candidate) {
	var covered tiles
	template := &metapb.RangeDescriptor{KeyspaceId: known[0].newest.KeyspaceId}
	for _, c := range known {
		covered.add(c.newest)
		for _, d := range c.held {
			covered.add(d)
		}
		template.Generation = max(template.Generation, c.newest.Generation)
		template.Recovery = max(template.Recovery, c.newest.Recovery)
		template.Conversion = max(template.Conversion, c.newest.Conversion)
	}
	for {
		start, end, ok := covered.firstGap()
		if !ok {
			return unknown
		}
		d := desc.Clone(template)
		d.Start, d.End = start, end
		// Two plans from the same survivors choose the same ID. A later recovery of the span chooses another one.
		hash := xxhash.Sum64String(fmt.Sprintf("%d %d %v %x", d.KeyspaceId, d.Generation, p.lost, start))
		d.RangeId = firstInventedID + hash%firstInventedID
		covered.add(d)
		unknown = append(unknown, &candidate{newest: d})
	}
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
		d.Recovery = recoveries
		if len(p.lost) > 0 { // the first nodes may be survivors, from which the range has moved
			d.Replicas = nil
		}
		missing = append(missing, p.add(d))
	}
	return missing
}
