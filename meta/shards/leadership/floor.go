package leadership

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
)

// The floor
//
// The followers of an asynchronous shard cannot know how much they lack, and a dead leader cannot tell them. So the
// leader records it beforehand. When a voter lacks a write that is older than the policy max_loss, the leader commits
// its position of that age to the descriptor, as the floor (see LagWatch). No copy below the floor leads.
//
// The floor only makes an election wait. It marks the copies below it as incomplete, while their positions still count.
// Those are the least advanced copies, so the election either chooses as it would without a floor, or chooses none. In
// the latter case, a copy that has crashed may still lead if it has reached the floor (see admitCrashed).
//
// The floor does not apply if an operator has accepted a loss or has set max_loss=unlimited. It also does not apply if
// all voters have answered below it, because waiting could not help then. The most advanced copy leads then,
// even if it has crashed. A leader below the floor ends it.

// floorIsOutOfReach reports whether all voters have answered, and none has reached the floor.
func (c *Copy) floorIsOutOfReach(f Facts) bool {
	return floorApplies(f) && len(c.unanswered(f)) == 0 && !c.anyVoterReachesFloor(f)
}

func floorApplies(f Facts) bool {
	_, isLimited := policy.MaxLoss(f.Policy)
	return f.Descriptor.GetShard().GetFloor() != nil && isLimited && !f.Descriptor.Shard.AcceptLoss
}

func (c *Copy) anyVoterReachesFloor(f Facts) bool {
	return slices.ContainsFunc(f.Descriptor.Replicas, func(r *metapb.Replica) bool {
		h := c.answers[idOf(r)]
		return isVoter(r) && h.Whole && !desc.IsBelowFloor(f.Descriptor, h.Position.Proto())
	})
}

// markBelowFloor brings Held.belowFloor up to date in all answers.
func (c *Copy) markBelowFloor(f Facts) {
	applies := floorApplies(f) && !c.floorIsOutOfReach(f)
	for id, h := range c.answers {
		h.belowFloor = applies && desc.IsBelowFloor(f.Descriptor, h.Position.Proto())
		c.answers[id] = h
	}
}

// FloorObstacle returns why a copy at a position could not win an election, or "". A living leader must not be deposed
// in favor of such a copy.
func FloorObstacle(f Facts, p Position) string {
	if !floorApplies(f) || !desc.IsBelowFloor(f.Descriptor, p.Proto()) {
		return ""
	}
	return "it lags by more than max_loss, so a failover would lose " + DescribeFloorLoss(f.Descriptor, p)
}

// DescribeFloorLoss describes the writes that a copy at a position below the floor lacks.
func DescribeFloorLoss(d *metapb.RangeDescriptor, p Position) string {
	floor := d.Shard.Floor
	reachedAt := time.UnixMicro(floor.ReachedUnixMicros).UTC().Format(time.RFC3339)
	return fmt.Sprintf("the writes from offset %d to %d, which were made by %s, and all later ones",
		p.Offset, floor.Position.GetOffset(), reachedAt)
}

// FloorWait returns what an election waits for if the floor keeps all copies that have answered from leading, and what
// a failover would lose. Otherwise it returns "".
func (c *Copy) FloorWait(f Facts) string {
	if !floorApplies(f) || f.Descriptor.ShardLeader.GetEpoch() >= c.epoch || c.anyVoterReachesFloor(f) {
		return ""
	}
	var best *metapb.Replica
	var absent []string
	for _, r := range f.Descriptor.Replicas {
		switch h, answered := c.answers[idOf(r)]; {
		case !isVoter(r):
		case !answered:
			absent = append(absent, base.NodeID(r.NodeId).String())
		case h.Whole && (best == nil || h.Position.Compare(c.answers[idOf(best)].Position) > 0):
			best = r
		}
	}
	if best == nil || len(absent) == 0 || !c.couldChooseWithoutFloor(f) {
		return ""
	}
	return fmt.Sprintf("waiting for the copy on %s, because the others lag by more than max_loss: "+
		"a failover to %s would lose %s",
		strings.Join(absent, " or "), base.NodeID(best.NodeId),
		DescribeFloorLoss(f.Descriptor, c.answers[idOf(best)].Position))
}

// couldChooseWithoutFloor reports whether the answers would elect a copy, at the latest when crashed copies count.
func (c *Copy) couldChooseWithoutFloor(f Facts) bool {
	all := Copy{answers: c.admittedAnswers(f)}
	for id, h := range all.answers {
		h.belowFloor = false
		all.answers[id] = h
	}
	best, _ := all.choose(f)
	return best != 0
}

// RecoverCommand returns the command that elects a leader despite the floor.
func RecoverCommand(d *metapb.RangeDescriptor) string {
	return fmt.Sprintf("cairn shard recover %s --accept-data-loss", desc.ShardName(d))
}

// explainFloor gives a step of an election its reason, if the election waits because of the floor.
func (c *Copy) explainFloor(f Facts, step Step) Step {
	if wait := c.FloorWait(f); wait != "" && (step.Action == Idle || step.Action == Fence) {
		step.Reason = wait + "; to force it: " + RecoverCommand(f.Descriptor)
	}
	return step
}
