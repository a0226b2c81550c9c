package leadership

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Taking over a shard with an in-sync set
//
// A copy that is in sync has every acknowledged write, and the former leader can acknowledge nothing without it. So
// that copy need only fence itself (but see compare.go). Raft may also elect a witness or a stale copy, which then
// has to pass the leadership on.

// relay is the back-off of a replica that keeps being elected although it cannot lead the shard.
type relay struct {
	lastEpoch uint64        // the shard's latest epoch; a newer one ends the back-off
	epoch     uint64        // the epoch that the replica cannot open
	delay     time.Duration // how long the replica keeps the leadership in that epoch
	due       base.Instant
}

// ChoosesByPosition reports whether the next leader of a shard with an in-sync set may come from outside that set: the
// shard has had no leader yet, or an operator has accepted the loss of writes.
func ChoosesByPosition(d *metapb.RangeDescriptor) bool {
	return d.ShardLeader == nil || d.Shard.AcceptLoss || d.ShardLeader.Epoch>>termBits < d.Recovery
}

// takeOverSet begins a new epoch if the local copy is in sync, and still has its data.
func (c *Copy) takeOverSet(f Facts) Step {
	d := f.Descriptor
	own, answered := c.answers[f.Replica]
	fence := Step{Action: Fence, Epoch: c.epoch, Replicas: []base.ReplicaID{f.Replica}}
	switch {
	case ChoosesByPosition(d):
		return c.takeOverByPosition(f)
	case !f.canLead(f.Replica):
		return c.passOnOrPromote(f, Step{Reason: waitForSet(d)})
	case own.Whole:
		if step, ok := c.seekFitterInSync(f); ok {
			return step
		}
		return c.compareBeforeOpening(f, own)
	case answered:
		return c.findWorkingCopy(f, Step{Reason: waitForSet(d) + " (the local copy is not complete)"})
	}
	fence.Reason = waitForSet(d)
	if c.ownFenceFailed {
		return c.findWorkingCopy(f, fence)
	}
	return fence
}

// findWorkingCopy is passOn for a copy that is in sync, but has failed. During the delay it keeps asking the other
// copies, so that the first one to recover leads at once.
func (c *Copy) findWorkingCopy(f Facts, meanwhile Step) Step {
	switch best, missing := c.bestOtherInSync(f); {
	case pinnedLeader(f.Descriptor) != 0:
	case best != 0:
		return Step{Action: Transfer, Epoch: c.epoch, To: best, Reason: "its copy is in sync, and answers"}
	case len(missing) > 0:
		meanwhile.Action, meanwhile.Epoch, meanwhile.Replicas = Fence, c.epoch, append(meanwhile.Replicas, missing...)
	}
	return c.passOnOrPromote(f, meanwhile)
}

// passOnOrPromote is passOn, except that it makes a learner that is in sync a voter if no other voter is ready to take
// over. During a move, that learner may be the only running copy with every acknowledged write. It must first answer
// Fence. That shows that it still has its data, and that its node is up, so the range keeps its quorum.
func (c *Copy) passOnOrPromote(f Facts, meanwhile Step) Step {
	if pinnedLeader(f.Descriptor) != 0 {
		return c.passOn(f, meanwhile)
	}
	var ready *metapb.Replica
	for _, r := range f.otherCopies() {
		switch h, answered := c.answers[idOf(r)]; {
		case isVoter(r) || r.Sync != desc.InSync || !f.reaches(idOf(r)):
		case !answered:
			meanwhile.Action, meanwhile.Epoch, meanwhile.Replicas = Fence, c.epoch, append(meanwhile.Replicas, idOf(r))
		case h.Whole:
			ready = r
		}
	}
	if ready != nil {
		if next, err := desc.Promote(f.Descriptor, idOf(ready)); err == nil { // fails in a joint configuration
			reason := fmt.Sprintf("the learner on %s is in sync, and no voter can lead", base.NodeID(ready.NodeId))
			return Step{Action: Promote, Epoch: c.epoch, Descriptor: next, Reason: reason}
		}
	}
	return c.passOn(f, meanwhile)
}

func waitForSet(d *metapb.RangeDescriptor) string {
	var nodes []string
	for _, r := range d.Replicas {
		if desc.CanLead(d, r) {
			nodes = append(nodes, base.NodeID(r.NodeId).String())
		}
	}
	return fmt.Sprintf("waiting for the in-sync copy on %s; if its data is gone, see cairn shard recover",
		strings.Join(nodes, " or "))
}

