package allocator

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// GoalObserver adds, replaces and removes observers. It is the last goal, so an observer that has no place keeps
// neither repairs nor balancing from changing the range. A new observer goes to the least loaded node that meets the
// observers' constraints. Balancing may move it afterwards (goal_balance_observers.go).

// HasVoterWork reports whether the planner would change the range's voters or its leader, if the range had no decision
// in flight. The caller should then stop waiting for an observer to catch up.
func HasVoterWork(s *Snapshot, id base.RangeID) bool {
	at, ok := s.byRange[id]
	if !ok {
		return false
	}
	var v view
	s.fillView(at, &v)
	change, g, why := newPass(s, 0 /* seed */, 1 /* limit */).decide(&v)
	return g != GoalObserver && (change != nil || why.isMoveLimit())
}

// observerView returns a view in which the observers and their constraints take the place of the voters and theirs.
// The functions that rate and choose nodes then work for observers too.
func (v *view) observerView() *view {
	o := &view{row: v.row, entry: v.entry, rules: v.rules.observerRules, extra: v.extra}
	if v.rules.VotersObserve {
		o.voters = v.voters
	}
	for _, n := range v.observers.slice() {
		o.voters.add(n)
	}
	return o
}

// missingObservers returns how many observers the range lacks. It is negative if there are too many.
func (s *Snapshot) missingObservers(o, v *view) int {
	if !v.rules.VotersObserve {
		return v.rules.Observers - v.observers.size
	}
	unmet := s.costOf(o, o.voters).violations
	for _, n := range v.observers.slice() {
		if s.costOf(o, o.voters.without(n)).violations == unmet {
			return -1
		}
	}
	return min(unmet, v.rules.Observers-v.observers.size)
}

func needsObserverChange(s *Snapshot, v *view) bool {
	if v.rules.Observers+v.observers.size == 0 || v.extra.hasRequestedVoters || v.learners.size > 0 {
		return false
	}
	for _, n := range v.observers.slice() {
		if s.whyObserverMustMove(v, n) != "" {
			return true
		}
	}
	o := v.observerView()
	return s.missingObservers(o, v) != 0 || missesConstraint(s, o)
}

// isMisplacedObserver reports whether a node has an observer that its constraints forbid there. Such a node counts as
// free for a copy, which takes over the observer's data. So two sites can exchange their roles without spare nodes.
func (s *Snapshot) isMisplacedObserver(v *view, n slot) bool {
	return v.observers.has(n) && !v.rules.classes[s.nodes[n].class].admits[Observer]
}

// whyObserverMustMove returns the reason why a node cannot keep its observer, or "".
func (s *Snapshot) whyObserverMustMove(v *view, at slot) string {
	switch n := &s.nodes[at]; {
	case s.isLost(v, at):
		return s.lostReason(v, at)
	case n.State == Leaving:
		return fmt.Sprintf("%s is leaving", n.ID)
	case v.extra.refused[n.ID] != "":
		return fmt.Sprintf("%s %s", n.ID, reasonRefused)
	}
	return ""
}

func planObservers(p *pass, v *view) (change *proposal, blockedBy reason) {
	s, o := p.snap, v.observerView()
	if v.caughtUp.size < quorum(v.voters.size) {
		return nil, reasonQuorumLost
	}
	missing := s.missingObservers(o, v)
	if missing < 0 {
		return p.removeExtraObserver(o, v)
	}
	for _, out := range v.observers.slice() {
		if cause := s.whyObserverMustMove(v, out); cause != "" {
			change, blockedBy = p.vacateObserver(o, v, out, cause)
			if change != nil {
				return change, reasonNone
			}
		}
	}
	better := s.costOf(o, o.voters).ofConstraints()
	if missing > 0 {
		q := p.newSearch(o, GoalObserver, none)
		if v.rules.VotersObserve {
			q.costLimit = &better
		}
		change, blockedBy = p.placeObserver(&q, v, none, "an observer is missing")
		if change != nil {
			return change, reasonNone
		}
	}
	if blockedBy != reasonNone && !blockedBy.isPermanent() {
		return nil, blockedBy
	}
	for _, out := range v.observers.slice() {
		q := p.newSearch(o, GoalObserver, out)
		q.costLimit = &better
		if change, why := p.placeObserver(&q, v, out, "an observer misses a constraint"); !why.isPermanent() {
			return change, why
		}
		if s.isMisplacedObserver(v, out) && s.witnessNeeds(v, out) {
			return p.removeObserver(v, out, "an observer violates a constraint, and a witness needs its node")
		}
	}
	return nil, cmp.Or(blockedBy, reasonUnmet)
}

