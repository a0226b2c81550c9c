package allocator

import (
	"fmt"
	"slices"
)

// GoalRequested carries out an operation's request for an exact set of voters, or for a certain leader. It never meets
// a request in part. It waits while a requested node cannot take a replica, or while the change would violate more
// constraints. As long as the request stands, the goals of lower priority leave the range alone, except to replace
// voters on failed and leaving nodes.

func (v *view) isRequested(n slot) bool { return slices.Contains(v.extra.requested, n) }

func (v *view) meetsRequest() bool {
	if len(v.extra.requested) != v.voters.size {
		return false
	}
	for _, n := range v.voters.slice() {
		if !v.isRequested(n) {
			return false
		}
	}
	return true
}

func hasUnmetRequest(_ *Snapshot, v *view) bool {
	return v.extra.hasRequestedVoters && !v.meetsRequest() ||
		v.extra.requestedLeader != none && v.entry.leader != none && v.extra.requestedLeader != v.entry.leader
}

func planRequested(p *pass, v *view) (*proposal, reason) {
	if !v.extra.hasRequestedVoters || v.meetsRequest() {
		return p.planRequestedLeader(v)
	}
	change := &proposal{
		goal:   GoalRequested,
		leader: none,
		reason: "requested: " + fmt.Sprint(p.snap.ids(v.extra.requested)),
	}
	if len(v.extra.requested)+v.observers.size > len(change.voters.slots) {
		return nil, reasonRequestedUnavailable
	}
	change.voters = p.requestedVoters(v)
	for i, n := range change.voters.slice() {
		if v.voters.has(n) {
			continue
		}
		change.adds.add(n)
		q := search{view: v, goal: GoalRequested, kind: change.voters.kinds[i]}
		if why := p.nodeRejection(&q, n); why.isTransient() {
			return nil, reasonTargetsBusy
		} else if why != reasonNone {
			return nil, reasonRequestedUnavailable
		}
	}
	for _, n := range v.voters.slice() {
		if !v.isRequested(n) {
			change.removes.add(n)
		}
	}
	switch {
	case change.voters.ofKind(Copy).size == 0 || v.voters.size+change.adds.size > len(v.voters.slots):
		return nil, reasonRequestedUnavailable
	case p.snap.costOf(v, change.voters).violations > p.snap.costOf(v, v.voters).violations:
		return nil, reasonRequestedConstraints
	case !v.keepsQuorum(change.adds, change.removes):
		return nil, p.quorumReason(v)
	}
	if change.voters.has(v.extra.requestedLeader) {
		change.leader = v.extra.requestedLeader
	} else if v.entry.leader != none && !change.voters.has(v.entry.leader) {
		change.leader = p.bestLeader(v, change.voters, change.adds, none /* excluded */)
	}
	return p.withinLimits(change)
}

// requestedVoters gives each requested node a kind. Voters that stay keep theirs. Each witness that the request omits
// moves to the new node that suits it best, and the other new nodes get copies.
func (p *pass) requestedVoters(v *view) (voters set) {
	for _, n := range v.extra.requested {
		voters.addAs(n, v.voters.kindOf(n))
	}
	for range v.voters.ofKind(Witness).size - voters.ofKind(Witness).size {
		best, bestCost := voters, worstCost()
		for i, n := range voters.slice() {
			if v.voters.has(n) || voters.kinds[i] == Witness || n == v.extra.requestedLeader {
				continue
			}
			option := voters
			option.kinds[i] = Witness
			if c := p.snap.costOf(v, option); c.compare(bestCost) < 0 {
				best, bestCost = option, c
			}
		}
		voters = best
	}
	return voters
}

func (p *pass) planRequestedLeader(v *view) (*proposal, reason) {
	if l := v.extra.requestedLeader; !v.caughtUp.has(l) || !p.mayLead(v, l) {
		return nil, reasonRequestedUnavailable
	}
	return &proposal{goal: GoalRequested, leader: v.extra.requestedLeader, reason: "requested leader"}, reasonNone
}
