package leadership

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Copies that should never lead
//
// The policy never_lead bans the copies on some nodes from leading. The leader records the bans in the descriptor, so
// that all replicas choose alike. A ban only selects among the copies that can lead without losing a write:
//
//   - If such a copy is not banned, it leads.
//   - Otherwise, if the node of a copy without a ban is up, a banned copy leads until that copy has caught up.
//   - Otherwise the shard waits, until such a node returns or the operator lifts the ban.

// The reasons that a ban gives.
const (
	banObstacle = "the policy never_lead excludes its node"
	banWait     = "the policy never_lead excludes all copies that are up: start another one, or reset that policy"
	banLeads    = "the policy never_lead excludes this leader" + noSuccessor
	noSuccessor = ", but no other copy can take over yet"
)

// banned reports whether a replica should not lead. Bans that cover all voting copies do not count.
func (f *Facts) banned(id base.ReplicaID) bool {
	return f.hasBan(desc.Replica(f.Descriptor, id)) && slices.ContainsFunc(f.Descriptor.Replicas, f.isAllowed)
}

// hasBan reports whether both the descriptor and the policy ban a replica. So a ban ends as soon as the policy lifts
// it, even if there is no leader that could update the descriptor.
func (f *Facts) hasBan(r *metapb.Replica) bool {
	excluded, known := f.NeverLeads[base.ReplicaID(r.GetReplicaId())]
	return r.GetNeverLeads() && (excluded || !known)
}

// isAllowed reports whether a replica is a voting copy without a ban.
func (f *Facts) isAllowed(r *metapb.Replica) bool {
	return isVoter(r) && r.Kind == desc.Copy && !f.hasBan(r)
}

func (f *Facts) reachesAllowedCopy() bool {
	return slices.ContainsFunc(f.otherCopies(), func(r *metapb.Replica) bool {
		return f.isAllowed(r) && f.reaches(idOf(r))
	})
}

// followPolicy returns the step of a serving leader towards the policy of its group, or an Idle step. An impaired
// leader resigns like a banned one, and so does an unfit one that leads only because no other copy was safe. The leader
// records the bans first, because they limit its successors.
func (c *Copy) followPolicy(f Facts) Step {
	if step := c.recordBans(f); step.Action == Change {
		return step
	}
	switch {
	case pinnedLeader(f.Descriptor) != 0:
	case f.Impairment != "":
		return Step{Action: Resign, Epoch: c.epoch, Reason: f.Impairment + noSuccessor}
	case f.Obstacle != "" && c.electedUnfit:
		return Step{Action: Resign, Epoch: c.epoch, Reason: f.Obstacle + noSuccessor}
	case f.banned(f.Replica):
		return Step{Action: Resign, Epoch: c.epoch, Reason: banLeads}
	}
	return c.startConversion(f)
}

// recordBans returns the Change that copies the bans from the policy to the descriptor, if they differ.
func (c *Copy) recordBans(f Facts) Step {
	if len(f.NeverLeads) == 0 {
		return Step{}
	}
	next := newSetChange(f)
	for _, r := range next.after.Replicas {
		if excluded, known := f.NeverLeads[idOf(r)]; known {
			r.NeverLeads = excluded && r.Kind == desc.Copy
		}
	}
	return next.step(c.epoch)
}

// awaitsAllowedCopy reports whether the local copy must not lead although it has won the election, because it is banned
// and no copy without a ban is up. A copy that returns then gets the full time to answer.
func (c *Copy) awaitsAllowedCopy(f Facts) bool {
	waits := f.banned(f.Replica) && pinnedLeader(f.Descriptor) == 0 && !f.reachesAllowedCopy()
	if waits {
		c.rankingSince = 0
	}
	return waits
}
