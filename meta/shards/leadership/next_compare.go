package leadership

import (
	"fmt"
	"maps"
	"reflect"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Next returns the next step. It panics unless nextInPhases and nextInOneSwitch agree on the step and the new state.
func (c *Copy) Next(f Facts) Step {
	old := c.clone()
	want, got := old.nextInOneSwitch(f), c.nextInPhases(f)
	if !equalSteps(got, want) || !reflect.DeepEqual(c, old) {
		panic(fmt.Sprintf("Next differs for %+v:\ngot  %+v, state %+v\nwant %+v, state %+v", f, got, *c, want, *old))
	}
	return got
}

func (c *Copy) clone() *Copy {
	out := *c
	out.answers, out.peers = maps.Clone(c.answers), maps.Clone(c.peers)
	for id, h := range c.peers {
		out.peers[id] = new(*h)
	}
	if c.yieldedAt != nil {
		out.yieldedAt = new(*c.yieldedAt)
	}
	return &out
}

func equalSteps(a, b Step) bool {
	same := proto.Equal(a.Leader, b.Leader) && proto.Equal(a.Change, b.Change) &&
		proto.Equal(a.Descriptor, b.Descriptor)
	a.Leader, a.Change, a.Descriptor = b.Leader, b.Change, b.Descriptor
	return same && reflect.DeepEqual(a, b)
}

// nextInOneSwitch returns the next step.
func (c *Copy) nextInOneSwitch(f Facts) Step {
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
	case f.Descriptor.GetShard().GetElection() == metapb.ShardElection_SHARD_ELECTION_DATABASE:
		return c.nextIfDatabaseElects(f, last)
	case FollowsUpstream(f.Descriptor):
		return c.followUpstream(f)
	case f.Campaigns:
		return c.fenceAsCandidate(f)
	case !f.Leads:
		return c.follow(f, last)
	case last.GetEpoch() < epoch && c.acceptLoss && !f.Descriptor.Shard.Dataless:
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
