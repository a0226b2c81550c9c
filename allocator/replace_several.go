package allocator

import (
	"fmt"
	"math"
)

// Replacing several voters at once
//
// A voter may meet two constraints that no free node meets together, such as +zone=c:1 and +ssd:1. Its replacement then
// meets one of them, and another voter must move to a node that meets the other. Both moves are one decision: alone,
// the first would violate a constraint, and the second would gain nothing, so that other goals could undo it.
//
// The search is greedy. For two constraints with a number of replicas, it finds a solution if there is one, because a
// set that violates one of them can always be improved by a single exchange. For three or more, it may miss one.

// replaceSeveral proposes to replace the voter on out together with as many others as the constraints require. failed
// is the search that has found no node for that voter alone. If there is no such change, it returns nil and reasonNone.
func (p *pass) replaceSeveral(failed *search, out slot, cause string) (*proposal, reason) {
	v := failed.view
	q := *failed
	q.allowBusy = true // withinPace checks the limits when the whole change is known
	q.maxViolations = math.MaxInt
	first := p.probe(&q)
	if first.node == none {
		return nil, reasonNone
	}
	change := &proposal{goal: q.goal, voters: q.result(first.node), leader: none, scores: first.scores}
	change.adds.add(first.node)
	change.removes.add(out)
	for p.snap.costOf(v, change.voters).violations > failed.maxViolations {
		if !p.addExchange(q, change) {
			return nil, reasonNone
		}
	}
	if !v.keepsQuorum(change.adds, change.removes) {
		return nil, p.quorumReason(v)
	}
	if v.entry.leader == none || change.removes.has(v.entry.leader) {
		change.leader = p.bestLeader(v, change.voters, change.adds, none /* excluded */)
	}
	change.reason = fmt.Sprintf("%s, and no single node meets the constraints in its place: replacing %v by %v",
		cause, p.snap.ids(change.removes.slice()), p.snap.ids(change.adds.slice()))
	return p.withinPace(change, q.slow)
}

// addExchange extends the change by the exchange of one more voter that lowers the violations most. Among equally good
// ones, it spares the leader. It reports whether there is such an exchange.
func (p *pass) addExchange(q search, change *proposal) bool {
	v := q.view
	if int(v.entry.numReplicas)+change.adds.size >= len(v.voters.slots) {
		return false
	}
	q.chosen = change.adds
	q.maxViolations = p.snap.costOf(v, change.voters).violations - 1
	from, best := none, place{node: none, cost: worstCost()}
	for _, n := range v.voters.slice() {
		if change.removes.has(n) || !p.snap.nodes[n].alive() { // the guard decides when a voter that is down moves
			continue
		}
		q.keep = change.voters.without(n)
		q.kind = v.voters.kindOf(n)
		to := p.probe(&q)
		if to.node == none {
			continue
		}
		if c := to.cost.compare(best.cost); c < 0 || c == 0 && from == v.entry.leader {
			from, best = n, to
		}
	}
	if from == none {
		return false
	}
	change.voters = change.voters.moved(from, best.node)
	change.adds.add(best.node)
	change.removes.add(from)
	return true
}

// probe is like findTarget, but leaves no trace for Explain, which describes the search for a single node.
func (p *pass) probe(q *search) place {
	searches, waitReason := p.searches, p.waitReason
	found, _ := p.findTarget(q)
	p.searches, p.waitReason = searches, waitReason
	return found
}
