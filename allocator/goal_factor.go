package allocator

import "fmt"

// Replication factor. If there are too few nodes for the wanted number of voters, the planner stops at an odd number: a
// fourth voter would tolerate no further failure and slow down writes. It does not remove a voter to reach an odd
// number.

// targetVoters returns how many voters the range should have, given the available nodes.
func (s *Snapshot) targetVoters(v *view) int {
	could := v.voters.n + s.ableNodes
	for _, n := range v.voters.slice() {
		// counted already, or about to need a replacement
		if x := &s.nodes[n]; x.able || !x.alive() || x.State == Leaving {
			could--
		}
	}
	n := min(v.r.Replicas, could)
	if n < v.r.Replicas && n > 2 && n%2 == 0 {
		n--
	}
	if v.voters.n <= v.r.Replicas {
		n = max(n, v.voters.n) // existing voters stay
	}
	return n
}

func wantsFactor(s *Snapshot, v *view) bool {
	return !v.x.hasRequest && (v.voters.n > v.r.Replicas || v.voters.n < v.r.Replicas && v.voters.n < s.targetVoters(v))
}

func planFactor(p *pass, v *view) (*proposal, reason) {
	if v.voters.n > v.r.Replicas {
		return p.removeExtraVoter(v)
	}
	return p.addMissingVoters(v)
}

// addMissingVoters adds voters up to the target.
func (p *pass) addMissingVoters(v *view) (*proposal, reason) {
	want := p.s.targetVoters(v)
	x := &proposal{goal: GoalFactor, voters: v.voters, leader: none}
	q := search{v: v, goal: GoalFactor, violations: p.s.costOf(v, v.voters).violations}
	room := min(p.movesLeft(false), len(v.voters.at)-int(v.e.n))
	because := reasonMoveLimit
	for x.voters.n < want && x.adds.n < room {
		q.keep = x.voters
		q.chosen = x.adds
		found, w := p.find(&q)
		if because = w; w != reasonNone {
			break
		}
		x.voters.add(found.node)
		x.adds.add(found.node)
		x.scores = found.scores
	}
	if n := x.voters.n; n < want && n > 2 && n%2 == 0 && (because == reasonNoNode || because == reasonConstraints) {
		if x.adds.n == 0 {
			return nil, because
		}
		x.adds.n--
		x.voters.n--
	}
	switch {
	case x.adds.n == 0:
		return nil, because
	case !v.safe(x.adds, set{}):
		return nil, p.unsafe(v)
	}
	x.reason = fmt.Sprintf("%d of %d voters: adding %v", v.voters.n, v.r.Replicas, p.s.ids(x.adds.slice()))
	return x, reasonNone
}

// removeExtraVoter removes the voter that contributes least: a lost one, then the one whose removal leaves the best
// diversity, then the one on the most loaded node.
func (p *pass) removeExtraVoter(v *view) (*proposal, reason) {
	best, bestWorth, bestDelta, because := none, worstCost(), 0.0, reasonUnsafe
	for _, n := range v.voters.slice() {
		x, w := p.drop(v, GoalFactor, n, "")
		if x == nil {
			because = w
			continue
		}
		cost, delta := p.s.costOf(v, x.voters), -p.targetLoad.deltaRemove(&p.s.nodes[n], v.e.bytes)
		if p.s.nodes[n].lost(v.r.FailedAfter) {
			cost.violations -= MaxConstraints * len(v.voters.at) // a lost voter outweighs all constraints
		}
		if c := cost.compare(bestWorth); best == none || c < 0 || c == 0 && delta > bestDelta {
			best, bestWorth, bestDelta = n, cost, delta
		}
	}
	if best == none {
		return nil, because
	}
	return p.drop(v, GoalFactor, best,
		fmt.Sprintf("%d voters instead of %d: removing %s, which adds the least diversity or has the most loaded node",
			v.voters.n, v.r.Replicas, p.s.idOf(best)))
}
