package allocator

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Sieve is the search for a replica's place as a list of rules. All nodes enter at the top. Those that no rule excludes
// can take the replica, and the rule that leaves none is why it stays.
type Sieve struct {
	From  base.NodeID // the voter that would be replaced; 0 if the replica is an additional one
	Rules []Rule
}

// Rule is a condition for taking a replica.
type Rule struct {
	Name       string        // stable, for programs
	Text       string        // completes "A node can take the replica if it …"
	Constraint *Constraint   // of the rule "constraint"
	Excluded   []base.NodeID // nodes that passed all earlier rules, but not this one
}

// sifter applies rules. It has no conditions of its own: it sorts nodes by the results of the checks that Decide uses.
type sifter struct {
	*pass
	q     *search
	left  []slot
	rules []Rule
}

// sieve lists the rules for the voter on node from, or for the replica that the planner would place first if from is
// none. Lasting reasons come before those that pass.
func (p *pass) sieve(v *view, decided *Decision, from slot) Sieve {
	q, balancing := p.searchFor(v, decided, from)
	f := &sifter{pass: p, q: q}
	for i := range p.s.nodes {
		if n := &p.s.nodes[i]; n.known && n.State != Left || v.holds(slot(i)) {
			f.left = append(f.left, slot(i))
		}
	}
	f.byNode(false, reasonUnknown, "member", "is a member of the cluster")
	f.byNode(true, reasonHolds, "free", "holds no replica of it yet")
	f.byNode(true, reasonInactive, "active", "is active")
	f.byNode(true, reasonCordoned, "uncordoned", "is not cordoned")
	f.byNode(false, reasonDraining, "undrained", "is not draining")
	f.byNode(true, reasonSlow, "fast", "is not slow")
	f.byNode(true, reasonFull, "space", "has enough disk space")
	f.byNode(false, reasonRefused, "accepted", "has not refused the copy")
	f.byClass()
	if from = q.from(); balancing {
		f.byBalance(from)
	} else if len(f.left) > 0 {
		f.byDiversity(f.cost(slices.MinFunc(f.left, func(a, b slot) int { return f.cost(a).compare(f.cost(b)) })))
	}
	f.byNode(false, reasonNodeOverloaded, "calm", "is not overloaded")
	f.byNode(false, reasonNodeBusy, "turn", "takes part in fewer moves than the policy allows")
	return Sieve{From: p.s.idOf(from), Rules: f.rules}
}

// searchFor returns the search that a goal made for the voter. If none did, it returns the one that a replacement or
// balancing would make.
func (p *pass) searchFor(v *view, decided *Decision, from slot) (q *search, balancing bool) {
	moves := from == none && len(decided.Adds) > 0
	for i := range p.searches {
		c := &p.searches[i]
		switch out := c.from(); {
		case from != none && out != from:
		case moves && (c.goal != decided.Goal || out != none && !slices.Contains(decided.Removes, p.s.idOf(out))):
		case q == nil, c.goal == q.goal && c.keep.n == q.keep.n &&
			p.s.costOf(v, c.keep).compare(p.s.costOf(v, q.keep)) < 0:
			q = c // of several voters, the one that is most in the way
		}
	}
	if q != nil {
		return q, false
	}
	stays := func(n slot) bool { return p.s.nodes[n].known && p.s.nodes[n].State == Active && !p.s.nodes[n].slowLong }
	if i := slices.IndexFunc(v.voters.slice(), func(n slot) bool { return !stays(n) }); from == none && i >= 0 {
		from = v.voters.at[i]
	}
	if q = p.example(v); from != none {
		q.keep = v.voters.without(from)
	}
	return q, q.from() != none && stays(q.from())
}

// from returns the voter that the search replaces, or none.
func (q *search) from() slot {
	for _, n := range q.v.voters.slice() {
		if !q.keep.has(n) {
			return n
		}
	}
	return none
}

// apply adds a rule. One that rarely matters is listed only if it excludes a node.
func (f *sifter) apply(always bool, r Rule, excludes func(slot) bool) {
	f.left = slices.DeleteFunc(f.left, func(n slot) bool {
		out := excludes(n)
		if out {
			r.Excluded = append(r.Excluded, f.s.idOf(n))
		}
		return out
	})
	if slices.Sort(r.Excluded); always || len(r.Excluded) > 0 {
		f.rules = append(f.rules, r)
	}
}

func (f *sifter) byNode(always bool, w reason, name, text string) {
	f.apply(always, Rule{Name: name, Text: text}, func(n slot) bool { return f.checkNode(f.q, n) == w })
}

func (f *sifter) cost(n slot) cost { return f.s.costOf(f.q.v, f.q.keep.with(n)) }

func (f *sifter) byClass() {
	for b, k := range f.q.v.r.Constraints {
		if k.Kind != Preferred {
			f.apply(true, Rule{Name: "constraint", Text: "meets the constraint " + k.String(), Constraint: &k},
				func(n slot) bool { return f.excludingConstraint(n) == b })
		}
	}
	f.apply(f.q.zone != nil,
		Rule{Name: "zone", Text: "is neither in a failing zone nor in that of another voter"}, func(n slot) bool {
			return f.checkNode(f.q, n) == reasonInFailingZone || f.checkCost(f.q, f.cost(n)) == reasonSharesZone
		})
	f.apply(f.q.below != nil, Rule{Name: "better", Text: "is a better place than the present one"}, func(n slot) bool {
		return f.checkCost(f.q, f.cost(n)) != reasonNone
	})
}

// excludingConstraint returns the index of the constraint because of which the node is rejected, or -1: the first that
// it would violate more than the present voters do, or else the first violated one that it does not meet itself.
func (f *sifter) excludingConstraint(n slot) int {
	v, first := f.q.v, -1
	if w := f.checkCost(f.q, f.cost(n)); w != reasonConstraints && (w != reasonNoBetter || f.q.goal != GoalConstraint) {
		return first
	}
	for b, k := range v.r.Constraints {
		switch then := f.s.violationsOf(v, f.q.keep.with(n), b); {
		case then > f.s.violationsOf(v, v.voters, b):
			return b
		case then > 0 && first < 0 && f.s.classes[f.s.nodes[n].class].matches(k) == (k.Kind == Forbidden):
			first = b
		}
	}
	return first
}

func (f *sifter) byDiversity(limit cost) {
	f.apply(true, Rule{Name: "diversity", Text: "keeps the voters as far apart, and as preferred, as possible"},
		func(n slot) bool { return f.cost(n).compare(limit) > 0 })
}

func (f *sifter) byBalance(from slot) {
	f.byDiversity(f.cost(from))
	f.apply(true, Rule{Name: "balance", Text: "would improve the balance"}, func(n slot) bool {
		delta, need := f.moveDelta(&f.s.nodes[from], &f.s.nodes[n], f.q.v)
		return delta >= -need
	})
}
