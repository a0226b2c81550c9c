package leadership

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// microsPerEpoch is less than the average time between the elections of any range. With this value, EpochBase fits
// into termBits until the year 2318.
const microsPerEpoch = 10_000

// EpochBase returns the number that the epochs of a dataless group start from. Other systems remember these epochs as
// fencing tokens for longer than the group may exist. So the base grows with the time of creation, and a group that is
// created again, even in a new cluster, starts above the epochs of its predecessor.
func EpochBase(createdUnixMicros int64) uint64 {
	return uint64(max(createdUnixMicros, 0)) / microsPerEpoch
}

// takeOverDataless begins a new epoch of a shard without data. There are no positions to compare, and the range's lease
// excludes the former owner, so the local copy asks no other. Only if it refuses to lead, or never_lead excludes it,
// Fence finds one that would.
func (c *Copy) takeOverDataless(f Facts) Step {
	banned := f.banned(f.Replica) && pinnedLeader(f.Descriptor) == 0
	if own, ok := c.answers[f.Replica]; ok && !banned {
		return c.openEpoch(f, own)
	}
	step := Step{
		Action:   Fence,
		Epoch:    c.epoch,
		Replicas: []base.ReplicaID{f.Replica},
		Reason:   "no process can own the shard",
	}
	if banned {
		step.Replicas = nil
	} else if !c.ownFenceFailed || pinnedLeader(f.Descriptor) != 0 {
		return step
	}
	for _, r := range f.Descriptor.Replicas {
		switch id := base.ReplicaID(r.ReplicaId); {
		case id == f.Replica || !isVoter(r) || f.banned(id) || slices.Contains(f.Down, id):
		case c.voterHasAnswered(f, id):
			return Step{Action: Transfer, Epoch: c.epoch, To: id, Reason: "the local process refuses the shard"}
		default:
			step.Replicas = append(step.Replicas, id)
		}
	}
	if len(step.Replicas) == 0 {
		return Step{Reason: banWait}
	}
	return step
}
