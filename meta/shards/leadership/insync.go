package leadership

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// Changing the in-sync set
//
// A write needs all copies that are Joining or InSync. The leader of the present epoch moves the other copies through
// these states:
//
//	Out      → Joining  when the copy has caught up
//	Joining  → InSync   when the storage has confirmed that writes wait for the copy, and that it has all earlier ones
//	either   → Out      when the copy holds up writes
//
// Each change is committed to the descriptor before the storage learns of it. So a copy has lost its right to lead
// before it can miss a write. Removing a healthy copy is safe too, but leaves the shard with less redundancy. All
// timers in this file only serve to avoid that.

// Peer is what the leader of a shard with an in-sync set knows about another replica.
type Peer struct {
	Silent            bool // its node has stopped answering, at SilentSince
	SilentSince       base.Instant
	Crashed           bool // its node is silent, and the machine refuses connections
	CaughtUp, Stalled bool // as in shard.Follower
}

// peerHistory is what a leader remembers about another copy during its epoch.
type peerHistory struct {
	counted     bool         // writes waited for the copy at the last review
	removeAt    base.Instant // when its present fault has lasted for faultGrace; 0 if it has no fault
	leftAt      base.Instant
	rejoinDelay time.Duration
	leaveReason string // why the copy has asked to leave, which counts until leaveUntil
	leaveUntil  base.Instant
	syncTime    time.Duration // of its slow disk, which counts until slowUntil
	slowUntil   base.Instant

	// Silences add up, and each second without silence forgives one second, as for a leader (raftgroup/patience.go).
	silentSince base.Instant // the start of the present silence, moved back by what was not forgiven; or 0
	forgivenAt  base.Instant
}

// OnLeaveRequested records that another copy has taken a Leave step.
func (c *Copy) OnLeaveRequested(id base.ReplicaID, reason string, now base.Instant) {
	h := c.historyOf(id)
	h.leaveReason, h.leaveUntil = reason, now.Add(leaveTTL)
}

// Opened reports whether the local replica has opened the present epoch, and that epoch is not ending. Its copy may
// still be waiting in Lead or Confirm.
func (c *Copy) Opened(f Facts) bool {
	l := f.Descriptor.GetShardLeader()
	return f.Leads && c.epoch == Epoch(f.Descriptor, f.Term) && l.GetEpoch() == c.epoch && !l.GetClosed() &&
		c.epoch > c.endedEpoch && c.yieldedAt == nil
}

// Review returns the step that the in-sync set needs now, or an Idle step. Next includes it. Also call it when the
// facts change during another step, because Lead, Confirm and Yield may be waiting for a copy that has to leave the
// set.
func (c *Copy) Review(f Facts) Step {
	c.reviewAt = 0
	if !desc.HasInSyncSet(f.Descriptor) || !c.Opened(f) {
		return Step{}
	}
	next := newSetChange(f)
	next.setMinCopies()
	faults := c.lastingFaults(f)
	c.grow(f, next, len(faults))
	if len(faults) > 0 {
		next.remove(faults)
	} else {
		next.remove(c.slowCopy(f))
	}
	next.fill()
	step := next.step(c.epoch)
	if step.Action == Idle && blocksRepair(f, faults) {
		c.endedEpoch, c.leading = c.epoch, false
		return c.handOver(f, "the outgoing leader cannot replace a faulty copy")
	}
	return step
}

// blocksRepair reports whether the leader should end its epoch, because min_copies keeps faulty copies in the set while
// the leader is being swapped out. No replacement can be added before the swap ends, and a planned hand-over would wait
// for those copies forever.
func blocksRepair(f Facts, faults map[base.ReplicaID]string) bool {
	if stays, _ := desc.Votes(desc.Replica(f.Descriptor, f.Replica).GetRole()); stays || len(faults) == 0 {
		return false
	}
	return pinnedLeader(f.Descriptor) == 0 && slices.ContainsFunc(f.otherCopies(), func(r *metapb.Replica) bool {
		return f.canLead(idOf(r)) && f.reaches(idOf(r)) && faults[idOf(r)] == ""
	})
}

// ReviewAt returns when the latest Review must be repeated although no fact has changed, or 0.
func (c *Copy) ReviewAt() base.Instant { return c.reviewAt }

// scheduleUnlessDue schedules a review for a time, unless that time has come. It reports whether it has.
func (c *Copy) scheduleUnlessDue(f Facts, at base.Instant) (due bool) {
	if f.Now < at && (c.reviewAt == 0 || at < c.reviewAt) {
		c.reviewAt = at
	}
	return f.Now >= at
}

