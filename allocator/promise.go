package allocator

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Promises
//
// A placement promises that its ranges survive the loss of nothing, of any node, or of any domain of a tier. An
// operator can state the promise (Placement.Survive). Otherwise it is what the nodes allow, or have ever allowed
// (Placement.Reached). So a cluster that loses a zone breaks its promise instead of silently promising less.
//
// The nodes allow what the best set of voters survives, by the planner's own measure. Nodes that are down count.

// Survival is the size of a loss.
type Survival struct {
	Rank int    // orders the sizes within one cluster: none, node, and then the tiers from the innermost
	Name string // SurviveNone, SurviveNode, or the key of a tier
}

// The values of Placement.Survive that are not tiers.
const (
	SurviveNone = "none"
	SurviveNode = "node"
)

var (
	survivesNothing = Survival{0, SurviveNone}
	survivesNode    = Survival{1, SurviveNode}
)

func stronger(a, b Survival) Survival {
	if b.Rank > a.Rank {
		return b
	}
	return a
}

// promises caches what depends only on the policy and on the places of the nodes.
type promises struct {
	staying           int // number of nodes that are staying; 0 if not computed
	allowed, promised map[*rules]Survival
	forgone           map[*rules]int // see forgoneVoters; it also depends on which nodes have failed
}

// forgetPromises must be called when the policy changes, or when a node joins, leaves or changes its class.
func (s *Snapshot) forgetPromises() {
	s.promises = promises{}
	s.tally.allOutdated = true
}

func (s *Snapshot) stayingNodes() int {
	if s.promises.staying == 0 {
		for i := range s.nodes {
			if s.nodes[i].isStaying() {
				s.promises.staying++
			}
		}
	}
	return s.promises.staying
}

func (s *Snapshot) survivalOfTier(tier int) Survival {
	return Survival{survivesNode.Rank + len(s.tiers) - tier, s.tiers[tier]}
}

// parseSurvival returns the survival with a name. No range survives a tier that no node names.
func (s *Snapshot) parseSurvival(name string) Survival {
	switch tier := s.tierIndex(name); {
	case name == "" || name == SurviveNone:
		return survivesNothing
	case name == SurviveNode:
		return survivesNode
	case tier < 0:
		return Survival{survivesNode.Rank + maxTiers + 1, name}
	default:
		return s.survivalOfTier(tier)
	}
}

// promised returns the loss that the ranges of a placement must survive.
func (s *Snapshot) promised(r *rules) Survival {
	if s.promises.promised == nil {
		s.promises.promised = s.derivePromises()
	}
	return s.promises.promised[r]
}

func (s *Snapshot) derivePromises() map[*rules]Survival {
	all := map[*rules]Survival{&s.rules[0]: s.ownPromise(&s.rules[0])}
	strongest := all[&s.rules[0]]
	for _, k := range slices.Sorted(maps.Keys(s.ruleOf)) {
		r := s.rulesOfKeyspace(k)
		all[r] = s.ownPromise(r)
		if k > base.KeyspaceSys {
			strongest = stronger(strongest, all[r])
		}
	}
	// No failover works without Cairn's own ranges, so they owe the strongest promise of all.
	for k := base.KeyspaceRoot; k <= base.KeyspaceSys; k++ {
		switch r := s.rulesOfKeyspace(k); {
		case r.Survive != "":
		case s.policy.Default.Survive != "":
			all[r] = strongest
		default:
			all[r] = stronger(all[r], strongest)
		}
	}
	// A shard whose own constraints allow less than those of its group was pinned by an operator.
	for _, i := range s.ruleOfRange {
		r := &s.rules[i]
		all[r] = s.ownPromise(r)
		group := slices.IndexFunc(s.rules, func(g rules) bool { return g.Group == r.Group })
		if r.Survive == "" && s.allowed(r).Rank < s.allowed(&s.rules[group]).Rank {
			all[r] = s.allowed(r)
		}
	}
	return all
}

// ownPromise is the promise of a placement, apart from what it owes to others.
func (s *Snapshot) ownPromise(r *rules) Survival {
	if r.Survive != "" {
		return s.parseSurvival(r.Survive)
	}
	return stronger(s.allowed(r), s.parseSurvival(r.Reached))
}

