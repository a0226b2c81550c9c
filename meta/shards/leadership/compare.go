package leadership

import (
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Comparing the copies that are in sync
//
// The protocol needs no comparison among these copies, because it assumes that a disk keeps its data or loses all of
// it. But an operator may have replaced the data of a stopped copy by an older backup. So a copy that was already in
// sync when its storage started asks the others before it leads, and gives way to one that holds more. This only
// selects among the copies that may lead, so it cannot lose a write.
//
// Stamps recognize such a copy without asking another one (AsyncHeld.RolledBack). The comparison remains for storages
// without stamps, and for a backup that is younger than the copy's last stamp.

// trust tells whether the local copy may lead without a comparison. A restart of the storage resets it.
type trust struct {
	// rejoined is set if the copy has been out of sync, or empty. A leader has then checked or sent its data.
	rejoined bool
	// comparedAfter is the shard's latest epoch at the first comparison. Elections after later epochs compare nothing.
	// Otherwise a copy that holds more, but fails whenever it leads, would win all of them.
	comparedAfter uint64
}

func (t *trust) observe(f Facts) {
	t.rejoined = t.rejoined || desc.Replica(f.Descriptor, f.Replica).GetSync() != desc.InSync
}

// OnRecreated records that the local copy was lost, and receives all its data from a leader again.
func (c *Copy) OnRecreated() { c.trust.rejoined = true }

// compareBeforeOpening opens the epoch, unless the data of the local copy is in doubt and another copy may hold more.
func (c *Copy) compareBeforeOpening(f Facts, own Held) Step {
	last := f.Descriptor.ShardLeader
	if c.trust.comparedAfter == 0 {
		c.trust.comparedAfter = last.Epoch
	}
	handedOver := yielded(last) && own.Position == PositionOf(last.Position)
	if handedOver || c.trust.rejoined || c.trust.comparedAfter < last.Epoch {
		return c.openEpoch(f, own)
	}
	if c.compareUntil == 0 {
		c.compareUntil = f.Now.Add(comparePatience)
	}
	best, missing := c.bestOtherInSync(f)
	switch behind := c.answers[best].Position.Compare(own.Position) > 0; {
	case behind && pinnedLeader(f.Descriptor) != 0:
		return Step{Reason: "another copy holds more, and " + desc.ShardPaused}
	case behind:
		return Step{Action: Transfer, Epoch: c.epoch, To: best, Reason: "its copy holds more"}
	case len(missing) > 0 && !c.scheduleUnlessDue(f, c.compareUntil):
		const reason = "the copy has restarted, and asks whether another one holds more"
		return Step{Action: Fence, Epoch: c.epoch, Replicas: missing, Until: c.reviewAt, Reason: reason}
	}
	return c.openEpoch(f, own)
}

// bestOtherInSync returns the most advanced of the other complete copies that are in sync, or 0, and those that have
// not answered Fence. It omits copies whose node has failed, and banned ones, which would pass the leadership back.
func (c *Copy) bestOtherInSync(f Facts) (best base.ReplicaID, missing []base.ReplicaID) {
	for _, r := range f.otherCopies() {
		id := idOf(r)
		switch h, answered := c.answers[id]; {
		case !f.canLead(id) || f.banned(id) || c.nodeFault(f, f.Peers[id]) != "":
		case !answered:
			missing = append(missing, id)
		case h.Whole && h.Position.Compare(c.answers[best].Position) >= 0:
			best = id
		}
	}
	return best, missing
}
