package allocator

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// This file applies the guard (guard.go) to each shard group. The ranges that belong to no group count as one group.

// scope names the replicas that the guard counts together. Observers have a separate scope, so that trouble at a
// distant site does not delay the repairs at the site that serves.
type scope struct {
	Group     string
	Observers bool
}

// holding counts the replicas of one keyspace on a node.
type holding struct {
	replicas   int32
	stuck      int32 // copies whose own fault is stuck, without those that are still being added
	recovering int32 // copies that do not work, but make progress
}

// outage describes the failing nodes and storages of a scope. Its failures count only those that hold replicas.
type outage struct {
	failures
	holders int           // the nodes that hold replicas, whether they fail or not
	down    []base.NodeID // the failing nodes and storages, including those without replicas
	working []base.NodeID // the nodes on which the storage and all its copies work
	running int           // repairs in flight
}

// allowance is what Trials permits in a scope.
type allowance struct {
	Scope    scope
	Limit    int           // repairs in flight; it applies if too many nodes fail, or if Failure is set
	Failure  string        // why the latest new copy has failed
	Delay    time.Duration // if not 0, no repair starts, because this time has not passed since Failure
	Returned base.NodeID   // if not 0, no repair starts, because this node has just returned from a wide outage
}

// isWide reports whether so many nodes fail that they probably share the cause, and will return together.
func (o *outage) isWide() bool { return o.stop || o.failing >= 2 && 2*o.failing > o.holders }

// countHoldings adds the range to the holdings of its nodes (sign 1), or subtracts it (sign -1).
func (s *Snapshot) countHoldings(at row, sign int32) {
	e := &s.entries[at]
	var faults map[base.NodeID]Fault
	if e.flags&hasExtra != 0 {
		faults = s.extra[at].faults
	}
	for _, r := range e.replicas[:e.numReplicas] {
		n := &s.nodes[r.node]
		h := n.holdings[e.keyspace]
		h.replicas += sign
		switch f := faults[n.ID]; {
		case f.Effect < Unfit || r.kind == Witness || r.kind == Copy && r.role == Learner:
		case f.Progressing:
			h.recovering += sign
		default:
			h.stuck += sign
			n.stuckCopies += sign
		}
		if h.replicas == 0 {
			delete(n.holdings, e.keyspace)
			continue
		}
		if n.holdings == nil {
			n.holdings = map[base.KeyspaceID]holding{}
		}
		n.holdings[e.keyspace] = h
	}
}

// holdingOf returns what a node holds of a group. For the ranges without a group, only replicas > 0 is meaningful.
func (s *Snapshot) holdingOf(n *node, group string) (sum holding) {
	for keyspace, h := range n.holdings {
		if s.rules[s.ruleOf[keyspace]].Group == group {
			if group == "" {
				return holding{replicas: 1}
			}
			sum = holding{sum.replicas + h.replicas, sum.stuck + h.stuck, sum.recovering + h.recovering}
		}
	}
	return sum
}

// failingGroups returns the groups that have replicas on a failing node or storage, in order.
func (s *Snapshot) failingGroups() []string {
	var groups []string
	for i := range s.nodes {
		n := &s.nodes[i]
		if !n.failing() && len(n.Faults) == 0 && n.stuckCopies == 0 {
			continue
		}
		for keyspace, h := range n.holdings {
			group := s.rules[s.ruleOf[keyspace]].Group
			if (n.failing() || h.stuck > 0 || n.Faults[group].IsStuck()) && !slices.Contains(groups, group) {
				groups = append(groups, group)
			}
		}
	}
	slices.Sort(groups)
	return groups
}

// measureOutage counts the nodes that hold replicas of a scope or could take them, and the failing ones among them.
func (s *Snapshot) measureOutage(sc scope) *outage {
	o := &outage{}
	own := slices.IndexFunc(s.rules, func(r rules) bool { return r.Group == sc.Group })
	for i := range s.nodes {
		n := &s.nodes[i]
		h, fault := s.holdingOf(n, sc.Group), n.Faults[sc.Group]
		admits := sc.Group == "" || own >= 0 && s.rules[own].classes[n.class].admits[Copy] ||
			own >= 0 && sc.Observers && s.rules[own].classes[n.class].admits[Observer]
		if !n.isMember() || h.replicas == 0 && !admits || !sc.Observers && s.onlyObserves(n) {
			continue
		}
		fails := n.failing() || fault.IsStuck() || h.stuck > 0
		switch {
		case fails:
			o.down = append(o.down, n.ID)
		case fault.Effect < Unfit && h.recovering == 0:
			o.working = append(o.working, n.ID)
		}
		if h.replicas > 0 {
			o.holders++
		}
		if h.replicas > 0 || !fails {
			o.count(fails)
		}
	}
	o.evaluate(&s.policy)
	for at, u := range s.inFlight {
		if u.decision.Repairs != 0 && s.scopeOf(at, u.decision.Goal) == sc {
			o.running++
		}
	}
	return o
}

