package allocator

// This file holds back voluntary changes while the maintenance window is closed (Policy.WindowClosed). A change is
// voluntary if the range is as safe without it: balancing, and the preferences for leaders and replicas. Changes that
// restore copies, spread them over localities, meet a required constraint, or leave a node that is slow, full or
// drained never wait. Neither do the changes that an operator has requested.

// plan returns the proposal of a goal, or the reason why it is blocked.
func (p *pass) plan(g *goal, v *view) (*proposal, reason) {
	change, why := g.plan(p, v)
	if change != nil && p.snap.policy.WindowClosed != "" && p.snap.isVoluntary(v, change) {
		return nil, reasonWindow
	}
	return change, why
}

// isVoluntary reports whether the proposal of a goal in goalsByPriority may wait.
func (s *Snapshot) isVoluntary(v *view, change *proposal) bool {
	switch change.goal {
	case GoalConstraint, GoalDiversity:
		before, after := s.costOf(v, v.voters), s.costOf(v, change.voters)
		return after.violations >= before.violations && after.proximity >= before.proximity &&
			after.sharedByCopies >= before.sharedByCopies && after.witnessProximity >= before.witnessProximity
	case GoalLeader:
		return !s.neverLeads(v, v.entry.leader) && s.nodes[v.entry.leader].Slow == ""
	}
	return change.goal == GoalSplit
}

// probeBalance records that balancing waits for the window, if it would decide anything now. The end of the pass rolls
// the trial decision back.
func (p *pass) probeBalance() {
	decided, blocked := len(p.decisions), len(p.blocked)
	p.limit = decided + 1
	p.balanceCopies()
	p.balanceRest()
	p.blocked = p.blocked[:blocked]
	if len(p.decisions) > decided {
		p.recordBlocked(p.decisions[decided].Goal, reasonWindow)
		p.decisions = p.decisions[:decided]
	}
}
