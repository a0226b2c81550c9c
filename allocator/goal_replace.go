package allocator

import "fmt"

// Replacement of voters on nodes that failed, left, have no record, or have been suspect for the placement's
// FailedAfter. The guards (guard.go) slow or stop it. If no node can take a replica, lost voters are removed only if
// that makes the range safer: of five voters with two lost, three remain, and one more may fail. A single lost voter is
// removed only if its node has left. Both need Placement.AtLeast, which by default only Cairn's own keyspaces set.

func (s *Snapshot) lostVoter(v *view) slot {
	for _, n := range v.voters.slice() {
		if s.nodes[n].lost(v.r.FailedAfter) {
			return n
		}
	}
	return none
}

func (s *Snapshot) lostReason(at slot) string {
	n := &s.nodes[at]
	switch {
	case !n.known:
		return fmt.Sprintf("%s has no record", n.ID)
	case n.State == Left:
		return fmt.Sprintf("%s has left", n.ID)
	case n.State == Failed:
		return fmt.Sprintf("%s has failed", n.ID)
	}
	return fmt.Sprintf("%s has been suspect for %s", n.ID, n.Suspected)
}

func wantsReplace(s *Snapshot, v *view) bool {
	for _, n := range v.voters.slice() {
		if x := &s.nodes[n]; !x.known || x.State == Suspect || x.State == Failed || x.State == Left {
			return true
		}
	}
	return false
}

func planReplace(p *pass, v *view) (x *proposal, because reason) {
	lost := set{}
	for _, n := range v.voters.slice() {
		if p.s.nodes[n].lost(v.r.FailedAfter) {
			lost.add(n)
		}
	}
	if lost.n == 0 {
		return nil, reasonSuspect
	}
	guarded := false // a voter that may return is not removed
	for _, out := range lost.slice() {
		_, _, against := p.replacementPace(out)
		guarded = guarded || against != reasonNone
		if against == reasonNone && v.voters.n > v.r.Replicas {
			x, because = p.drop(v, GoalReplace, out,
				p.s.lostReason(out)+", and there are more voters than wanted: removing it")
		} else {
			x, because = p.swap(v, GoalReplace, out, p.s.lostReason(out))
		}
		if x != nil {
			return x, reasonNone
		}
	}
	if because == reasonNoNode && lost.n >= 2 && !guarded {
		return p.shrink(v, lost)
	}
	if out := lost.at[0]; because == reasonNoNode && lost.n == 1 &&
		p.s.nodes[out].State == Left && v.voters.n > v.r.atLeast() {
		return p.drop(v, GoalReplace, out, fmt.Sprintf("%s, no node can take its replica, and %d voters suffice",
			p.s.lostReason(out), v.voters.n-1))
	}
	return nil, because
}

// shrink proposes to remove all lost voters, if an odd number remains that tolerates as many failures.
func (p *pass) shrink(v *view, lost set) (*proposal, reason) {
	rest := v.voters
	for _, n := range lost.slice() {
		rest = rest.without(n)
	}
	if rest.n%2 == 0 || rest.n < v.r.atLeast() || !v.safe(set{}, lost) ||
		p.s.costOf(v, rest).violations > p.s.costOf(v, v.voters).violations {
		return nil, reasonNoNode
	}
	x := &proposal{goal: GoalReplace, voters: rest, removes: lost, leader: none}
	x.reason = fmt.Sprintf("%d voters are lost, and no node can replace them: the remaining %d are safer alone",
		lost.n, rest.n)
	return p.withinLimits(x)
}