func (s *Snapshot) scopeOf(at row, g Goal) scope {
	return scope{s.rules[s.entries[at].rules].Group, g == GoalObserver}
}

// outage returns the outage of a scope, which a pass measures at most once.
func (p *pass) outage(sc scope) *outage {
	if p.guard.outages[sc] == nil {
		p.guard.outages[sc] = p.snap.measureOutage(sc)
	}
	return p.guard.outages[sc]
}

// allowanceOf returns what Trials permits in a scope. Before any trial has succeeded, that is one repair at a time.
func (s *Snapshot) allowanceOf(sc scope) allowance {
	if i := slices.IndexFunc(s.allowances, func(a allowance) bool { return a.Scope == sc }); i >= 0 {
		return s.allowances[i]
	}
	if s.trialsSucceed {
		return allowance{Scope: sc, Limit: s.policy.Moves}
	}
	return allowance{Scope: sc, Limit: 1}
}

// guardRejection returns why the guard lets no repair of the range start now, or reasonNone. Cairn's own ranges do not
// wait for nodes to return, because they are small, and everything depends on them.
func (p *pass) guardRejection(v *view, g Goal) reason {
	sc := p.snap.scopeOf(v.row, g)
	o, a := p.outage(sc), p.snap.allowanceOf(sc)
	switch {
	case a.Returned != 0 && v.entry.keyspace > base.KeyspaceSys:
		return reasonReturning
	case p.snap.postponed[v.entry.id] != "" && g != GoalObserver:
		return reasonPostponed
	case a.Delay > 0, a.Failure != "" && o.running >= a.Limit:
		return reasonNewCopyFailed
	case o.stop && o.running >= a.Limit:
		return reasonManyFailures
	}
	return reasonNone
}

// isGuard reports whether the reason is a result of guardRejection.
func (r reason) isGuard() bool {
	return r == reasonManyFailures || r == reasonNewCopyFailed || r == reasonReturning || r == reasonPostponed
}

// guardText returns the facts behind a result of guardRejection. It covers the range that is being explained, or else
// all groups.
func (p *pass) guardText(g Goal, why reason) string {
	if p.explained != nil && why == reasonPostponed {
		return p.snap.postponed[p.explained.entry.id]
	}
	groups := p.snap.failingGroups()
	if p.explained != nil {
		groups = []string{p.explained.rules.Group}
	}
	texts := map[string]bool{}
	for _, group := range groups {
		if text := p.scopeText(scope{group, g == GoalObserver}, why); text != "" {
			texts[text] = true
		}
	}
	return strings.Join(slices.Sorted(maps.Keys(texts)), "; ")
}

func (p *pass) scopeText(sc scope, why reason) string {
	o, a := p.outage(sc), p.snap.allowanceOf(sc)
	trials := fmt.Sprintf("more replacements start when a new replica has worked for %s", TrialPeriod)
	switch {
	case why == reasonReturning && a.Returned != 0:
		return fmt.Sprintf("%s has just returned, so the others get another %s", a.Returned,
			p.snap.policy.Default.FailedAfter)
	case why == reasonNewCopyFailed && a.Delay > 0:
		return fmt.Sprintf("%s; the next trial starts %s after that", a.Failure, a.Delay)
	case why == reasonNewCopyFailed && a.Failure != "":
		return a.Failure + "; " + trials
	case why == reasonManyFailures && o.stop && sc.Group != "":
		return fmt.Sprintf("%s has lost the node or the storage on %s; %s", sc.Group, o.text, trials)
	case why == reasonManyFailures && o.stop:
		return o.text + "; " + trials
	}
	return ""
}

func (a scope) compare(b scope) int {
	rank := func(s scope) int {
		if s.Observers {
			return 1
		}
		return 0
	}
	return cmp.Or(cmp.Compare(a.Group, b.Group), cmp.Compare(rank(a), rank(b)))
}
