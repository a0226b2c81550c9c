package leadership

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

// Splits and merges
//
// meta/shards/reshard decides whether a shard ends. This file has what the leaders before and after that cut must
// observe.

// OnStoppedForCut records the end of a Stop step. at is the position at which the copy has stopped, or nil if it could
// not stop. Once the cut may have been proposed, the copy must not lead at this epoch again, even if the proposal has
// failed. The command could still be applied, and would cut off all later writes.
func (c *Copy) OnStoppedForCut(f Facts, at *Position, mayBeProposed bool) {
	if !mayBeProposed && desc.ModeOf(f.Descriptor) != desc.ModeDataless { // an owner's function cannot be resumed
		at = nil
	}
	c.OnYielded(Epoch(f.Descriptor, f.Term), at)
}

// disqualifyUncut treats the copies of a new shard as incomplete if they are below the position at which its log
// starts. A node that has not cut its copy has an empty one, and until the shard is settled, a majority may be like it.
func (c *Copy) disqualifyUncut(d *metapb.RangeDescriptor) {
	if !d.GetShard().GetUnsettled() || d.Shard.AcceptLoss {
		return
	}
	for _, part := range d.Shard.Origin.GetTo() {
		for id, h := range c.answers {
			if part.Id == desc.ShardNumber(d) && h.Position.Compare(PositionOf(part.Position)) < 0 {
				h.Whole = false
				c.answers[id] = h
			}
		}
	}
}
