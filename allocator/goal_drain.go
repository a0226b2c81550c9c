package allocator

import "fmt"

// Drain: replicas leave nodes that are leaving or have been slow for long, and leaders leave nodes that drain or leave.
// If no node can take a leaving replica, it is removed, provided that enough voters remain.

func wantsDrain(s *Snapshot, v *view) bool {
	for _, n := range v.voters.slice() {
		if x := &s.nodes[n]; x.State == Leaving || x.slowTooLong {
			return true
		}
	}
	return v.entry.leader != none && s.nodes[v.entry.leader].mustNotLead()
}

// mustNotLead reports whether leaders have to move off the node.
func (n *node) mustNotLead() bool { return n.known && (n.Draining || n.State == Leaving) }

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
			change, why = p.swap(v, GoalDrain, out,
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
		to := p.bestLeader(v, v.caughtUp, set{}, l)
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

// vacate proposes to move or remove the voter on the leaving node out.
func (p *pass) vacate(v *view, out slot) (*proposal, reason) {
	id := p.snap.idOf(out)
	if v.voters.size > v.rules.Replicas {
		cause := fmt.Sprintf("%s is leaving, and there are more voters than wanted", id)
		if change, _ := p.drop(v, GoalDrain, out, cause); change != nil {
			return change, reasonNone
		}
	}
	change, why := p.swap(v, GoalDrain, out, fmt.Sprintf("%s is leaving", id))
	if change == nil && why == reasonNoNode && v.voters.size > v.rules.atLeast() {
		return p.drop(v, GoalDrain, out,
			fmt.Sprintf("%s is leaving, no node can take its replica, and %d voters suffice", id, v.voters.size-1))
	}
	return change, why
}
