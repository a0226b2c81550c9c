package leadership

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Electing a leader after an accepted loss
//
// After cairn shard recover, no quorum vouches for the data, so any copy may be the last one with some writes. The
// operator has only accepted the loss of the writes that no running node has. The election therefore compares all
// copies on running nodes, including learners and observers. A copy that returns later learns from the epoch that the
// history has forked, and its storage sets the data aside (desc.Fork).

// PossibleLoss describes the acknowledged writes that the new leader l may lack, or returns "" if it has all of them.
// before is the descriptor that still names the previous leader.
func PossibleLoss(before *metapb.RangeDescriptor, l *metapb.ShardLeader) string {
	last, position, heard := before.ShardLeader, PositionOf(l.Position), PositionOf(l.Heard)
	var cause string
	switch {
	case last == nil || desc.BeginsLineage(before):
		return ""
	case last.Epoch>>termBits < before.Recovery && !before.Shard.GetForked():
		cause = "the range was recovered without a quorum"
	case yielded(last) && position == PositionOf(last.Position):
		return ""
	case desc.Replica(before, base.ReplicaID(l.ReplicaId)).GetSync() == desc.InSync:
		return ""
	case before.Shard.GetAcceptLoss():
		cause = "an operator accepted the loss of copies"
	case desc.ModeOf(before) == desc.ModeAsync:
		cause = "failover with asynchronous replication"
	default:
		return ""
	}
	if desc.IsBelowFloor(before, l.Position) {
		return fmt.Sprintf("%s: the new leader lags by more than max_loss, and lacks %s",
			cause, DescribeFloorLoss(before, position))
	}
	if heard.Compare(position) > 0 {
		return fmt.Sprintf("%s: the new leader is at offset %d, and its predecessor had reached at least %d",
			cause, position.Offset, heard.Offset)
	}
	return fmt.Sprintf("%s: the new leader is at offset %d, and the position of its predecessor is unknown",
		cause, position.Offset)
}

// LossEpoch returns the latest epoch whose leader may lack acknowledged writes, because of a PossibleLoss or because
// the data was replaced. It returns 0 if there is none.
func LossEpoch(d *metapb.RangeDescriptor) uint64 {
	return max(d.GetShardLeader().GetLossEpoch(), d.GetShard().GetLineage().GetFirstEpoch())
}

// OnNoAnswer records that a replica has not answered Fence after an accepted loss. Its earlier failure no longer
// counts, because the storage may have returned, and be replaying its log.
func (c *Copy) OnNoAnswer(epoch uint64, id base.ReplicaID) {
	if epoch == c.epoch && c.answers[id].Failure != "" {
		delete(c.answers, id)
	}
}

// electAfterLoss is elect for a shard whose operator has accepted a loss.
func (c *Copy) electAfterLoss(f Facts, last *metapb.ShardLeader) Step {
	if c.retryFailedUntil == 0 {
		c.retryFailedUntil = f.Now.Add(lossPatience)
	}
	var awaited, incomplete []base.ReplicaID
	for _, r := range f.Descriptor.Replicas {
		held, answered := c.answers[idOf(r)]
		switch {
		case r.Kind == desc.Witness || slices.Contains(f.Down, idOf(r)):
		case !answered || held.Failure != "" && f.Now < c.retryFailedUntil:
			awaited = append(awaited, idOf(r))
		case !held.Whole:
			incomplete = append(incomplete, idOf(r))
		}
	}
	if len(awaited) > 0 {
		const reason = "all copies on running nodes must report what they hold; to do without one, stop its node"
		return Step{Action: Fence, Epoch: c.epoch, Replicas: awaited, Reason: reason}
	}
	if r := c.nonVoterAhead(f); r != nil {
		return c.promote(f, r)
	}
	step := c.elect(f, last)
	if (step.Action == Idle || step.Action == Fence) && len(incomplete) > 0 { // a storage may still return
		step.Action, step.Epoch = Fence, c.epoch
		step.Replicas = append(step.Replicas, incomplete...)
	}
	return step
}

// interruptedLeader returns the last leader if its epoch has ended before it could serve, and otherwise 0. It has been
// elected with every write that counts, and none was acknowledged since. So it may lead again without a majority. After
// a recovery there may be none, because lost copies answer only when they have heard from a leader. The copies of a new
// shard count as lost too, if their nodes have crashed while they created them.
func (c *Copy) interruptedLeader(f Facts, last *metapb.ShardLeader) base.ReplicaID {
	id := base.ReplicaID(last.GetReplicaId())
	h := c.answers[id]
	if !c.voterHasAnswered(f, id) || !h.NotServed || !h.Whole || h.RolledBack || last.Closed {
		return 0
	}
	openedSinceRecovery := last.Epoch>>termBits == f.Descriptor.Recovery
	if !openedSinceRecovery || h.Position.Compare(PositionOf(last.Position)) < 0 {
		return 0
	}
	return id
}

// nonVoterAhead returns the most advanced learner or observer if it may have acknowledged writes that all voters lack,
// and otherwise nil.
func (c *Copy) nonVoterAhead(f Facts) *metapb.Replica {
	var ahead *metapb.Replica
	var highest Position
	for _, r := range f.Descriptor.Replicas {
		held := c.answers[idOf(r)]
		order := held.Position.Compare(highest)
		switch {
		case !held.Whole || slices.Contains(f.Down, idOf(r)):
		case isVoter(r) && c.hasAllWrites(r):
			return nil
		case isVoter(r) && order >= 0:
			ahead, highest = nil, held.Position
		case order > 0:
			ahead, highest = r, held.Position
		}
	}
	return ahead
}

// promote returns the next step that makes a learner or an observer a voter, so that it can lead. Its node runs, so the
// range keeps its quorum. The scheduler restores the roles that the policy demands once the shard has a leader.
func (c *Copy) promote(f Facts, r *metapb.Replica) Step {
	change := desc.Promote
	if r.Kind == desc.Observer {
		change = desc.MakeCopy
	}
	next, err := change(f.Descriptor, idOf(r))
	reason := fmt.Sprintf("the copy on %s holds more than any voter", base.NodeID(r.NodeId))
	switch {
	case f.Descriptor.Shard.Paused:
		return Step{Reason: desc.ShardPaused}
	case !f.Descriptor.Shard.Forked: // the replicas of a shard without a leader accept a promotion only after a fork
		return Step{Reason: reason + ": repeat cairn shard recover"}
	case err != nil:
		return Step{Reason: fmt.Sprintf("%s, but cannot become one (%v): to do without it, stop its node", reason, err)}
	}
	return Step{Action: Promote, Epoch: c.epoch, Descriptor: next, Reason: reason}
}
