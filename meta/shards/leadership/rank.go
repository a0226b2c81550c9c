package leadership

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Ranking the copies that may lead
//
// An election takes the fittest of the copies that are safe. A rank never makes a copy safe, so a false condition can
// cost time, but no write. The ranks come with the answers to Fence, so replicas that have the same answers choose
// alike. If the best copy so far has a fault, the election briefly waits for further answers.

// rank orders the copies that may lead. The zero rank is the best.
type rank struct {
	effect metapb.Effect
	banned bool
	delay  time.Duration
}

// compareFaults orders two ranks without their delays. A ban outweighs a degradation, because an operator has asked for
// it. But a banned copy is better than one that cannot serve at all.
func (r rank) compareFaults(other rank) int {
	key := func(r rank) []int {
		banned := 0
		if r.banned {
			banned = 1
		}
		return []int{int(max(r.effect, Degraded)), banned, int(r.effect)}
	}
	return slices.Compare(key(r), key(other))
}

func (r rank) compare(other rank) int {
	return cmp.Or(r.compareFaults(other), cmp.Compare(r.delay, other.delay))
}

// isWithin reports whether r is at least as good as limit. It ignores a small difference of the delays.
func (r rank) isWithin(limit rank) bool {
	limit.delay += delayMargin
	return r.compare(limit) <= 0
}

// patience returns how long it pays to wait for a better copy.
func (r rank) patience() time.Duration {
	switch {
	case r.effect >= Degraded || r.banned:
		return rankPatience
	case r.delay > delayMargin:
		return min(r.delay, rankPatience)
	}
	return 0
}

// explainChoice returns why a copy of rank r is preferred to one of a worse rank.
func (r rank) explainChoice(worse rank) string {
	switch {
	case r.effect < worse.effect:
		return "its copy is fitter"
	case worse.banned && !r.banned:
		return "never_lead allows it"
	}
	return "its copy can serve sooner"
}

func (c *Copy) rankOf(f Facts, id base.ReplicaID) rank {
	h := c.answers[id]
	return rank{effect: h.Effect, banned: f.banned(id), delay: h.LeadDelay}
}

// fittest returns the best of the replicas that may lead a shard without an in-sync set. mostAdvanced is the result of
// choose.
//
// For each rank, from the best to the worst, fittest repeats choose as if all worse copies were incomplete. They cannot
// be chosen then, but their positions still count, so the result is equally safe.
func (c *Copy) fittest(f Facts, mostAdvanced base.ReplicaID) base.ReplicaID {
	if mostAdvanced == 0 || pinnedLeader(f.Descriptor) != 0 {
		return mostAdvanced
	}
	var ranks []rank
	for id, h := range c.answers {
		if c.voterHasAnswered(f, id) && h.Whole {
			ranks = append(ranks, c.rankOf(f, id))
		}
	}
	slices.SortFunc(ranks, rank.compare)
	for _, limit := range ranks {
		fit := Copy{answers: maps.Clone(c.answers)}
		for id, h := range c.answers {
			h.Whole = h.Whole && c.rankOf(f, id).isWithin(limit)
			fit.answers[id] = h
		}
		if best, _ := fit.choose(f); c.losesNothing(f, best, mostAdvanced) {
			return best
		}
	}
	return mostAdvanced
}

// ElectedUnfit reports whether the copy has won a failover although it was unfit. Only then does Facts.Obstacle matter.
func (c *Copy) ElectedUnfit() bool { return c.electedUnfit }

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

// awaitFitter returns the step that waits for further answers, if the best copy so far has a fault. It reports whether
// there is such a step.
func (c *Copy) awaitFitter(f Facts, best rank) (_ Step, ok bool) {
	if best.patience() == 0 || pinnedLeader(f.Descriptor) != 0 {
		return Step{}, false
	}
	if c.rankingSince == 0 {
		c.rankingSince = f.Now
	}
	missing := slices.DeleteFunc(c.unanswered(f), func(id base.ReplicaID) bool {
		return !f.canLead(id) || id != f.Replica && !f.reaches(id)
	})
	step := Step{
		Action:   Fence,
		Epoch:    c.epoch,
		Replicas: missing,
		Until:    c.rankingSince.Add(best.patience()),
		Reason:   "the best copy so far has a fault, so the election briefly waits for the others",
	}
	return step, len(missing) > 0 && f.Now < step.Until
}

// seekFitterInSync returns the step to take instead of letting the local copy lead, although it is in sync. It reports
// whether there is such a step.
//
// A copy gives way because of its conditions only once for each failover. The other copy may return the leadership,
// because it has found that it holds less (compare.go).
func (c *Copy) seekFitterInSync(f Facts) (_ Step, ok bool) {
	last, own := f.Descriptor.ShardLeader, c.rankOf(f, f.Replica)
	own.delay = 0
	hasGivenWay := c.gaveWayAt > last.Epoch && c.gaveWayAt != c.epoch
	wasChosen := yielded(last) && c.answers[f.Replica].Position == PositionOf(last.Position)
	if pinnedLeader(f.Descriptor) != 0 || !own.banned && (hasGivenWay || wasChosen) {
		return Step{}, false
	}
	best, bestRank := f.Replica, own
	for _, r := range f.otherCopies() {
		id := idOf(r)
		other := c.rankOf(f, id)
		if f.canLead(id) && f.reaches(id) && c.answers[id].Whole && other.compareFaults(bestRank) < 0 {
			best, bestRank = id, other
		}
	}
	bestRank.delay = 0
	if step, ok := c.awaitFitter(f, bestRank); ok {
		return step, true
	}
	if best != f.Replica {
		c.gaveWayAt = c.epoch
		return Step{Action: Transfer, Epoch: c.epoch, To: best, Reason: bestRank.explainChoice(own)}, true
	}
	if c.awaitsAllowedCopy(f) {
		return c.passOn(f, Step{Reason: banWait}), true
	}
	return Step{}, false
}
