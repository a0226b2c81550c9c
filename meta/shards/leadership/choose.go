package leadership

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Choosing a new leader
//
// elect selects the rule for the shard's mode:
//
//	majority, async  takeOver: choose finds a copy that is safe, and fittest may replace it by an equally safe one
//	in-sync          takeOverSet (choose_insync.go): any copy that is in sync is safe
//	dataless         takeOverDataless (dataless.go): any copy that is willing may lead
//
// Among equal copies, choose and outranks keep the range's leader, which saves a transfer. So does succeedUpstream.
// To change which of the safe copies wins, change rank.go. Replicas that have the same answers must choose alike, even
// if they run different releases. Otherwise they pass the leadership back and forth.
// TestModel checks that takeOver loses no acknowledged write.

// elect returns the next step of a range's leader whose epoch has not been opened yet.
func (c *Copy) elect(f Facts, last *metapb.ShardLeader) Step {
	switch {
	case last == nil && f.Descriptor.GetShard().GetPromotedAt() != nil:
		return c.succeedUpstream(f)
	case pinnedLeader(f.Descriptor) != 0 && pinnedLeader(f.Descriptor) != f.Replica:
		return c.transfer(f, pinnedLeader(f.Descriptor), desc.ShardPaused)
	case c.shouldReturn(f, last):
		c.returnedAfter = last.Epoch
		return c.transfer(f, base.ReplicaID(last.ReplicaId), "it led before the shard was stopped")
	}
	switch desc.ModeOf(f.Descriptor) {
	case desc.ModeInSync:
		return c.takeOverSet(f)
	case desc.ModeDataless:
		return c.takeOverDataless(f)
	default:
		return c.takeOver(f, last)
	}
}

// shouldReturn reports whether the leadership should return to the last leader, because only a restore or an upgrade
// has ended its epoch. Each replica tries that once, since that copy may be unable to lead.
func (c *Copy) shouldReturn(f Facts, last *metapb.ShardLeader) bool {
	id := base.ReplicaID(last.GetReplicaId())
	return last.GetClosed() && !yielded(last) && c.returnedAfter < last.Epoch && id != f.Replica && f.reaches(id)
}

// takeOver begins a new epoch, if the local copy has every acknowledged write.
func (c *Copy) takeOver(f Facts, last *metapb.ShardLeader) Step {
	own, answered := c.answers[f.Replica]
	if yielded(last) { // a planned hand-over
		if !answered && !c.ownFenceFailed {
			return Step{Action: Fence, Epoch: c.epoch, Replicas: []base.ReplicaID{f.Replica}}
		}
		if own.Whole && !own.Crashed && own.Position == PositionOf(last.Position) && !f.banned(f.Replica) {
			return c.openEpoch(f, own)
		}
	}
	if step, ok := c.awaitResuming(f, last); ok {
		return step
	}
	if step, ok := c.admitCrashed(f); ok {
		return step
	}
	mostAdvanced, wait := c.choose(f)
	best := c.fittest(f, mostAdvanced)
	if best == 0 {
		mostAdvanced = c.interruptedLeader(f, last)
		best = mostAdvanced
	}
	if reason := c.adoptionBlocker(f); reason != "" {
		best, wait = 0, reason
	}
	if step, ok := c.awaitFitter(f, c.rankOf(f, best)); ok {
		return step
	}
	switch {
	case best == f.Replica && c.awaitsAllowedCopy(f):
		return Step{Reason: banWait}
	case best == f.Replica:
		return c.openEpoch(f, own)
	case best != 0 && pinnedLeader(f.Descriptor) != 0:
		wait = desc.ShardPaused
	case best != 0 && best != mostAdvanced:
		reason := c.rankOf(f, best).explainChoice(c.rankOf(f, mostAdvanced))
		return Step{Action: Transfer, Epoch: c.epoch, To: best, Reason: reason}
	case best != 0:
		return Step{Action: Transfer, Epoch: c.epoch, To: best, Reason: "its copy holds more"}
	}
	missing := c.unanswered(f)
	if c.AwaitsCrashedCopies() {
		wait = crashWait
	}
	if len(missing) == 0 {
		return Step{Reason: wait}
	}
	return Step{Action: Fence, Epoch: c.epoch, Replicas: missing, Reason: wait}
}

// unanswered returns the voters that have not answered Fence.
func (c *Copy) unanswered(f Facts) (missing []base.ReplicaID) {
	for _, r := range f.Descriptor.Replicas {
		if _, ok := c.answers[idOf(r)]; !ok && isVoter(r) {
			missing = append(missing, idOf(r))
		}
	}
	return missing
}

