package leadership

import (
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// delayMargin is the difference below which two copies count as equally quick to lead. Preferring another copy costs
// a transfer and a second round of fencing, and the estimates are rough.
const delayMargin = 250 * time.Millisecond

// prefer returns the best of the replicas that may lead a shard without an in-sync set. mostAdvanced is the result of
// choose. Like preferQuickest, it repeats choose as if some copies were incomplete.
func (c *Copy) prefer(f Facts, mostAdvanced base.ReplicaID) base.ReplicaID {
	if mostAdvanced == 0 || pinnedLeader(f.Descriptor) != 0 {
		return mostAdvanced
	}
	allowed := Copy{answers: maps.Clone(c.answers)}
	for id, h := range c.answers {
		h.Whole = h.Whole && !f.banned(id)
		allowed.answers[id] = h
	}
	if best, _ := allowed.choose(f); c.losesNothing(f, best, mostAdvanced) {
		return allowed.preferQuickest(f, best)
	}
	return c.preferQuickest(f, mostAdvanced)
}

// preferQuickest returns the replica that can serve soonest among those that may lead. mostAdvanced is the result of
// choose.
//
// preferQuickest repeats choose as if the slower copies were incomplete. They cannot be chosen then, but their
// positions still count, so the result is equally safe. Replicas that have the same answers reach the same result, and
// so do not pass the leadership back and forth.
func (c *Copy) preferQuickest(f Facts, mostAdvanced base.ReplicaID) base.ReplicaID {
	var delays []time.Duration
	for id, h := range c.answers {
		if c.voterHasAnswered(f, id) && h.Whole {
			delays = append(delays, h.LeadDelay)
		}
	}
	slices.Sort(delays)
	for _, delay := range delays {
		quick := Copy{answers: maps.Clone(c.answers)}
		for id, h := range c.answers {
			h.Whole = h.Whole && h.LeadDelay-delay <= delayMargin
			quick.answers[id] = h
		}
		if best, _ := quick.choose(f); c.losesNothing(f, best, mostAdvanced) {
			return best
		}
	}
	return mostAdvanced
}

// losesNothing reports whether best, which choose has returned for fewer complete copies, may replace mostAdvanced.
func (c *Copy) losesNothing(f Facts, best, mostAdvanced base.ReplicaID) bool {
	return best != 0 &&
		(majorityHasAllWrites(f.Descriptor) || c.answers[best].Position == c.answers[mostAdvanced].Position)
}

// majorityHasAllWrites reports whether each majority of the copies is known to include every acknowledged write.
// If not, choosing any copy but the most advanced one may lose writes, which is worse than any delay.
func majorityHasAllWrites(d *metapb.RangeDescriptor) bool {
	recovered := d.GetShardLeader().GetEpoch()>>termBits < d.GetRecovery()
	return !recovered && !d.GetShard().GetAcceptLoss() && desc.ModeOf(d) != desc.ModeAsync
}

// ChoiceIsSlow reports whether the answers so far select a copy that needs a long time before it can serve. A further
// answer may show that a quicker copy is safe too.
func (c *Copy) ChoiceIsSlow(f Facts) bool {
	mostAdvanced, _ := c.choose(f)
	return mostAdvanced != 0 && c.answers[c.prefer(f, mostAdvanced)].LeadDelay > delayMargin
}
