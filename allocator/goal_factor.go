package allocator

import "fmt"

// GoalFactor adds or removes voters until a range has the replication factor that its placement asks for. If there are
// too few nodes for the wanted number of voters, the planner stops at an odd number: a fourth voter would tolerate no
// further failure and slow down writes. Two of four voters also share one of three zones, whose loss then stops the
// range. So a range that is left with an even number gives up a voter, if Placement.AtLeast allows that.

// targetVoters returns how many voters the range should have, given the available nodes.
func (s *Snapshot) targetVoters(v *view) int {
	possible := v.voters.size + s.eligibleNodes
	for _, n := range v.voters.slice() {
		// A voter on an eligible node was counted twice. A voter on a dead or leaving node does not count at all.
		if x := &s.nodes[n]; x.eligible || !x.alive() || x.State == Leaving {
			possible--
		}
	}
	for _, n := range v.observers.slots[:min(v.observers.size, v.rules.Observers)] {
		if s.nodes[n].eligible && !s.isMisplacedObserver(v, n) {
			possible--
		}
	}
	n := min(v.wantedVoters(), possible)
	if n < v.wantedVoters() && n > 2 && n%2 == 0 {
		n--
	}
	if v.voters.size <= v.wantedVoters() {
		n = max(n, v.voters.size) // existing voters stay
	}
	return n
}

func hasWrongVoterCount(s *Snapshot, v *view) bool {
	switch want := v.wantedVoters(); {
	case v.extra.hasRequestedVoters:
		return false
	case v.involvesWitnesses():
		return v.missing(Copy) != 0 || v.missing(Witness) != 0
	default:
		return v.voters.size > want || v.voters.size < want && v.voters.size < s.targetVoters(v) ||
			v.mayShrinkToOdd()
	}
}

// mayShrinkToOdd reports whether the range should give up a voter if it cannot get another one. While a voter is down
// or behind, the range needs all the others.
func (v *view) mayShrinkToOdd() bool {
	n := v.voters.size
	return n < v.wantedVoters() && n > 2 && n%2 == 0 && v.mayShrink() && v.caughtUp.size == n
}

func planVoterCount(p *pass, v *view) (*proposal, reason) {
	switch change := p.makeCopyInPlace(v); {
	case change != nil:
		return p.withinLimits(change)
	case v.involvesWitnesses():
		return p.planKinds(v)
	case v.voters.size > v.wantedVoters():
		return p.removeExtraVoter(v)
	}
	change, why := p.addMissingVoters(v)
	if change == nil && (why == reasonNoNode || why == reasonConstraints) && v.mayShrinkToOdd() {
		return p.removeExtraVoter(v)
	}
	return change, why
}

// addMissingVoters adds voters up to the target.
func (p *pass) addMissingVoters(v *view) (*proposal, reason) {
	want := p.snap.targetVoters(v)
	if want == v.voters.size {
		return nil, reasonNoNode
	}
	change := &proposal{goal: GoalFactor, voters: v.voters, leader: none}
	q := p.newSearch(v, GoalFactor, none)
	maxAdds := min(p.movesLeft(normalPace), len(v.voters.slots)-int(v.entry.numReplicas))
	blockedBy := reasonMoveLimit
	for change.voters.size < want && change.adds.size < maxAdds {
		q.keep = change.voters
		q.chosen = change.adds
		found, why := p.findTarget(&q)
		blockedBy = why
		if why != reasonNone {
			break
		}
		change.voters.add(found.node)
		change.adds.add(found.node)
		change.scores = found.scores
	}
	n := change.voters.size
	endsEven := n < want && n > 2 && n%2 == 0
	if endsEven && blockedBy == reasonNone { // the limit on moves has ended the search, so look one node further
		q.keep = change.voters
		q.chosen = change.adds
		_, blockedBy = p.findTarget(&q)
	}
	// If the nodes ran out at an even number of voters, take back the last addition.
	if endsEven && (blockedBy == reasonNoNode || blockedBy == reasonConstraints) {
		if change.adds.size == 0 {
			return nil, blockedBy
		}
		change.adds.size--
		change.voters.size--
	}
	switch {
	case change.adds.size == 0:
		return nil, blockedBy
	case !v.keepsQuorum(change.adds, set{}):
		return nil, p.quorumReason(v)
	}
	change.reason = fmt.Sprintf("%d of %d voters: adding %v",
		v.voters.size, v.wantedVoters(), p.snap.ids(change.adds.slice()))
	return change, reasonNone
}

// removeExtraVoter proposes to remove the voter that contributes least. It prefers a lost voter, then the voter whose
// removal is best for constraints and diversity, and then the voter on the most loaded node. If that node is
// busy, the range waits, because the removal of another voter would have to be undone.
func (p *pass) removeExtraVoter(v *view) (*proposal, reason) {
	best, bestCost, bestDelta, blockedBy := none, worstCost(), 0.0, reasonUnsafe
	for _, n := range v.voters.slice() {
		if !v.isSurplus(n) && !v.mayShrinkToOdd() {
			continue
		}
		if change, why := p.removeVoter(v, GoalFactor, n, "" /* cause */); change == nil && why != reasonSourceBusy {
			blockedBy = why
			continue
		}
		cost := p.snap.costOf(v, v.voters.without(n))
		delta := -p.targetLoad.deltaRemove(&p.snap.nodes[n], v.bytesOn(n))
		if p.snap.isLost(v, n) || p.snap.isStuck(v, n) {
			cost.violations -= MaxConstraints * len(v.voters.slots) // a lost voter outweighs all constraints
		}
		if c := cost.compare(bestCost); best == none || c < 0 || c == 0 && delta > bestDelta {
			best, bestCost, bestDelta = n, cost, delta
		}
	}
	if best == none {
		return nil, blockedBy
	}
	cause := fmt.Sprintf("%d voters instead of %d", v.voters.size, v.wantedVoters())
	if v.mayShrinkToOdd() {
		cause = fmt.Sprintf("%d voters survive no more failures than %d, and no node can take another one",
			v.voters.size, v.voters.size-1)
	}
	return p.removeVoter(v, GoalFactor, best, fmt.Sprintf(
		"%s: removing %s, which adds the least diversity or has the most loaded node", cause, p.snap.idOf(best)))
}
