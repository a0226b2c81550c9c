package allocator

import (
	"fmt"

	"github.com/cairndb/cairn/internal/base"
)

// Explanation is what Decide would do with a range now, and why.
type Explanation struct {
	Range Range
	// InFlight is the decision that is being carried out. Its goal is GoalNone if there is none. Until it ends, nothing
	// else is decided, and the other fields say what would be.
	InFlight Decision
	// Decision is what would be decided. Its goal is GoalNone if that is nothing, and Why has the reason.
	Decision Decision
	Why      string
	Withheld []Withheld // goals that are blocked
	// Candidates rates all nodes, eligible ones first and the best of them first: for the first goal that needs a
	// place, or for balance.
	Candidates []Score
	Advice     []string // what an operator could do
	Sieve      Sieve
	Stuck      bool // the range needs a change that waiting will not make possible
}

// Explain returns what Decide would do with the range. It asks the same goals in the same order. The sieve is that of
// the voter on node from, or, if there is none, of the replica that would be placed first.
func Explain(s *Snapshot, id base.RangeID, from base.NodeID) Explanation {
	at, ok := s.byRange[id]
	if !ok {
		return Explanation{Why: "unknown range"}
	}
	var x Explanation
	x.Range, _ = s.Range(id)
	if u, ok := s.inFlight[at]; ok {
		x.InFlight = u.decision
		x.Why = "a decision is in flight"
	}
	p := newPass(s, 0, 1)
	p.all = true
	var v view
	s.fillView(at, &v)
	if v.x.busy != "" {
		x.Why = "waiting because the range is busy: " + v.x.busy
		return x
	}
	p.explain(&v, &x)
	if violated := s.violated(&v, v.voters); violated != "" && x.Decision.Goal == GoalNone {
		x.Advice = append(x.Advice,
			fmt.Sprintf(
				"the range violates %s: add matching nodes, or change the placement of its keyspace (cairn policy set)",
				violated))
	}
	if x.Candidates == nil {
		q := p.example(&v)
		if len(p.searches) > 0 {
			q = &p.searches[0]
		}
		x.Candidates = p.scoreAll(q)
	}
	voter, ok := s.byID[from]
	if !ok || !v.voters.has(voter) {
		voter = none
	}
	x.Sieve = p.sieve(&v, &x.Decision, voter)
	return x
}

func (p *pass) explain(v *view, x *Explanation) {
	waiting := false
	for i := range p.goals {
		g := &p.goals[i]
		if !g.isAsked(p.s, v, waiting) {
			continue
		}
		p.delay = reasonNone
		found, w := g.plan(p, v)
		if found != nil {
			x.Candidates = found.scores
			found.scores = found.scores[:min(len(found.scores), scoresKept)]
			x.Decision = p.s.decision(v, found)
			return
		}
		waiting = waiting || w.isTurn()
		if w.lasts() && p.delay != reasonNone { // a goal that tries several voters returns the reason of the first
			w = p.delay
		}
		x.Stuck = x.Stuck || w.lasts() && g.goal != GoalDiversity && g.goal < GoalLeader
		x.Withheld = append(x.Withheld, Withheld{
			Range:  v.e.id,
			Goal:   g.goal,
			Reason: p.reasonText(g.goal, w),
			Count:  1,
		})
		x.Advice = append(x.Advice, p.advice(v, w)...)
	}
	if x.Why == "" && len(x.Withheld) > 0 {
		x.Why = x.Withheld[0].Reason
	}
	if x.Why == "" {
		x.Why = p.atRest(v)
	}
}

// atRest returns why balancing does not move a range that no other goal moves.
func (p *pass) atRest(v *view) string {
	switch {
	case p.s.policy.NoBalance:
		return "well placed; the policy turns balancing off"
	case v.x.hasRequest:
		return "placed as requested"
	case p.guard.stop:
		return "well placed; balancing is off while many nodes fail: " + p.guard.text
	}
	t := p.newDestinations(false)
	for _, n := range v.voters.slice() {
		if to, _ := p.bestTarget(t, n, v); to != none && p.s.nodes[n].inBalancePool() {
			a, b := &p.s.nodes[n], &p.s.nodes[to]
			return fmt.Sprintf(
				"well placed; moving it from %s (%+.1f %% from its share) to %s (%+.1f %%) would improve the balance, which "+
					"starts when a node is more than %.0f %% from its share", a.ID,
				100*p.targetLoad.pressure(a, 0), b.ID, 100*p.targetLoad.pressure(b, 0),
				100*p.s.policy.Imbalance)
		}
	}
	return "well placed; no move would improve the balance"
}

// example returns the search by which nodes are compared if no goal needs a place: one for the voter on the most loaded
// node.
func (p *pass) example(v *view) *search {
	out, most := none, 0.0
	for _, n := range v.voters.slice() {
		x := p.targetLoad.pressure(&p.s.nodes[n], 0)
		if p.s.nodes[n].lost(v.r.FailedAfter) {
			x += 1e9
		}
		if out == none || x > most {
			out, most = n, x
		}
	}
	return &search{v: v, goal: GoalBalance, keep: v.voters.without(out), violations: p.s.costOf(v, v.voters).violations}
}

// advice returns what an operator could do about the reason.
func (p *pass) advice(v *view, w reason) []string {
	switch w {
	case reasonNoNode, reasonConstraints, reasonZoneFailure:
		a := []string{"add a node that can take it"}
		for i := range p.s.nodes {
			n := &p.s.nodes[i]
			if v.holds(slot(i)) || !n.known || n.State != Active {
				continue
			}
			switch {
			case n.Cordoned:
				a = append(a, fmt.Sprintf("uncordon %s", n.ID))
			case n.Draining:
				a = append(a, fmt.Sprintf("end the drain of %s", n.ID))
			case n.full(v.e.bytes):
				a = append(a, fmt.Sprintf("free disk space on %s", n.ID))
			}
		}
		if w != reasonNoNode {
			a = append(a, "relax the placement of the keyspace")
		}
		return a[:min(len(a), adviceKept)]
	case reasonManyFailures:
		return []string{"restart the nodes, or remove those that are lost for good", "raise failed_share in the policy"}
	case reasonQuorumLost:
		var gone []string
		for _, n := range v.voters.slice() {
			if !v.caughtUp.has(n) {
				gone = append(gone, p.s.idOf(n).String())
			}
		}
		return []string{fmt.Sprintf("restart some of %v: the range cannot change its voters without a quorum", gone)}
	case reasonMoveLimit, reasonTargetsBusy, reasonSourceBusy:
		return []string{"wait, or raise moves or moves_per_node in the policy"}
	case reasonOverloaded:
		return []string{"wait until the nodes' write latency is normal"}
	case reasonNoLeader:
		return []string{"restart, uncordon, or stop draining another node that holds a voter"}
	case reasonRequestedUnavailable, reasonRequestedConstraints:
		return []string{"cancel the operation, or request active nodes that meet the constraints"}
	case reasonNoSpace:
		return []string{"free disk space on the node, or add nodes in its zone"}
	case reasonHot:
		return []string{"wait until it splits, split it (cairn range split), or spread its keys"}
	case reasonUnmet:
		return []string{"add nodes that meet the constraint, or change it"}
	}
	return nil
}

// adviceKept limits the advice, which would otherwise name every cordoned node.
const adviceKept = 6
