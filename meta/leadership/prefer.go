package leadership

import (
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// delayMargin is the difference below which two copies count as equally quick to lead. Preferring another copy costs
// a transfer and a second round of fencing, and the estimates are rough.
const delayMargin = 250 * time.Millisecond

// prefer returns the replica that can serve first among those that may lead. most is the result of choose.
//
// It repeats the choice as if the slower copies were not complete, so their positions still count, and the result is
// as safe as that of choose. Replicas with the same answers agree on it, and do not pass the leadership back and forth.
func (c *Copy) prefer(f Facts, most base.ReplicaID) base.ReplicaID {
	if most == 0 || !f.WeighsDelays || pinned(f.Descriptor) != 0 {
		return most
	}
	var delays []time.Duration
	for id, h := range c.held {
		if c.counts(f, id) && h.Whole {
			delays = append(delays, h.LeadDelay)
		}
	}
	slices.Sort(delays)
	for _, delay := range delays {
		quick := Copy{held: maps.Clone(c.held)}
		for id, h := range c.held {
			h.Whole = h.Whole && h.LeadDelay-delay <= delayMargin
			quick.held[id] = h
		}
		best, _ := quick.choose(f)
		if best != 0 && (majorityHasAllWrites(f.Descriptor) || c.held[best].Position == c.held[most].Position) {
			return best
		}
	}
	return most
}

// majorityHasAllWrites reports whether each majority of the copies is known to include every acknowledged write.
// Otherwise a copy that holds more may save writes, which is worth any delay.
func majorityHasAllWrites(d *metapb.RangeDescriptor) bool {
	recovered := d.GetShardLeader().GetEpoch()>>termBits < d.GetRecovery()
	return !recovered && !d.GetShard().GetAcceptLoss() && d.GetShard().GetAcks() != metapb.ShardAcks_SHARD_ACKS_ASYNC
}

// ChoiceIsSlow reports whether the answers so far select a copy that needs long to lead. A further answer may show
// that a quicker copy is safe too.
func (c *Copy) ChoiceIsSlow(f Facts) bool {
	most, _ := c.choose(f)
	return f.WeighsDelays && most != 0 && c.held[c.prefer(f, most)].LeadDelay > delayMargin
}