// choose returns the replica whose copy may lead. That is the most advanced complete copy, provided that it covers a
// majority of the voters. A voter is covered if it has reported a position at or below the copy's position. The local
// copy wins a tie. An outgoing voter may lead too, because it may be the only copy with some writes. If no copy
// qualifies, best is 0 and wait has the reason. The answer of a copy that has crashed does not count.
//
// In a joint configuration, a majority of the old voters is enough. A storage does without that majority only after
// the range has left the joint configuration, and a leader of the range knows whether it has. The new voters alone are
// not enough, because the former leader's storage may never have learned of them. Lead still waits for both majorities.
func (c *Copy) choose(f Facts) (best base.ReplicaID, wait string) {
	var highest Position
	for _, r := range f.Descriptor.Replicas { // in the order of their ids
		id := base.ReplicaID(r.ReplicaId)
		h := c.answers[id]
		if h.Crashed {
			continue
		}
		if order := h.Position.Compare(highest); c.voterHasAnswered(f, id) && isComplete(f.Descriptor, h) &&
			(best == 0 || order > 0 || order == 0 && id == f.Replica) {
			best, highest = id, h.Position
		}
	}
	voters, answers, covered := 0, 0, 0
	for _, r := range f.Descriptor.Replicas {
		if _, inOld := desc.Votes(r.Role); !inOld {
			continue
		}
		voters++
		if h, ok := c.answers[idOf(r)]; ok && !h.Crashed {
			answers++
			if h.Position.Compare(highest) <= 0 {
				covered++
			}
		}
	}
	switch majority := voters/2 + 1; {
	case answers < majority:
		return 0, fmt.Sprintf("only %d of %d copies have reported what they hold", answers, voters)
	case covered < majority:
		best = 0
	}
	return best, "the most advanced copies are not complete"
}

// adoptionBlocker returns the reason why a shard cannot get its first leader yet, or "". It matters when the shard
// adopts an existing database. That data was never replicated to a majority, so all copies must answer, and only one
// copy may have data. All copies of a rediscovered shard must answer too, because they need not be the former voters.
func (c *Copy) adoptionBlocker(f Facts) string {
	if desc.IsRediscovering(f.Descriptor) && !f.Descriptor.Shard.AcceptLoss && len(c.unansweredCopies(f)) > 0 {
		return "all rediscovered copies must report what they hold; to do without one, see cairn shard recover"
	}
	withData := 0
	for _, h := range c.answers {
		if h.Position != (Position{}) {
			withData++
		}
	}
	switch {
	case f.Descriptor.ShardLeader != nil || f.Descriptor.Recovery > 0 || withData == 0:
		return ""
	case withData > 1:
		return "several nodes have a database to adopt: back them up, drop the group, which may delete them, " +
			"and create it again with only one database"
	case len(c.unansweredCopies(f)) > 0:
		return "all copies must answer before a database is adopted"
	}
	return ""
}

// unansweredCopies is unanswered without the witnesses.
func (c *Copy) unansweredCopies(f Facts) []base.ReplicaID {
	return slices.DeleteFunc(c.unanswered(f), func(id base.ReplicaID) bool {
		return desc.Replica(f.Descriptor, id).Kind != desc.Copy
	})
}

// voterHasAnswered reports whether a replica is a voter and has answered Fence. The answers of learners do not count,
// because only voters acknowledge writes.
func (c *Copy) voterHasAnswered(f Facts, id base.ReplicaID) bool {
	_, ok := c.answers[id]
	r := desc.Replica(f.Descriptor, id)
	return ok && r != nil && isVoter(r)
}

// openEpoch proposes the local copy as the leader.
func (c *Copy) openEpoch(f Facts, own Held) Step {
	assert.Debug(f.Leads && c.epoch > f.Descriptor.GetShardLeader().GetEpoch(),
		"an epoch is opened twice, or by a follower")
	l := &metapb.ShardLeader{Position: own.Position.Proto(), History: f.Descriptor.GetShardLeader().GetHistory()}
	heard := own.Position
	for _, h := range c.answers {
		l.History = max(l.History, h.History)
		if h.Heard.Compare(heard) > 0 {
			heard = h.Heard
		}
	}
	if last := f.Descriptor.GetShardLeader(); last != nil && last.Epoch>>termBits < f.Descriptor.Recovery {
		l.History += lostLeaders
	} else if desc.IsRediscovering(f.Descriptor) && own.Position != (Position{}) {
		l.History = max(l.History, f.Descriptor.Shard.Rediscovery.History) + lostLeaders
	}
	l.History++
	c.chosen = true // a storage that restarts from now on may no longer hold what it answered
	c.electedUnfit = own.Effect >= Unfit && !yielded(f.Descriptor.GetShardLeader())
	l.Heard = heard.Proto()
	recordFailover(l, f)
	step := c.propose(f, l)
	step.AfterCrashes = c.crashes.admitted
	if desc.HasInSyncSet(f.Descriptor) {
		step.Replicas, step.Reason = c.outAtOpening(f)
	}
	return step
}