// allowed returns what a range survives once the planner has placed it on the nodes that are staying.
func (s *Snapshot) allowed(r *rules) Survival {
	allowed, ok := s.promises.allowed[r]
	if !ok {
		allowed = s.bestSurvival(r, r.copies, (*node).isStaying)
		if !r.Dataless && r.fewestCopies() < r.copies { // see forgoneVoters
			allowed = stronger(allowed, s.bestSurvival(r, r.fewestCopies(), (*node).isStaying))
		}
		if s.promises.allowed == nil {
			s.promises.allowed = map[*rules]Survival{}
		}
		s.promises.allowed[r] = allowed
	}
	return allowed
}

// bestSurvival returns what the best set of voters with at most this many copies survives on the usable nodes.
func (s *Snapshot) bestSurvival(r *rules, copies int, isUsable func(*node) bool) Survival {
	room, forCopies := make([]int, len(s.classes)), 0
	for i := range s.nodes {
		n := &s.nodes[i]
		admits := r.classes[n.class].admits
		if isUsable(n) && (admits[Copy] || r.Witnesses > 0 && admits[Witness]) {
			room[n.class]++
		}
		if isUsable(n) && admits[Copy] {
			forCopies++
		}
	}
	if forCopies < copies && r.Witnesses == 0 {
		copies = max(0, forCopies-1+forCopies%2) // the largest odd number, as in targetVoters
	}
	kinds := slices.Concat(slices.Repeat([]Kind{Copy}, min(copies, forCopies)),
		slices.Repeat([]Kind{Witness}, r.Witnesses))
	l := lineup{minCopies: max(r.MinCopies, min(r.Witnesses, 1))}
	for i, x := range s.bestSeats(r, room, nil /* stay */, kinds) {
		bit := members(1) << i
		l.classes[i], l.size, l.up = x.class, i+1, l.up|bit
		if traits := &r.classes[x.class]; x.kind == Copy && traits.admits[Copy] {
			l.copies |= bit
			if !traits.neverLeads {
				l.mayLead |= bit
			}
		}
	}
	l.newVoters, l.oldVoters, l.current = l.up, l.up, l.up
	l.running, l.fit, l.inSync, l.awaited = l.copies, l.copies, l.copies, l.copies
	survives, _ := s.survival(&l)
	return survives
}

// rulesOfKeyspace returns the rules of a keyspace. Keyspace 0 stands for Policy.Default.
func (s *Snapshot) rulesOfKeyspace(k base.KeyspaceID) *rules { return &s.rules[s.ruleOf[k]] }

// Promised returns the loss that the ranges of a keyspace must survive. Keyspace 0 stands for Policy.Default.
func Promised(s *Snapshot, k base.KeyspaceID) Survival { return s.promised(s.rulesOfKeyspace(k)) }

// DefaultPromises returns the values of Placement.Reached to store, by keyspace, with 0 for Policy.Default. The two
// snapshots have the same nodes, and the policy before and after a change by an operator. They may be the same.
//
// A value falls only if the operator's change allows less than the old policy, or if the operator states the promise.
func DefaultPromises(before, after *Snapshot) map[base.KeyspaceID]string {
	out := map[base.KeyspaceID]string{}
	derive := func(k base.KeyspaceID) {
		old, r := before.rulesOfKeyspace(k), after.rulesOfKeyspace(k)
		isOwn := k != 0 && k <= base.KeyspaceSys
		if r.Survive != "" || isOwn && after.policy.Default.Survive != "" {
			return
		}
		promise := after.allowed(r)
		if promise.Rank >= before.allowed(old).Rank {
			promise = stronger(promise, after.parseSurvival(old.Reached))
		}
		if promise != survivesNothing {
			out[k] = promise.Name
		}
	}
	derive(0)
	for k := range after.ruleOf {
		derive(k)
	}
	return out
}

// CheckPromise returns why the nodes cannot keep the promise that an operator has stated for a keyspace, or "".
// Keyspace 0 stands for Policy.Default.
func CheckPromise(s *Snapshot, k base.KeyspaceID) string {
	r := s.rulesOfKeyspace(k)
	if s.parseSurvival(r.Survive).Rank <= s.allowed(r).Rank {
		return ""
	}
	return fmt.Sprintf("%d voters on these nodes cannot survive the loss of any %s: at most survive=%s is possible",
		r.Replicas+r.Witnesses, r.Survive, s.allowed(r).Name)
}
