package allocator

import (
	"fmt"
	"slices"
)

// Requests by operations: voters on exactly these nodes, or a certain leader. A request is met as asked or not at all:
// it waits while one of the nodes can take no replica or more constraints would be violated. Afterwards, lower goals do
// not move the range, except off failed and leaving nodes.

func (v *view) isRequested(n slot) bool { return slices.Contains(v.x.requested, n) }

func (v *view) meetsRequest() bool {
	if len(v.x.requested) != v.voters.n {
		return false
	}
	for _, n := range v.voters.slice() {
		if !v.isRequested(n) {
			return false
		}
	}
	return true
}

func wantsRequested(_ *Snapshot, v *view) bool {
	return v.x.hasRequest && !v.meetsRequest() ||
		v.x.requestedLeader != none && v.e.leader != none && v.x.requestedLeader != v.e.leader
}

func planRequested(p *pass, v *view) (*proposal, reason) {
	if !v.x.hasRequest || v.meetsRequest() {
		return p.planRequestedLeader(v)
	}
	x := &proposal{goal: GoalRequested, leader: none, reason: "requested: " + fmt.Sprint(p.s.ids(v.x.requested))}
	q := search{v: v, goal: GoalRequested}
	for _, n := range v.x.requested {
		if x.voters.n == len(x.voters.at) {
			return nil, reasonRequestedUnavailable
		}
		x.voters.add(n)
		if v.voters.has(n) {
			continue
		}
		x.adds.add(n)
		if w := p.checkNode(&q, n); w.passes() {
			return nil, reasonTargetsBusy
		} else if w != reasonNone {
			return nil, reasonRequestedUnavailable
		}
	}
	for _, n := range v.voters.slice() {
		if !v.isRequested(n) {
			x.removes.add(n)
		}
	}
	switch {
	case x.voters.n == 0 || v.voters.n+x.adds.n > len(v.voters.at):
		return nil, reasonRequestedUnavailable
	case p.s.costOf(v, x.voters).violations > p.s.costOf(v, v.voters).violations:
		return nil, reasonRequestedConstraints
	case !v.safe(x.adds, x.removes):
		return nil, p.unsafe(v)
	}
	if x.voters.has(v.x.requestedLeader) {
		x.leader = v.x.requestedLeader
	} else if v.e.leader != none && !x.voters.has(v.e.leader) {
		x.leader = p.bestLeader(v, x.voters, x.adds, none)
	}
	return p.withinLimits(x)
}

func (p *pass) planRequestedLeader(v *view) (*proposal, reason) {
	if l := v.x.requestedLeader; !v.caughtUp.has(l) || !p.mayLead(l) {
		return nil, reasonRequestedUnavailable
	}
	return &proposal{goal: GoalRequested, leader: v.x.requestedLeader, reason: "requested leader"}, reasonNone
}
