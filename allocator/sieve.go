package allocator

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Sieve explains the search for a replica's target node as a sequence of filter rules. Each rule excludes some of the
// nodes that passed the earlier rules. The nodes that pass all rules can take the replica. If a rule excludes the last
// remaining nodes, that rule is the reason why the replica cannot move.
type Sieve struct {
	From  base.NodeID // the voter that would be replaced; 0 if the replica is an additional one
	Rules []Rule
}

// Rule is a condition for taking a replica.
type Rule struct {
	Name       string        // a stable identifier for programs
	Text       string        // completes "A node can take the replica if it …"
	Constraint *Constraint   // set only if Name is "constraint"
	Excluded   []base.NodeID // nodes that passed all earlier rules, but not this one
}

// sieveBuilder builds a Sieve. It only groups nodes by the results of the checks that Decide uses, so that the
// explanation cannot disagree with the decision.
type sieveBuilder struct {
	*pass
	search    *search
	remaining []slot
	rules     []Rule
}

// sieve returns the rules for replacing a voter. If the argument from is none, it uses the replica that the planner
// would place first. Rules about lasting conditions come before rules about temporary ones.
func (p *pass) sieve(v *view, decided *Decision, from slot) Sieve {
	q, balancing := p.searchFor(v, decided, from)
	f := &sieveBuilder{pass: p, search: q}
	for i := range p.snap.nodes {
		if n := &p.snap.nodes[i]; n.hasRecord && n.State != Left || v.holds(slot(i)) {
			f.remaining = append(f.remaining, slot(i))
		}
	}
	f.byNode(listIfExcluding, reasonUnknown, "member", "is a member of the cluster")
	f.byNode(listAlways, reasonHolds, "free", "holds no replica of it yet")
	f.byNode(listAlways, reasonInactive, "active", "is active")
	f.byNode(listAlways, reasonCordoned, "uncordoned", "is not cordoned")
	f.byNode(listIfExcluding, reasonDraining, "undrained", "is not draining")
	f.byNode(listAlways, reasonSlow, "fast", "is not slow")
	f.byNode(listAlways, reasonFull, "space", "has enough room")
	f.byNode(listIfExcluding, reasonRefused, "accepted", "has not refused the copy")
	f.byNode(listIfExcluding, reasonStorageFault, "storage", "has a storage that works")
	f.byClass()
	from = q.replacedVoter()
	if balancing {
		f.byBalance(from)
	} else if len(f.remaining) > 0 {
		f.byDiversity(f.cost(slices.MinFunc(f.remaining, func(a, b slot) int { return f.cost(a).compare(f.cost(b)) })))
	}
	f.byNode(listIfExcluding, reasonNodeOverloaded, "calm", "is not overloaded")
	f.byNode(listIfExcluding, reasonStorageInDebt, "proven", "has a storage that has not failed recently")
	f.byNode(listIfExcluding, reasonNodeBusy, "turn", "takes part in fewer moves than the policy allows")
	return Sieve{From: p.snap.idOf(from), Rules: f.rules}
}

// searchFor returns the search that a goal has made to replace the given voter. If no goal has made one, it
// returns the search that a replacement or balancing would make.
func (p *pass) searchFor(v *view, decided *Decision, from slot) (q *search, balancing bool) {
	moves := from == none && len(decided.Adds) > 0
	for i := range p.searches {
		c := &p.searches[i]
		switch out := c.replacedVoter(); {
		case from != none && out != from:
		case moves && (c.goal != decided.Goal || out != none && !slices.Contains(decided.Removes, p.snap.idOf(out))):
		case q == nil, c.goal == q.goal && c.keep.size == q.keep.size &&
			p.snap.costOf(c.view, c.keep).compare(p.snap.costOf(q.view, q.keep)) < 0:
			q = c // prefer the search whose remaining voters have the lowest cost
		case c.goal == q.goal && c.goal == decided.Goal && c.intoFailingZone && c.keep == q.keep:
			q = c // the goal has found its node only after it had relaxed the rule for failing zones
		}
	}
	if q != nil {
		return q, false
	}
	if v.observers.has(from) {
		return new(p.newSearch(v.observerView(), GoalObserver, from)), false
	}
	stays := func(n slot) bool {
		return p.snap.nodes[n].hasRecord && p.snap.nodes[n].State == Active && !p.snap.nodes[n].slowTooLong &&
			!p.snap.isStuck(v, n)
	}
	if i := slices.IndexFunc(v.voters.slice(), func(n slot) bool { return !stays(n) }); from == none && i >= 0 {
		from = v.voters.slots[i]
	}
	q = p.defaultSearch(v)
	if from != none {
		q.keep, q.kind = v.voters.without(from), v.voters.kindOf(from)
	}
	return q, q.replacedVoter() != none && stays(q.replacedVoter())
}

