package allocator

import "fmt"

// Drain: replicas leave nodes that are leaving or have been slow for long, and leaders leave nodes that drain or leave.
// If no node can take a leaving replica, it is removed, provided that enough voters remain.

func wantsDrain(s *Snapshot, v *view) bool {
	for _, n := range v.voters.slice() {
		if x := &s.nodes[n]; x.State == Leaving || x.slowLong {
			return true
		}
	}
	return v.e.leader != none && s.nodes[v.e.leader].mustNotLead()
}

// mustNotLead reports whether leaders have to move off the node.
func (n *node) mustNotLead() bool { return n.known && (n.Draining || n.State == Leaving) }

func planDrain(p *pass, v *view) (x *proposal, because reason) {
	for _, out := range v.voters.slice() {
		n := &p.s.nodes[out]
		var w reason
		switch {
		case n.State == Leaving:
			x, w = p.vacate(v, out)
		case n.slowLong && p.guard.slowNodes:
			w = reasonManySlow
		case n.slowLong:
			x, w = p.swap(v, GoalDrain, out, fmt.Sprintf("%s has been slow for %s (%s)", n.ID, n.SlowFor, n.Slow))
		}
		if x != nil {
			return x, reasonNone
		}
		if because == reasonNone {
			because = w
		}
	}
	if l := v.e.leader; l != none && p.s.nodes[l].mustNotLead() {
		to := p.bestLeader(v, v.caughtUp, set{}, l)
		if to == none {
			return nil, reasonNoLeader
		}
		return &proposal{
			goal:   GoalDrain,
			leader: to,
			reason: fmt.Sprintf("%s must not lead: transferring to %s", p.s.idOf(l), p.s.idOf(to)),
		}, reasonNone
	}
	return nil, because
}

func (p *pass) vacate(v *view, out slot) (*proposal, reason) {
	id := p.s.idOf(out)
	if v.voters.n > v.r.Replicas {
		if x, _ := p.drop(v, GoalDrain, out,
			fmt.Sprintf("%s is leaving, and there are more voters than wanted", id)); x != nil {
			return x, reasonNone
		}
	}
	x, w := p.swap(v, GoalDrain, out, fmt.Sprintf("%s is leaving", id))
	if x == nil && w == reasonNoNode && v.voters.n > v.r.atLeast() {
		return p.drop(v, GoalDrain, out,
			fmt.Sprintf("%s is leaving, no node can take its replica, and %d voters suffice", id, v.voters.n-1))
	}
	return x, w
}