// witnessNeeds reports whether a witness is missing or violates a constraint, and the given node would suit it.
func (s *Snapshot) witnessNeeds(v *view, n slot) bool {
	unsuited := func(n slot) bool { return !v.rules.classes[s.nodes[n].class].admits[Witness] }
	witnesses := v.voters.ofKind(Witness)
	return s.nodes[n].eligible && !unsuited(n) &&
		(v.missing(Witness) > 0 || slices.ContainsFunc(witnesses.slice(), unsuited))
}

// vacateObserver replaces an observer. If no node can take it, the observer stays for as long as its data may be
// useful.
func (p *pass) vacateObserver(o, v *view, out slot, cause string) (*proposal, reason) {
	n, q := &p.snap.nodes[out], p.newSearch(o, GoalObserver, out)
	q.lastResort = n.State == Leaving
	if p.snap.isLost(v, out) && n.mayReturn() {
		if !p.snap.hasSource(v, out) {
			return nil, reasonNoSource
		}
		if why := p.guardRejection(v, GoalObserver); why != reasonNone {
			return nil, why
		}
		q.slow = p.outage(p.snap.scopeOf(v.row, GoalObserver)).slow
	}
	change, why := p.placeObserver(&q, v, out, cause)
	if why.meansNoTarget() && p.snap.whyNoRebuild(v, out) == "" {
		return p.rebuild(v, GoalObserver, out, cause)
	}
	if why.isPermanent() && (!n.mayReturn() || n.State == Leaving && v.rules.VotersObserve) {
		return p.removeObserver(v, out, cause+", and no other node is suitable")
	}
	return change, why
}

// placeObserver proposes a new observer, which replaces the one on out unless that is none.
func (p *pass) placeObserver(q *search, v *view, out slot, cause string) (*proposal, reason) {
	if v.entry.numReplicas == base.MaxReplicas {
		return nil, reasonNoNode
	}
	found, why := p.findTarget(q)
	if why != reasonNone {
		return nil, why
	}
	change := &proposal{
		goal:   GoalObserver,
		voters: v.voters,
		adds:   set{}.withAs(found.node, Observer),
		leader: none,
		reason: fmt.Sprintf("%s: adding an observer on %s", cause, p.snap.idOf(found.node)),
		scores: found.scores,
	}
	if out != none {
		change.removes.add(out)
	}
	return p.withinLimits(change)
}

// removeExtraObserver removes an observer that must move anyway, or else the one that is placed worst. After an
// interrupted move, the last complete observer stays until its successor has caught up.
func (p *pass) removeExtraObserver(o, v *view) (*proposal, reason) {
	s := p.snap
	var complete set
	for i, r := range v.entry.replicas[:v.entry.numReplicas] {
		if r.kind == Observer && v.entry.behind&(1<<i) == 0 && s.nodes[r.node].alive() {
			complete.add(r.node)
		}
	}
	worst, bestCost := none, worstCost()
	for _, n := range v.observers.slice() {
		if s.whyObserverMustMove(v, n) != "" {
			worst = n
			break
		}
		rest := s.costOf(o, o.voters.without(n))
		if c := rest.compare(bestCost); c < 0 || c == 0 && !complete.has(n) {
			worst, bestCost = n, rest
		}
	}
	hasSuccessor := v.rules.Observers > 0 && v.observers.size > 1
	if hasSuccessor && complete.size == 1 && complete.has(worst) && v.entry.numReplicas < base.MaxReplicas {
		return nil, reasonObserverBehind
	}
	return p.removeObserver(v, worst, "there are more observers than wanted")
}

func (p *pass) removeObserver(v *view, out slot, cause string) (*proposal, reason) {
	return p.withinLimits(&proposal{
		goal:    GoalObserver,
		voters:  v.voters,
		removes: set{}.with(out),
		leader:  none,
		reason:  fmt.Sprintf("%s: removing the observer on %s", cause, p.snap.idOf(out)),
	})
}

// observersAfter returns the observers that the range has after a change.
func (v *view) observersAfter(change *proposal) set {
	after := change.adds.ofKind(Observer)
	for _, n := range v.observers.slice() {
		if !change.removes.has(n) && !change.voters.has(n) {
			after.addAs(n, Observer)
		}
	}
	return after
}