func (c *Copy) historyOf(id base.ReplicaID) *peerHistory {
	if c.peers == nil {
		c.peers = map[base.ReplicaID]*peerHistory{}
	}
	if c.peers[id] == nil {
		c.peers[id] = &peerHistory{}
	}
	return c.peers[id]
}

// lastingFaults returns the copies that should leave the set, with the reasons.
func (c *Copy) lastingFaults(f Facts) map[base.ReplicaID]string {
	faults := map[base.ReplicaID]string{}
	for _, r := range f.otherCopies() {
		h := c.historyOf(idOf(r))
		h.observeState(r, f.Now)
		h.observeSilence(f.Peers[idOf(r)], f.Now)
		switch fault := c.fault(f, r); {
		case fault == "":
			h.removeAt = 0
		case !f.HasLease: // the fault may well be this node's
			h.removeAt = 0
			c.scheduleUnlessDue(f, f.Now.Add(faultGrace))
		default:
			if h.removeAt == 0 {
				h.removeAt = f.Now.Add(faultGrace)
			}
			awaitsProbe := f.Probing && !f.Peers[idOf(r)].Silent
			if f.Now < h.leaveUntil || c.scheduleUnlessDue(f, h.removeAt) && !awaitsProbe {
				faults[idOf(r)] = fault
			}
		}
	}
	return faults
}

// observeState starts the back-off of a copy that has left the set since the last review.
func (h *peerHistory) observeState(r *metapb.Replica, now base.Instant) {
	if h.counted && r.Sync == desc.Out {
		if now.Sub(h.leftAt) > flapMemory {
			h.rejoinDelay = 0
		}
		h.leftAt = now
		h.rejoinDelay = base.Backoff{Min: minRejoinDelay, Max: maxRejoinDelay}.Next(h.rejoinDelay)
	}
	h.counted = r.Sync != desc.Out
}

func (h *peerHistory) observeSilence(p Peer, now base.Instant) {
	switch {
	case !h.counted: // the silence delays no write
		h.silentSince, h.forgivenAt = 0, 0
	case p.Silent:
		h.silentSince = p.SilentSince.Add(-max(0, h.forgivenAt.Sub(p.SilentSince)))
	case h.silentSince != 0:
		h.silentSince, h.forgivenAt = 0, now.Add(min(now.Sub(h.silentSince), flapMemory))
	}
}

// fault returns why writes should stop waiting for a copy, or "". It schedules a review for when that may change.
func (c *Copy) fault(f Facts, r *metapb.Replica) string {
	switch p, h := f.Peers[idOf(r)], c.historyOf(idOf(r)); {
	case r.Sync == desc.Out:
	case !c.scheduleUnlessDue(f, h.leaveUntil):
		return h.leaveReason
	case p.Silent: // a silent node gets as much time as a silent leader, although its copy stalls
		p.SilentSince = h.silentSince
		return c.nodeFault(f, p)
	case p.Stalled:
		return "it does not acknowledge writes"
	case r.Sync == desc.Joining && !p.CaughtUp && !c.Confirmed(f):
		return "it has fallen behind"
	}
	return ""
}

func (c *Copy) nodeFault(f Facts, p Peer) string {
	switch {
	case p.Crashed:
		return "its node has stopped"
	case p.Silent && c.scheduleUnlessDue(f, p.SilentSince.Add(f.FailoverAfter)):
		return fmt.Sprintf("its node is silent, and failover_after is %s", f.FailoverAfter)
	}
	return ""
}

// grow lets healthy copies advance by one state. A copy that min_copies needs, in place of one of the faulty copies,
// waits neither for its back-off nor for the storage, which is blocked by those copies.
func (c *Copy) grow(f Facts, next *setChange, faulty int) {
	for _, r := range f.otherCopies() {
		p, h := f.Peers[idOf(r)], c.historyOf(idOf(r))
		switch {
		case p.Silent || p.Stalled || !c.scheduleUnlessDue(f, h.leaveUntil):
		case r.Sync == desc.Joining && c.Confirmed(f):
			next.move(r, desc.InSync, "is in sync")
		case r.Sync != desc.Out || !p.CaughtUp:
		case desc.SpareCopies(next.after) < faulty,
			c.Confirmed(f) && c.scheduleUnlessDue(f, h.leftAt.Add(h.rejoinDelay)) && !c.isSlow(f, idOf(r)):
			next.move(r, desc.Joining, "")
		}
	}
}

