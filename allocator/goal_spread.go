package allocator

import (
	"fmt"
	"math"

	"github.com/cairndb/cairn/internal/base"
)

// GoalConstraint and GoalDiversity each replace one voter at a time, and only if that lowers the cost of the voters
// (topology.go): they violate fewer constraints, or equally many and are more diverse. The cost falls strictly with
// each exchange, so both goals terminate.

// spreadKey is the cache key of improvable. It holds the index of the range's rules and a sorted list with one number
// per voter or observer, which encodes its class, its kind, and whether its node is eligible.
type spreadKey struct {
	rules   int32
	classes [base.MaxReplicas]int32
}

// improvable reports whether replacing one voter could lower the cost of the range's voters. Many ranges have the same
// spreadKey, so results are cached until the topology changes.
func (s *Snapshot) improvable(v *view) bool {
	k := spreadKey{rules: v.entry.rules}
	members := v.votersAndObservers()
	for i, n := range members.slice() {
		c := 2 * ((s.nodes[n].class+1)*int32(numKinds) + int32(members.kinds[i]))
		if s.nodes[n].eligible {
			c++
		}
		j := i
		for ; j > 0 && k.classes[j-1] > c; j-- {
			k.classes[j] = k.classes[j-1]
		}
		k.classes[j] = c
	}
	result, ok := s.spreadCache[k]
	if !ok {
		result = s.improvableUncached(v)
		s.spreadCache[k] = result
	}
	return result
}

func (s *Snapshot) improvableUncached(v *view) bool {
	currentCost := s.costOf(v, v.voters)
	var buf [16]seat
	for _, out := range v.voters.slice() {
		keep := v.voters.without(out)
		seats := s.seatsOf(&keep, buf[:])
		for c := range s.classes {
			in := seat{int32(c), v.voters.kindOf(out)}
			if s.hasSpareNode(v, in) && s.cost(v.rules, append(seats, in)).compare(currentCost) < 0 {
				return true
			}
		}
	}
	return false
}

// hasSpareNode reports whether an eligible node is free to take a seat.
func (s *Snapshot) hasSpareNode(v *view, in seat) bool {
	spare, members := s.classes[in.class].eligible, v.votersAndObservers()
	for _, n := range members.slice() {
		if s.nodes[n].class == in.class && s.nodes[n].eligible && (in.kind != Copy || !s.isMisplacedObserver(v, n)) {
			spare--
		}
	}
	return spare > 0
}

func (v *view) votersAndObservers() set {
	members := v.voters
	for _, n := range v.observers.slice() {
		members.addAs(n, Observer)
	}
	return members
}

func missesConstraint(s *Snapshot, v *view) bool {
	if len(v.rules.voterConstraints)+len(v.rules.NeverLead) == 0 || v.extra.hasRequestedVoters {
		return false
	}
	current := s.costOf(v, v.voters)
	return current.violations > 0 || current.missedPreferences > 0
}

func planConstraint(p *pass, v *view) (*proposal, reason) {
	costLimit := p.snap.costOf(v, v.voters).ofConstraints()
	if !p.snap.improvable(v) && !p.explaining {
		return nil, reasonUnmet
	}
	change, why := p.exchange(v, GoalConstraint, costLimit, "a constraint is violated")
	if why == reasonNoNode || why == reasonConstraints {
		why = reasonUnmet
	}
	return change, why
}

func couldBeMoreDiverse(s *Snapshot, v *view) bool {
	if v.voters.size < 2 && !v.rules.hasRoles || v.extra.hasRequestedVoters {
		return false
	}
	var buf [16]seat
	proximity := s.proximity(s.seatsOf(&v.voters, buf[:])...)
	if v.steady && !v.rules.hasRoles && proximity <= s.leastProximities[v.voters.size] {
		return false // no set of nodes could be more diverse
	}
	return s.improvable(v)
}

func planDiversity(p *pass, v *view) (*proposal, reason) {
	for _, n := range v.voters.slice() {
		if p.snap.nodes[n].hasRecord && p.snap.nodes[n].State == Suspect {
			return nil, reasonSuspect // the best places depend on whether this voter returns or is replaced
		}
	}
	current, cause := p.snap.costOf(v, v.voters), "voters could be more diverse"
	if current.onObserverNodes+current.drawbacks > 0 {
		cause = "other nodes suit the roles of the voters better"
	}
	return p.exchange(v, GoalDiversity, current, cause)
}

// exchange proposes the best pair of a voter to remove and a node to add. The result must cost less than costLimit.
//
// Among equally good choices, it removes the voter on the most loaded node, because balancing would later move that
// voter anyway. If that node is busy, the range waits, because balancing would undo the removal of another voter. A
// shard's leader is the last choice if its node leads no other shard: it is probably a database's primary, whose
// hand-over ends all sessions.
func (p *pass) exchange(v *view, g Goal, costLimit cost, cause string) (*proposal, reason) {
	var best *proposal
	bestCost, bestDelta, blockedBy, found := worstCost(), 0.0, reasonNoNode, false
	for _, out := range v.voters.slice() {
		if n := &p.snap.nodes[out]; !n.alive() || n.State == Leaving {
			continue // GoalReplace or GoalDrain handles this voter
		}
		q := p.newSearch(v, g, out)
		q.costLimit = &costLimit
		change, why := p.replaceVoterBy(&q, out, cause)
		if blockedBy == reasonNoNode && change == nil {
			blockedBy = why
		}
		var newCost cost
		switch {
		case change != nil:
			newCost = p.snap.costOf(v, change.voters)
		case why == reasonSourceBusy:
			to, _ := p.findTarget(&q)
			newCost = to.cost
			if to.node == none {
				continue
			}
		default:
			continue
		}
		delta := p.targetLoad.deltaRemove(&p.snap.nodes[out], v.entry.bytes)
		if q.kind == Witness {
			delta = math.Inf(-1) // moving a witness copies no data
		}
		if out == v.entry.leader && v.entry.keyspace.Managed() && p.snap.nodes[out].shardsLed == 1 {
			delta = math.Inf(1)
		}
		if c := newCost.compare(bestCost); !found || c < 0 ||
			c == 0 && (delta < bestDelta || delta == bestDelta && best == nil) {
			best, bestCost, bestDelta, found = change, newCost, delta, true
		}
	}
	if best == nil && found {
		return nil, reasonSourceBusy
	}
	if best == nil {
		return nil, blockedBy
	}
	best.reason = fmt.Sprintf("%s: %s is replaced by %s",
		cause, p.snap.idOf(best.removes.slots[0]), p.snap.idOf(best.adds.slots[0]))
	return best, reasonNone
}
