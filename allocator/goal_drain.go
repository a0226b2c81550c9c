package allocator

import "fmt"

// GoalDrain moves replicas off nodes that are being decommissioned (Leaving) or have been slow for too long. It also
// moves leaders off nodes that are draining or being decommissioned. If no other node can take a replica of a Leaving
// node, the replica is removed, provided that enough voters remain.

func needsDrain(s *Snapshot, v *view) bool {
	for _, n := range v.voters.slice() {
		if x := &s.nodes[n]; x.State == Leaving || x.slowTooLong {
			return true
		}
	}
	return v.entry.leader != none && s.nodes[v.entry.leader].mustNotLead()
}

// mustNotLead reports whether leaders have to move off the node.
func (n *node) mustNotLead() bool { return n.hasRecord && (n.Draining || n.State == Leaving) }

func planDrain(p *pass, v *view) (change *proposal, blockedBy reason) {
	for _, out := range v.voters.slice() {
		n := &p.snap.nodes[out]
		var why reason
		switch {
		case n.State == Leaving:
			change, why = p.vacate(v, out)
		case n.slowTooLong && p.guard.tooManySlow:
			why = reasonManySlow
		case n.slowTooLong:
			change, why = p.replaceVoter(v, GoalDrain, out,
				fmt.Sprintf("%s has been slow for %s (%s)", n.ID, n.SlowFor, n.Slow))
		}
		if change != nil {
			return change, reasonNone
		}
		if blockedBy == reasonNone {
			blockedBy = why
		}
	}
	if l := v.entry.leader; l != none && p.snap.nodes[l].mustNotLead() {
		to := p.bestLeader(v, v.caughtUp, set{} /* added */, l)
		if to == none {
			return nil, reasonNoLeader
		}
		return &proposal{
			goal:   GoalDrain,
			leader: to,
			reason: fmt.Sprintf("%s must not lead: transferring to %s", p.snap.idOf(l), p.snap.idOf(to)),
		}, reasonNone
	}
	return nil, blockedBy
}

// vacate proposes to move or remove the range's voter on a Leaving node.
func (p *pass) vacate(v *view, out slot) (*proposal, reason) {
	id := p.snap.idOf(out)
	if v.isSurplus(out) {
		cause := fmt.Sprintf("%s is leaving, and there are more voters than wanted", id)
		if change, _ := p.removeVoter(v, GoalDrain, out, cause); change != nil {
			return change, reasonNone
		}
	}
	change, why := p.replaceVoter(v, GoalDrain, out, fmt.Sprintf("%s is leaving", id))
	if change == nil && why == reasonNoNode && v.mayShrink() {
		return p.removeVoter(v, GoalDrain, out,
			fmt.Sprintf("%s is leaving, no node can take its replica, and %d voters suffice", id, v.voters.size-1))
	}
	return change, why
}
