package allocator

import "fmt"

// GoalReplace replaces lost voters: those on nodes that have failed, have left, have no record, or have been suspect
// for the placement's FailedAfter, and copies whose debt is overdue (debt.go). The guard against mass failures
// (guard.go) may delay it.
//
// If no node can take a replica, lost voters are removed without a replacement in two cases. Several voters are removed
// if that makes the range safer: five voters of which two are lost tolerate no further failure, but the remaining three
// alone tolerate one. A single voter is removed if its node has left the cluster. In both cases Placement.AtLeast must
// allow the smaller number, which by default it does only for Cairn's own keyspaces.

// lostVoter returns the range's first lost voter, or none.
func (s *Snapshot) lostVoter(v *view) slot {
	for _, n := range v.voters.slice() {
		if s.isLost(v, n) {
			return n
		}
	}
	return none
}

func (s *Snapshot) lostReason(v *view, at slot) string {
	n := &s.nodes[at]
	switch {
	case !n.lost(v.rules.FailedAfter):
		return fmt.Sprintf("%s, and has not worked for %s", s.describeFault(v, at), v.rules.FailedAfter)
	case !n.hasRecord:
		return fmt.Sprintf("%s has no record", n.ID)
	case n.State == Left:
		return fmt.Sprintf("%s has left", n.ID)
	case n.State == Failed:
		return fmt.Sprintf("%s has failed", n.ID)
	}
	return fmt.Sprintf("%s has been suspect for %s", n.ID, n.Suspected)
}

func hasFailingVoter(s *Snapshot, v *view) bool {
	for _, n := range v.voters.slice() {
		if x := &s.nodes[n]; !x.hasRecord || x.State == Suspect || x.State == Failed || x.State == Left ||
			s.isOverdue(v, n) {
			return true
		}
	}
	return false
}

func planReplace(p *pass, v *view) (change *proposal, blockedBy reason) {
	v = p.snap.repairView(v)
	lost := set{}
	for _, n := range v.voters.slice() {
		if p.snap.isLost(v, n) {
			lost.add(n)
		}
	}
	if lost.size == 0 {
		return nil, reasonSuspect
	}
	guarded := false // a lost voter may well return, so the range must not shrink
	for _, out := range lost.slice() {
		n, cause := &p.snap.nodes[out], p.snap.lostReason(v, out)
		isWide := n.mayReturn() && p.outage(p.snap.scopeOf(v.row, GoalReplace)).stop
		guarded = guarded || isWide || n.alive()
		switch {
		case !v.isSurplus(out):
			change, blockedBy = p.repairVoter(v, GoalReplace, out, cause)
		case isWide:
			blockedBy = reasonManyFailures
		case !p.snap.hasSource(v, out):
			blockedBy = reasonNoSource
		default:
			change, blockedBy = p.removeVoter(v, GoalReplace, out,
				cause+", and there are more voters than wanted: removing it")
		}
		if change != nil {
			return change, reasonNone
		}
	}
	if blockedBy == reasonNoNode && lost.size >= 2 && !guarded {
		return p.shrink(v, lost)
	}
	if out := lost.slots[0]; blockedBy == reasonNoNode && lost.size == 1 &&
		p.snap.nodes[out].State == Left && v.mayShrink() {
		return p.removeVoter(v, GoalReplace, out, fmt.Sprintf("%s, no node can take its replica, and %d voters suffice",
			p.snap.lostReason(v, out), v.voters.size-1))
	}
	return nil, blockedBy
}

// shrink proposes to remove all lost voters, if the number of remaining voters is odd and the placement allows it.
func (p *pass) shrink(v *view, lost set) (*proposal, reason) {
	rest := v.voters
	for _, n := range lost.slice() {
		rest = rest.without(n)
	}
	if v.hasInSyncSet() || rest.size%2 == 0 || rest.size < v.rules.minVoters() || !v.keepsQuorum(set{}, lost) ||
		p.snap.costOf(v, rest).violations > p.snap.costOf(v, v.voters).violations {
		return nil, reasonNoNode
	}
	change := &proposal{goal: GoalReplace, voters: rest, removes: lost, leader: none}
	change.reason = fmt.Sprintf("%d voters are lost, and no node can replace them: the remaining %d are safer alone",
		lost.size, rest.size)
	return p.withinLimits(change)
}
