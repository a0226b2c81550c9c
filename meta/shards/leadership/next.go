package leadership

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Next returns the next step. It finds the phase that the copy is in, and each case relies on the earlier ones being
// false. Within a term, the copy of the range's leader takes over, then leads, and finally hands over.
func (c *Copy) Next(f Facts) Step {
	c.observe(f)
	if step := c.Review(f); step.Action != Idle {
		return step
	}
	d, last := f.Descriptor, f.Descriptor.GetShardLeader()
	switch {
	case desc.IsStopped(d) || desc.IsFrozen(d):
		return whileStopped(d)
	case FollowsUpstream(d) || f.Campaigns || !f.Leads:
		return c.whileFollowing(f, last)
	case last.GetEpoch() < c.epoch:
		return c.whileTakingOver(f, last)
	case last.Closed || c.epoch <= c.endedEpoch:
		return c.whileHandingOver(f, last)
	default:
		return c.whileLeading(f, last)
	}
}

// observe brings the state up to date with the facts. A new epoch resets all that belongs to the previous one.
func (c *Copy) observe(f Facts) {
	epoch := uint64(0)
	if (f.Leads || f.Campaigns) && !desc.IsStopped(f.Descriptor) { // answers to Fence do not outlast a stop
		epoch = Epoch(f.Descriptor, f.Term)
	}
	if c.epoch != epoch {
		*c = Copy{
			epoch:         epoch,
			followedEpoch: c.followedEpoch,
			endedEpoch:    c.endedEpoch,
			followedAs:    c.followedAs,
			relay:         c.relay,
			trust:         c.trust,
			returnedAfter: c.returnedAfter,
			gaveWayAt:     c.gaveWayAt,
			failedYield:   c.failedYield,
			answers:       map[base.ReplicaID]Held{},
		}
	}
	if accept := f.Descriptor.GetShard().GetAcceptLoss(); accept != c.acceptLoss {
		c.acceptLoss = accept
		clear(c.answers) // ask again: the setting changes what a copy that lost its data answers
	}
	c.async = desc.ModeOf(f.Descriptor) == desc.ModeAsync
	c.trust.observe(f)
	c.disqualifyUncut(f.Descriptor)
	c.markBelowFloor(f)
}

// whileStopped returns the step of a shard in which no copy may lead: a restore or an upgrade has stopped it, or a
// merge has frozen its range.
func whileStopped(d *metapb.RangeDescriptor) Step {
	if desc.IsStopped(d) {
		return Step{Reason: desc.ShardStopped}
	}
	// The merge may be applied at any time, and would cut off all later writes.
	return Step{Reason: "the shard is being merged into its left neighbor"}
}

// whileFollowing returns the step of a copy whose replica does not lead the range, or whose shard has a foreign
// primary.
func (c *Copy) whileFollowing(f Facts, last *metapb.ShardLeader) Step {
	switch {
	case FollowsUpstream(f.Descriptor):
		return c.followUpstream(f)
	case f.Campaigns:
		return c.fenceAsCandidate(f)
	}
	return c.follow(f, last)
}

// whileTakingOver returns the step of a range's leader that has yet to choose the shard's leader (choose.go).
func (c *Copy) whileTakingOver(f Facts, last *metapb.ShardLeader) Step {
	if c.acceptLoss && desc.ModeOf(f.Descriptor) != desc.ModeDataless {
		return c.electAfterLoss(f, last)
	}
	return c.explainFloor(f, c.elect(f, last))
}

// whileHandingOver returns the step of a range's leader whose epoch has ended.
func (c *Copy) whileHandingOver(f Facts, last *metapb.ShardLeader) Step {
	if last.Closed {
		return c.handOver(f, "planned hand-over")
	}
	if c.resumes(c.epoch) && c.transfers == 0 {
		return Step{Action: Transfer, Epoch: c.epoch, To: f.Replica, Reason: "the hand-over has failed"}
	}
	return c.handOver(f, "the copy has stopped leading")
}

