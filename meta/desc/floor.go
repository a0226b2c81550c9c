package desc

import (
	"cmp"

	"github.com/cairndb/cairn/api/metapb"
)

// The floor of an asynchronous shard is a position that a copy must have reached in order to lead. The leader raises
// it (meta/shards/leadership/floor.go). It outlives epochs, and ends with a recovery, a replacement of the data, a
// split, a merge, or the election of a leader below it.

// IsBelowFloor reports whether the shard has a floor that is above a position.
func IsBelowFloor(d *metapb.RangeDescriptor, p *metapb.ShardPosition) bool {
	return comparePositions(p, d.GetShard().GetFloor().GetPosition()) < 0
}

// RaiseFloor returns the descriptor with a floor at p. It returns d itself if the shard is not asynchronous, or if its
// floor is at least that high already.
func RaiseFloor(d *metapb.RangeDescriptor, p *metapb.ShardPosition, reachedUnixMicros int64) *metapb.RangeDescriptor {
	if ModeOf(d) != ModeAsync || comparePositions(p, d.Shard.Floor.GetPosition()) <= 0 {
		return d
	}
	next := successor(d)
	next.Shard.Floor = &metapb.ShardFloor{
		Position:          p,
		ReachedUnixMicros: reachedUnixMicros,
		FirstGeneration:   GenerationIgnoringFloor(d),
		LastGeneration:    next.Generation,
	}
	return next
}

// GenerationIgnoringFloor returns the generation of the latest change that did not merely raise the floor. A new floor
// must not interrupt work that depends on the members, because it comes just when a copy has to be replaced.
func GenerationIgnoringFloor(d *metapb.RangeDescriptor) uint64 {
	if floor := d.GetShard().GetFloor(); floor != nil && floor.LastGeneration == d.Generation {
		return floor.FirstGeneration
	}
	return d.GetGeneration()
}

func comparePositions(p, q *metapb.ShardPosition) int {
	return cmp.Or(cmp.Compare(p.GetEpoch(), q.GetEpoch()), cmp.Compare(p.GetOffset(), q.GetOffset()))
}
