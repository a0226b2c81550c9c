package allocator

import (
	"fmt"
	"math"

	"github.com/cairndb/cairn/internal/base"
)

// Constraints and diversity. Both goals exchange one voter, and only if the set improves: fewer violated constraints,
// or equally many and more diversity, where an outer tier counts before inner ones. Each exchange strictly improves
// that order, so they end.

// spreadKey is what the result of improvable depends on: the rules, and for each voter its class and whether its node
// could take a replica.
type spreadKey struct {
	rules   int32
	classes [base.MaxReplicas]int32
}

// improvable reports whether an exchange would improve the voters. Many ranges share few keys, so results are cached
// until the topology changes.
func (s *Snapshot) improvable(v *view) bool {
	k := spreadKey{rules: v.e.rules}
	for i, n := range v.voters.slice() {
		c := s.nodes[n].class*2 + 2
		if s.nodes[n].able {
			c++
		}
		j := i
		for ; j > 0 && k.classes[j-1] > c; j-- {
			k.classes[j] = k.classes[j-1]
		}
		k.classes[j] = c
	}
	yes, ok := s.spread[k]
	if !ok {
		yes = s.couldImprove(v)
		s.spread[k] = yes
	}
	return yes
}

func (s *Snapshot) couldImprove(v *view) bool {
	now := s.costOf(v, v.voters)
	var buf [16]int32
	for _, out := range v.voters.slice() {
		keep := v.voters.without(out)
		classes := s.classesOf(&keep, buf[:])
		for c := range s.classes {
			if s.ableBeside(v, int32(c)) && s.cost(v.r, append(classes, int32(c))).compare(now) < 0 {
				return true
			}
		}
	}
	return false
}

// ableBeside reports whether a node of the class that holds no voter could take a replica.
func (s *Snapshot) ableBeside(v *view, c int32) bool {
	able := s.classes[c].able
	for _, n := range v.voters.slice() {
		if s.nodes[n].class == c && s.nodes[n].able {
			able--
		}
	}
	return able > 0
}

func wantsConstraint(s *Snapshot, v *view) bool {
	if len(v.r.Constraints) == 0 || v.x.hasRequest {
		return false
	}
	w := s.costOf(v, v.voters)
	return w.violations > 0 || w.missedPreferences > 0
}

func planConstraint(p *pass, v *view) (*proposal, reason) {
	now := p.s.costOf(v, v.voters)
	below := now
	below.proximity = -1 // only a set with fewer violations compares as less
	if !p.s.improvable(v) && !p.all {
		return nil, reasonUnmet
	}
	x, w := p.exchange(v, GoalConstraint, below, "a constraint is violated")
	if w == reasonNoNode || w == reasonConstraints {
		w = reasonUnmet
	}
	return x, w
}

func wantsDiversity(s *Snapshot, v *view) bool {
	if v.voters.n < 2 || v.x.hasRequest {
		return false
	}
	var proximity int64
	voters := v.voters.slice()
	for i, a := range voters {
		for _, b := range voters[:i] {
			proximity += s.proximity(s.nodes[a].class, s.nodes[b].class)
		}
	}
	if v.steady && proximity <= s.leastProximities[v.voters.n] {
		return false // the best possible, whatever nodes there are
	}
	return s.improvable(v)
}

func planDiversity(p *pass, v *view) (*proposal, reason) {
	for _, n := range v.voters.slice() {
		if p.s.nodes[n].known && p.s.nodes[n].State == Suspect {
			return nil, reasonSuspect // it returns or is replaced, which decides where the others are best
		}
	}
	return p.exchange(v, GoalDiversity, p.s.costOf(v, v.voters), "voters could be more diverse")
}

// exchange finds the best pair of a voter to remove and a node to add. Among equally good voters, the one on the most
// loaded node goes, because balancing would move it later anyway. If that node is busy, the range waits: balancing
// would bring back the replica that went instead. A shard's leader goes last if its node leads no other: it is a
// database's primary, and a hand-over ends its sessions.
func (p *pass) exchange(v *view, g Goal, below cost, because string) (*proposal, reason) {
	var best *proposal
	bestWorth, bestLess, held, found := worstCost(), 0.0, reasonNoNode, false
	for _, out := range v.voters.slice() {
		if n := &p.s.nodes[out]; !n.alive() || n.State == Leaving {
			continue // other goals decide about it
		}
		q := search{v: v, goal: g, keep: v.voters.without(out), violations: below.violations, below: &below}
		x, w := p.swapFor(&q, out, because)
		if held == reasonNoNode && x == nil {
			held = w
		}
		var now cost
		switch {
		case x != nil:
			now = p.s.costOf(v, x.voters)
		case w == reasonSourceBusy:
			to, _ := p.find(&q)
			if now = to.cost; to.node == none {
				continue
			}
		default:
			continue
		}
		less := p.targetLoad.deltaRemove(&p.s.nodes[out], v.e.bytes)
		if out == v.e.leader && v.e.keyspace.Managed() && p.s.nodes[out].shardsLed == 1 {
			less = math.Inf(1)
		}
		if c := now.compare(bestWorth); !found || c < 0 ||
			c == 0 && (less < bestLess || less == bestLess && best == nil) {
			best, bestWorth, bestLess, found = x, now, less, true
		}
	}
	if best == nil && found {
		return nil, reasonSourceBusy
	}
	if best == nil {
		return nil, held
	}
	best.reason = fmt.Sprintf("%s: %s is replaced by %s",
		because, p.s.idOf(best.removes.at[0]), p.s.idOf(best.adds.at[0]))
	return best, reasonNone
}