// whileLeading returns the step of a copy whose epoch is open. The copy starts to serve, and closes the epoch once it
// has yielded.
func (c *Copy) whileLeading(f Facts, last *metapb.ShardLeader) Step {
	switch {
	case desc.HasInSyncSet(f.Descriptor) && desc.SpareCopies(f.Descriptor) < 0:
		return Step{Reason: "the shard has fewer copies than min_copies: add a node, or lower that policy"}
	case !c.leading:
		c.chosen = true
		return Step{Action: Lead, Epoch: c.epoch}
	case c.yieldedAt != nil:
		return c.propose(f, &metapb.ShardLeader{Position: c.yieldedAt.Proto(), History: last.History, Closed: true})
	}
	return c.whileServing(f)
}

// whileServing returns the step of a leader that serves clients. It completes the changes that the descriptor has
// already, before it stops for a successor or a cut. The policy of the group comes last.
func (c *Copy) whileServing(f Facts) Step {
	assert.Debug(c.leading && c.yieldedAt == nil && c.epoch > c.endedEpoch, "a copy serves that has stopped leading")
	switch {
	case c.async && c.confirmedGeneration == 0: // Lead may not have waited for a majority
		return Step{Action: Confirm, Epoch: c.epoch}
	case f.Descriptor.Shard.GetUnsettled(): // only now has Lead shown that enough copies hold the data
		return Step{Action: Settle, Epoch: c.epoch}
	case desc.ConvertingAcks(f.Descriptor):
		return c.continueConversion(f)
	case c.confirmedGeneration < desc.GenerationIgnoringFloor(f.Descriptor), c.addressChanged:
		return Step{Action: Confirm, Epoch: c.epoch}
	case f.Successor != 0 && f.Successor != f.Replica && pinnedLeader(f.Descriptor) == 0 && f.canLead(f.Successor):
		return Step{Action: Yield, Epoch: c.epoch, To: f.Successor}
	case f.StopForCut:
		return Step{Action: Stop, Epoch: c.epoch}
	}
	return c.followPolicy(f)
}

// follow makes the copy follow the shard's leader, but only a leader of the current term. The copy may have promised to
// refuse the leaders of earlier terms, and may have lost that promise together with its disk.
func (c *Copy) follow(f Facts, last *metapb.ShardLeader) Step {
	own := desc.Replica(f.Descriptor, f.Replica)
	if now := (duty{own.GetKind() == desc.Observer, own.GetSync() != desc.Out}); now != c.followedAs {
		c.followedAs, c.followedEpoch = now, 0
	}
	switch {
	case own.GetKind() == desc.Witness:
	case last == nil || last.Closed || last.Epoch < Epoch(f.Descriptor, f.Term) || last.ReplicaId == uint64(f.Replica):
	case last.Epoch > c.followedEpoch:
		return Step{Action: Follow, Epoch: last.Epoch, Leader: last}
	case f.LeaveReason != "" && own.GetSync() != desc.Out:
		return Step{Action: Leave, Epoch: last.Epoch, Leader: last, Reason: f.LeaveReason}
	}
	return Step{}
}

// handOver transfers the leadership of the range after the epoch has ended. It tries the successor first, and then the
// other voters that can lead. If none of them is up, the replica transfers to itself, which starts a new term.
func (c *Copy) handOver(f Facts, reason string) Step {
	var voters []base.ReplicaID
	for _, r := range f.Descriptor.Replicas {
		if inNew, _ := desc.Votes(r.Role); inNew && idOf(r) != f.Replica && f.reaches(idOf(r)) && f.canLead(idOf(r)) {
			voters = append(voters, idOf(r))
		}
	}
	if len(voters) == 0 {
		voters = append(voters, f.Replica)
	}
	at := max(0, slices.Index(voters, f.Successor)) + c.transfers
	return Step{Action: Transfer, Epoch: c.epoch, To: voters[at%len(voters)], Reason: reason}
}
