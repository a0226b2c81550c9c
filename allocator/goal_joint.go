package allocator

import "fmt"

// Leftovers of interrupted changes. A joint configuration is completed. A learner that would be chosen now anyway
// becomes a voter, because it already has the data. Any other learner is removed.

func wantsJoint(_ *Snapshot, v *view) bool { return v.joint || v.learners.n > 0 }

func planJoint(p *pass, v *view) (*proposal, reason) {
	if v.joint {
		before := v.outgoing.n
		for i := range v.e.n {
			if v.e.replicas[i].role == Voter {
				before++
			}
		}
		was := v.caughtUpOutgoing
		for _, n := range v.caughtUp.slice() {
			if !v.incoming(n) {
				was++
			}
		}
		if v.caughtUp.n < quorum(v.voters.n) || was < quorum(before) {
			return nil, reasonQuorumLost
		}
		return &proposal{
			goal: GoalJoint, voters: v.voters, removes: v.outgoing, leader: none,
			reason: "completing an interrupted joint configuration",
		}, reasonNone
	}
	l := v.learners.at[0]
	if x := p.promoteLearner(v, l); x != nil {
		return p.withinLimits(x)
	}
	return &proposal{
		goal: GoalJoint, voters: v.voters, removes: set{}.with(l), leader: none,
		reason: fmt.Sprintf("removing a leftover learner on %s: it is not needed, or its node is unsuitable",
			p.s.idOf(l)),
	}, reasonNone
}

// withinLimits returns the proposal, or a reason if its nodes or the scheduler have too many moves in flight.
func (p *pass) withinLimits(x *proposal) (*proposal, reason) {
	if p.movesLeft(false) < max(x.adds.n, x.removes.n) && p.s.moves > 0 {
		return nil, reasonMoveLimit
	}
	for _, n := range x.adds.slice() {
		if p.s.nodes[n].moves >= p.movesPerNode(false) {
			return nil, reasonTargetsBusy
		}
	}
	for _, n := range x.removes.slice() {
		if m := &p.s.nodes[n]; m.alive() && m.moves >= p.movesPerNode(false) {
			return nil, reasonSourceBusy
		}
	}
	return x, reasonNone
}

func (v *view) incoming(n slot) bool {
	for i := range v.e.n {
		if v.e.replicas[i].node == n {
			return v.e.replicas[i].role == Incoming
		}
	}
	return false
}

// promoteLearner proposes to make the learner a voter, or returns nil if it is not wanted or its node is not healthy.
func (p *pass) promoteLearner(v *view, l slot) *proposal {
	n := &p.s.nodes[l]
	if !n.known || n.State != Active || n.Draining || n.Cordoned || n.Slow != "" ||
		v.voters.has(l) || v.x.refused[n.ID] != "" {
		return nil
	}
	x := &proposal{goal: GoalJoint, leader: none, adds: set{}.with(l)}
	out := p.voterToReplace(v, l)
	switch {
	case out != none:
		x.voters, x.removes = v.voters.without(out).with(l), set{}.with(out)
		x.reason = fmt.Sprintf("a leftover learner on %s replaces %s", p.s.idOf(l), p.s.idOf(out))
	case v.voters.n < p.s.targetVoters(v) && v.voters.n+v.learners.n <= len(v.voters.at):
		x.voters = v.voters.with(l)
		x.reason = fmt.Sprintf("a leftover learner on %s becomes the missing voter", p.s.idOf(l))
	default:
		return nil
	}
	if p.s.costOf(v, x.voters).violations > p.s.costOf(v, v.voters).violations || !v.safe(x.adds, x.removes) {
		return nil
	}
	if v.e.leader != none && !x.voters.has(v.e.leader) {
		x.leader = p.bestLeader(v, x.voters, x.adds, none)
	}
	return x
}

// voterToReplace returns the voter that the learner replaces: one that is lost, leaving, or not requested while the
// learner is.
func (p *pass) voterToReplace(v *view, l slot) slot {
	if v.x.hasRequest {
		for _, n := range v.voters.slice() {
			if !v.isRequested(n) && v.isRequested(l) {
				return n
			}
		}
		return none
	}
	for _, n := range v.voters.slice() {
		if p.s.nodes[n].lost(v.r.FailedAfter) {
			return n
		}
	}
	for _, n := range v.voters.slice() {
		if p.s.nodes[n].State == Leaving {
			return n
		}
	}
	return none
}