// replacedVoter returns the voter that the search replaces, or none.
func (q *search) replacedVoter() slot {
	for _, n := range q.view.voters.slice() {
		if !q.keep.has(n) {
			return n
		}
	}
	return none
}

// These are the values of the argument alwaysList.
const (
	listAlways      = true
	listIfExcluding = false // the Sieve lists the rule only if it has excluded a node
)

// apply removes the nodes that the rule excludes. It lists the rule if it has excluded a node, or if alwaysList is set.
func (f *sieveBuilder) apply(alwaysList bool, r Rule, excludes func(slot) bool) {
	f.remaining = slices.DeleteFunc(f.remaining, func(n slot) bool {
		out := excludes(n)
		if out {
			r.Excluded = append(r.Excluded, f.snap.idOf(n))
		}
		return out
	})
	slices.Sort(r.Excluded)
	if alwaysList || len(r.Excluded) > 0 {
		f.rules = append(f.rules, r)
	}
}

// byNode excludes the nodes that nodeRejection rejects for the given reason.
func (f *sieveBuilder) byNode(alwaysList bool, why reason, name, text string) {
	f.apply(alwaysList, Rule{Name: name, Text: text}, func(n slot) bool { return f.nodeRejection(f.search, n) == why })
}

func (f *sieveBuilder) cost(n slot) cost { return f.snap.costOf(f.search.view, f.search.result(n)) }

// byClass excludes nodes because of their locality or attributes.
func (f *sieveBuilder) byClass() {
	for b, k := range f.search.view.rules.voterConstraints {
		if k.Kind != Preferred && k.on == f.search.kind {
			rule := Rule{Name: "constraint", Text: "meets the constraint " + k.String(), Constraint: &k.Constraint}
			f.apply(listAlways, rule, func(n slot) bool { return f.excludingConstraint(n) == b })
		}
	}
	if f.search.view.rules.hasRoles {
		f.apply(listIfExcluding, Rule{Name: "roles", Text: "leaves a copy that may lead, and suits the other voters"},
			func(n slot) bool { return f.costRejection(f.search, f.cost(n)) == reasonConstraints })
	}
	zoneRule := Rule{Name: "zone", Text: "is neither in a failing zone nor in that of another voter"}
	f.apply(f.search.zone != nil, zoneRule, func(n slot) bool {
		return f.nodeRejection(f.search, n) == reasonInFailingZone ||
			f.costRejection(f.search, f.cost(n)) == reasonSharesZone
	})
	betterRule := Rule{Name: "better", Text: "is a better place than the present one"}
	f.apply(f.search.costLimit != nil, betterRule, func(n slot) bool {
		return f.costRejection(f.search, f.cost(n)) != reasonNone
	})
}

// excludingConstraint returns the index of the constraint that excludes the node, or -1. This is the first constraint
// that would have more violations after a move to the node. Failing that, it is the first constraint that would remain
// violated and that the node does not meet.
func (f *sieveBuilder) excludingConstraint(n slot) int {
	v, first := f.search.view, -1
	why := f.costRejection(f.search, f.cost(n))
	if why != reasonConstraints && (why != reasonNoBetter || f.search.goal != GoalConstraint) {
		return first
	}
	for b, k := range v.rules.voterConstraints {
		switch violations := f.snap.violationsOf(v, f.search.result(n), b); {
		case violations > f.snap.violationsOf(v, v.voters, b):
			return b
		case violations > 0 && first < 0 && k.on == f.search.kind &&
			!f.snap.classes[f.snap.nodes[n].class].satisfies(k.Constraint):
			first = b
		}
	}
	return first
}

// byDiversity excludes the nodes with which the voters would cost more than limit.
func (f *sieveBuilder) byDiversity(limit cost) {
	f.apply(listAlways, Rule{Name: "diversity", Text: "is among the best nodes for preferences and diversity"},
		func(n slot) bool { return f.cost(n).compare(limit) > 0 })
}

// byBalance excludes the nodes to which balancing would not move the replica.
func (f *sieveBuilder) byBalance(from slot) {
	f.byDiversity(f.cost(from))
	f.apply(listAlways, Rule{Name: "balance", Text: "would improve the balance"}, func(n slot) bool {
		delta, need := f.moveDelta(&f.snap.nodes[from], &f.snap.nodes[n], f.search.bytes())
		return delta >= -need
	})
}