// passOn transfers the leadership of the range, because the local replica cannot lead the shard. It prefers a voter
// that is in sync. Otherwise it picks any voter after a delay, because that voter may be the only way around a cut
// link. Until then it returns the step meanwhile.
func (c *Copy) passOn(f Facts, meanwhile Step) Step {
	last := f.Descriptor.ShardLeader
	if c.relay.lastEpoch != last.Epoch {
		c.relay = relay{lastEpoch: last.Epoch}
	}
	if r := &c.relay; r.epoch != c.epoch {
		r.epoch = c.epoch
		r.delay = base.Backoff{Min: minRelayDelay, Max: maxRelayDelay}.Next(r.delay)
		r.due = f.Now.Add(r.delay)
	}
	var voters, inSync []base.ReplicaID
	for _, r := range f.Descriptor.Replicas {
		if id := idOf(r); isVoter(r) && id != f.Replica && f.reaches(id) {
			voters = append(voters, id)
			if f.canLead(id) {
				inSync = append(inSync, id)
			}
		}
	}
	// Two in-sync copies that have both failed must not pass the leadership back and forth without a pause.
	failedAgain := f.canLead(f.Replica) && c.relay.delay > minRelayDelay
	switch {
	case pinnedLeader(f.Descriptor) != 0:
	case len(inSync) > 0 && !failedAgain:
		return c.transferToAny(inSync, "its copy is in sync")
	case len(voters) > 0 && f.Now >= c.relay.due:
		return c.transferToAny(voters, "it may reach a copy that is in sync")
	}
	return meanwhile
}

// transferToAny picks a replica by a hash of the epoch. With a fixed order, the leadership could circle among replicas
// that cannot lead.
func (c *Copy) transferToAny(replicas []base.ReplicaID, reason string) Step {
	at := int(base.NewRand(c.epoch).Int63n(int64(len(replicas)))) + c.transfers
	return Step{Action: Transfer, Epoch: c.epoch, To: replicas[at%len(replicas)], Reason: reason}
}

// takeOverByPosition chooses among the complete copies. No quorum is known to have the data, so the first leader needs
// the answers of all copies, and a leader after a loss needs those of all copies that are up.
func (c *Copy) takeOverByPosition(f Facts) Step {
	var best *metapb.Replica
	var missing []base.ReplicaID
	needsAll := f.Descriptor.ShardLeader == nil && !(desc.IsRediscovering(f.Descriptor) && c.acceptLoss)
	for _, r := range f.Descriptor.Replicas {
		switch h, answered := c.answers[idOf(r)]; {
		case !isVoter(r) || r.Kind != desc.Copy:
		case !answered && (needsAll || !slices.Contains(f.Down, idOf(r))):
			missing = append(missing, idOf(r))
		case isComplete(f.Descriptor, h) && (best == nil || c.outranks(f, r, best)):
			best = r
		}
	}
	switch {
	case len(missing) > 0:
		return Step{Action: Fence, Epoch: c.epoch, Replicas: missing, Reason: "all copies must report what they hold"}
	case c.adoptionBlocker(f) != "":
		return Step{Reason: c.adoptionBlocker(f)}
	case best == nil:
		return Step{Reason: "no copy is complete"}
	case idOf(best) == f.Replica:
		return c.openEpoch(f, c.answers[f.Replica])
	case pinnedLeader(f.Descriptor) != 0:
		return Step{Reason: desc.ShardPaused}
	}
	return Step{Action: Transfer, Epoch: c.epoch, To: idOf(best), Reason: "its copy holds most"}
}

// outranks reports whether copy a should lead rather than b. A copy that is in sync loses nothing, so it comes first.
// The local copy wins a tie.
func (c *Copy) outranks(f Facts, a, b *metapb.Replica) bool {
	if c.hasAllWrites(a) != c.hasAllWrites(b) {
		return c.hasAllWrites(a)
	}
	order := c.answers[idOf(a)].Position.Compare(c.answers[idOf(b)].Position)
	return order > 0 || order == 0 && idOf(a) == f.Replica
}

// hasAllWrites reports whether a copy that has answered Fence is in sync, and still has what it has acknowledged.
func (c *Copy) hasAllWrites(r *metapb.Replica) bool {
	return r.Sync == desc.InSync && !c.answers[idOf(r)].RolledBack
}

func (f *Facts) canLead(id base.ReplicaID) bool {
	r := desc.Replica(f.Descriptor, id)
	return r != nil && desc.CanLead(f.Descriptor, r)
}

// reaches reports whether there is no sign that the node of a replica is down.
func (f *Facts) reaches(id base.ReplicaID) bool {
	return !slices.Contains(f.Down, id) && !f.Peers[id].Silent
}

func idOf(r *metapb.Replica) base.ReplicaID { return base.ReplicaID(r.ReplicaId) }
