package leadership

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Next returns the next step.
func (c *Copy) Next(f Facts) Step {
	epoch := uint64(0)
	if (f.Leads || f.Campaigns) && !desc.IsStopped(f.Descriptor) { // answers to Fence do not outlast a stop
		epoch = Epoch(f.Descriptor, f.Term)
	}
	if c.epoch != epoch {
		*c = Copy{
			epoch:            epoch,
			followedEpoch:    c.followedEpoch,
			memberGeneration: c.memberGeneration,
			endedEpoch:       c.endedEpoch,
			followedAs:       c.followedAs,
			relay:            c.relay,
			trust:            c.trust,
			returnedAfter:    c.returnedAfter,
			answers:          map[base.ReplicaID]Held{},
		}
	}
	if accept := f.Descriptor.GetShard().GetAcceptLoss(); accept != c.acceptLoss {
		c.acceptLoss = accept
		clear(c.answers) // ask again: the setting changes what a copy that lost its data answers
	}
	c.trust.observe(f)
	c.disqualifyUncut(f.Descriptor)
	if step := c.Review(f); step.Action != Idle {
		return step
	}
	last := f.Descriptor.GetShardLeader()
	switch {
	case desc.IsStopped(f.Descriptor):
		return Step{Reason: desc.ShardStopped}
	case desc.IsFrozen(f.Descriptor): // the merge may be applied at any time, and would cut off all later writes
		return Step{Reason: "the shard is being merged into its left neighbor"}
	case desc.ModeOf(f.Descriptor) == desc.ModeSelfElecting:
		return c.nextIfDatabaseElects(f, last)
	case FollowsUpstream(f.Descriptor):
		return c.followUpstream(f)
	case f.Campaigns:
		return c.fenceAsCandidate(f)
	case !f.Leads:
		return c.follow(f, last)
	case last.GetEpoch() < epoch && c.acceptLoss && desc.ModeOf(f.Descriptor) != desc.ModeDataless:
		return c.electAfterLoss(f, last)
	case last.GetEpoch() < epoch:
		return c.elect(f, last)
	case last.Closed:
		return c.handOver(f, "planned hand-over")
	case epoch <= c.endedEpoch:
		return c.handOver(f, "the copy has stopped leading")
	case desc.HasInSyncSet(f.Descriptor) && desc.SpareCopies(f.Descriptor) < 0:
		return Step{Reason: "the shard has fewer copies than min_copies: add a node, or lower that policy"}
	case !c.leading:
		c.chosen = true
		return Step{Action: Lead, Epoch: epoch}
	case c.yieldedAt != nil:
		return c.propose(f, &metapb.ShardLeader{Position: c.yieldedAt.Proto(), History: last.History, Closed: true})
	case f.Descriptor.Shard.GetUnsettled(): // only now has Lead shown that enough copies hold the data
		return Step{Action: Settle, Epoch: epoch}
	case desc.ConvertingAcks(f.Descriptor):
		return c.continueConversion(f)
	case c.confirmedGeneration < f.Descriptor.Generation:
		return Step{Action: Confirm, Epoch: epoch}
	case f.Successor != 0 && f.Successor != f.Replica && pinnedLeader(f.Descriptor) == 0 && f.canLead(f.Successor):
		return Step{Action: Yield, Epoch: epoch, To: f.Successor}
	case f.StopForCut:
		return Step{Action: Stop, Epoch: epoch}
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
