package allocator

import "fmt"

// GoalJoint cleans up after interrupted membership changes. It completes a joint configuration. It promotes a leftover
// learner if the range needs a new voter anyway, because the learner already has the data. It removes any other
// learner.

func needsJointCleanup(_ *Snapshot, v *view) bool { return v.joint || v.learners.size > 0 }

func planJointCleanup(p *pass, v *view) (*proposal, reason) {
	if v.joint {
		oldVoters := v.outgoing.size
		for i := range v.entry.numReplicas {
			if v.entry.replicas[i].role == Voter {
				oldVoters++
			}
		}
		oldCaughtUp := v.caughtUpOutgoing
		for _, n := range v.caughtUp.slice() {
			if v.replicaOn(n).role != Incoming {
				oldCaughtUp++
			}
		}
		if v.caughtUp.size < quorum(v.voters.size) || oldCaughtUp < quorum(oldVoters) {
			return nil, reasonQuorumLost
		}
		return &proposal{
			goal: GoalJoint, voters: v.voters, removes: v.outgoing, leader: none,
			reason: "completing an interrupted joint configuration",
		}, reasonNone
	}
	learner := v.learners.slots[0]
	if v.learners.size > 1 && v.isNeededForMinCopies(learner) && !p.snap.nodes[learner].alive() {
		learner = v.learners.slots[1]
	}
	if change := p.promoteLearner(v, learner); change != nil {
		return p.withinLimits(change)
	}
	if v.isNeededForMinCopies(learner) {
		return nil, reasonNotInSync // a later goal may add the copy that takes its place
	}
	return &proposal{
		goal: GoalJoint, voters: v.voters, removes: set{}.with(learner), leader: none,
		reason: fmt.Sprintf("removing a leftover learner on %s: it is not needed, or its node is unsuitable",
			p.snap.idOf(learner)),
	}, reasonNone
}

// withinLimits returns the proposal, or a reason if its nodes or the scheduler have too many moves in flight.
func (p *pass) withinLimits(change *proposal) (*proposal, reason) {
	return p.withinPace(change, normalPace)
}

// withinPace is like withinLimits, but applies the lower limits of slowPace if slow is set.
func (p *pass) withinPace(change *proposal, slow bool) (*proposal, reason) {
	if p.movesLeft(slow) < max(change.adds.size, change.removes.size) && p.snap.moves > 0 {
		return nil, reasonMoveLimit
	}
	for _, n := range change.adds.slice() {
		if p.snap.nodes[n].moves >= p.movesPerNode(slow) {
			return nil, reasonTargetsBusy
		}
	}
	for _, n := range change.removes.slice() {
		if m := &p.snap.nodes[n]; m.alive() && m.moves >= p.movesPerNode(slow) {
			return nil, reasonSourceBusy
		}
	}
	return change, reasonNone
}

// promoteLearner proposes to make the learner a voter, or returns nil if the range needs no new voter or the learner's
// node is not healthy.
func (p *pass) promoteLearner(v *view, learner slot) *proposal {
	n := &p.snap.nodes[learner]
	if !n.hasRecord || n.State != Active || n.Draining || n.Cordoned || n.Slow != "" ||
		v.voters.has(learner) || v.extra.refused[n.ID] != "" || p.snap.isStuck(v, learner) {
		return nil
	}
	change := &proposal{goal: GoalJoint, leader: none, adds: set{}.with(learner)}
	out, kind := p.voterToReplace(v, learner), v.learners.kindOf(learner)
	switch {
	case out != none:
		change.voters, change.removes = v.voters.moved(out, learner), set{}.with(out)
		change.reason = fmt.Sprintf("a leftover learner on %s replaces %s", p.snap.idOf(learner), p.snap.idOf(out))
	case v.missing(kind) > 0 && (v.involvesWitnesses() || v.voters.size < p.snap.targetVoters(v)):
		change.voters = v.voters.withAs(learner, kind)
		change.reason = fmt.Sprintf("a leftover learner on %s becomes the missing voter", p.snap.idOf(learner))
	default:
		return nil
	}
	if p.snap.costOf(v, change.voters).violations > p.snap.costOf(v, v.voters).violations ||
		!v.keepsQuorum(change.adds, change.removes) {
		return nil
	}
	if v.entry.leader != none && !change.voters.has(v.entry.leader) {
		change.leader = p.bestLeader(v, change.voters, change.adds, none /* excluded */)
	}
	return change
}

// voterToReplace returns the voter that the learner should replace, or none. If an operation has requested the
// learner's node, this is a voter that the request omits. Without a request, it is a lost, broken or leaving voter.
func (p *pass) voterToReplace(v *view, learner slot) slot {
	sameKind := v.voters.ofKind(v.learners.kindOf(learner))
	if v.extra.hasRequestedVoters {
		for _, n := range sameKind.slice() {
			if !v.isRequested(n) && v.isRequested(learner) {
				return n
			}
		}
		return none
	}
	for _, n := range sameKind.slice() {
		isBroken := p.snap.isLost(v, n) || p.snap.isStuck(v, n) // a new scheduler does not know the debt
		if isBroken && !p.snap.isIrreplaceableLeader(v, n) {
			return n
		}
	}
	for _, n := range sameKind.slice() {
		if p.snap.nodes[n].State == Leaving {
			return n
		}
	}
	return none
}