// outAtOpening returns the copies that leave the set with the record that opens an epoch, so that Lead does not wait
// for a former leader that is down.
func (c *Copy) outAtOpening(f Facts) (out []base.ReplicaID, reason string) {
	faults := map[base.ReplicaID]string{}
	for _, r := range f.otherCopies() {
		if fault := c.nodeFault(f, f.Peers[idOf(r)]); fault != "" && r.Sync != desc.Out {
			faults[idOf(r)] = fault
		}
	}
	next := newSetChange(f)
	next.remove(faults)
	step := next.step(c.epoch)
	return step.Replicas, step.Reason
}

func (f *Facts) otherCopies() []*metapb.Replica {
	return slices.DeleteFunc(slices.Clone(f.Descriptor.Replicas), func(r *metapb.Replica) bool {
		return r.Kind != desc.Copy || idOf(r) == f.Replica
	})
}

// setChange collects the parts of one Change step.
type setChange struct {
	facts    Facts
	after    *metapb.RangeDescriptor // a private copy of the descriptor, with the changes so far
	reasons  []string
	subjects []base.NodeID // the nodes whose copies the reasons name
}

func newSetChange(f Facts) *setChange { return &setChange{facts: f, after: desc.Clone(f.Descriptor)} }

// move changes the state of a copy. An empty event is not worth an operator's attention.
func (s *setChange) move(r *metapb.Replica, to metapb.SyncState, event string) {
	desc.Replica(s.after, idOf(r)).Sync = to
	if event != "" {
		s.reasons = append(s.reasons, fmt.Sprintf("the copy on %s %s", base.NodeID(r.NodeId), event))
		s.subjects = append(s.subjects, base.NodeID(r.NodeId))
	}
}

// setMinCopies adopts min_copies from the policy. The setting rises only as far as the shard has voters with data.
// Otherwise, raising it together with the number of replicas would stop all writes until the new copies are built.
func (s *setChange) setMinCopies() {
	if s.facts.Policy == nil {
		return
	}
	copies := uint32(0)
	for _, r := range s.after.Replicas {
		if inNew, _ := desc.Votes(r.Role); inNew && r.Kind == desc.Copy {
			copies++
		}
	}
	current := max(1, s.after.Shard.MinCopies)
	if n := min(max(1, s.facts.Policy.MinCopies), max(current, copies)); n != current {
		s.after.Shard.MinCopies = n
		s.reasons = append(s.reasons, fmt.Sprintf("min_copies is %d", n))
	}
}

// remove takes all faulty copies out of the set, or none if min_copies forbids that. Removing only some would resume
// no write, and would cost those copies their right to lead.
func (s *setChange) remove(faults map[base.ReplicaID]string) {
	if len(faults) == 0 {
		return
	}
	smaller := *s
	smaller.after = desc.Clone(s.after)
	for _, r := range s.after.Replicas {
		if fault := faults[idOf(r)]; fault != "" {
			smaller.move(r, desc.Out, "has left the in-sync set: "+fault)
		}
	}
	if desc.SpareCopies(smaller.after) >= 0 {
		*s = smaller
	}
}

// fill makes writes wait for as many copies as min_copies demands, even for copies that are behind or down.
func (s *setChange) fill() {
	for _, silent := range []bool{false, true} {
		for _, r := range s.after.Replicas {
			if r.Kind == desc.Copy && r.Sync == desc.Out && s.facts.Peers[idOf(r)].Silent == silent &&
				desc.SpareCopies(s.after) < 0 {
				s.move(r, desc.Joining, "")
			}
		}
	}
}

func (s *setChange) step(epoch uint64) Step {
	before := s.facts.Descriptor
	if desc.Equal(before, s.after) {
		return Step{}
	}
	change := &kvpb.ChangeCopies{ExpectedGeneration: before.Generation, Epoch: epoch}
	if n := s.after.Shard.MinCopies; n != before.Shard.MinCopies {
		change.MinCopies = &n
	}
	step := Step{Action: Change, Epoch: epoch, Change: change, Reason: strings.Join(s.reasons, "; ")}
	if len(s.subjects) == 1 && len(s.reasons) == 1 {
		step.Subject = s.subjects[0]
	}
	for i, r := range s.after.Replicas {
		if proto.Equal(r, before.Replicas[i]) {
			continue
		}
		change.Replicas = append(change.Replicas, r)
		if r.Sync == desc.Out {
			step.Replicas = append(step.Replicas, idOf(r))
		}
	}
	return step
}
