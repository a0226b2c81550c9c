package allocator

import (
	"fmt"
	"slices"
)

// Leaders leave slow nodes first, before any replica does, and lead where the placement prefers.

// mayLead reports whether the node may receive leaders.
func (p *pass) mayLead(at slot) bool {
	n := &p.s.nodes[at]
	return n.known && n.State == Active && !n.Draining && !n.Cordoned && n.Slow == "" && n.Overloaded == ""
}

// bestLeader returns the best leader among up-to-date and fresh voters, except for but: a preferred one, then the one whose node leads least. It
// returns none if none is eligible.
func (p *pass) bestLeader(v *view, among, fresh set, but slot) slot {
	best, bestRank, bestDelta := none, 0, 0.0
	for _, n := range among.slice() {
		if n == but || !v.caughtUp.has(n) && !fresh.has(n) || slices.Contains(v.x.unfit, n) || !p.mayLead(n) {
			continue
		}
		rank, delta := v.r.rank(p.s.nodes[n].class), p.targetLoad.deltaAddLeader(&p.s.nodes[n], v.e.load)
		if best == none || rank < bestRank || rank == bestRank && delta < bestDelta {
			best, bestRank, bestDelta = n, rank, delta
		}
	}
	return best
}

func wantsLeader(s *Snapshot, v *view) bool {
	l := v.e.leader
	if l == none || v.x.requestedLeader != none {
		return false
	}
	if s.nodes[l].Slow != "" {
		return true
	}
	if len(v.r.Leaders) == 0 || s.nodes[l].mustNotLead() {
		return false
	}
	rank := v.r.rank(s.nodes[l].class)
	for _, n := range v.caughtUp.slice() {
		if slices.Contains(v.x.unfit, n) {
			continue
		}
		if x := &s.nodes[n]; v.r.rank(x.class) < rank && x.State == Active && !x.Draining && !x.Cordoned && x.Slow == "" {
			return true
		}
	}
	return false
}

func planLeader(p *pass, v *view) (*proposal, reason) {
	l := v.e.leader
	n := &p.s.nodes[l]
	to := p.bestLeader(v, v.caughtUp, set{}, l)
	if to == none {
		return nil, reasonNoLeader
	}
	x := &proposal{goal: GoalLeader, leader: to}
	switch {
	case n.Slow != "":
		x.reason = fmt.Sprintf("%s is slow (%s): transferring to %s", n.ID, n.Slow, p.s.idOf(to))
	case v.r.rank(p.s.nodes[to].class) < v.r.rank(n.class):
		x.reason = fmt.Sprintf("the placement prefers another leader: transferring to %s", p.s.idOf(to))
	default:
		return nil, reasonNoLeader
	}
	return x, reasonNone
}
