package allocator

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Balancing observers
//
// Observers count towards the imbalance like voters, and move by the same rule (bestTarget), so their moves terminate
// too. They need a separate step because the balancing of voters starts only from nodes above their share. At a site
// that has nothing but observers, all nodes may be below their share, however unevenly they are loaded.
//
// The decisions have the goal GoalObserver, so that the scheduler gives them up as soon as the voters need a change.
// The observers of partitioned shards are left to balanceSpans.

// balanceObservers proposes at most one move for each node that has observers, beginning with the most loaded node.
func (p *pass) balanceObservers() {
	s := p.snap
	if s.policy.NoBalance || p.guard.stop || s.uncertain > 0 || s.hasPendingRepairs() {
		return
	}
	var sources []slot
	for _, at := range p.targetLoad.pool {
		if n := &s.nodes[at]; n.sum[dimReplicas] > n.voters {
			sources = append(sources, at)
		}
	}
	if len(sources) == 0 {
		return
	}
	pressure := func(at slot) float64 { return p.targetLoad.pressure(&s.nodes[at], dimReplicas) }
	slices.SortStableFunc(sources, func(a, b slot) int { return cmp.Compare(pressure(b), pressure(a)) })
	dests := p.newDestinations(false /* withLeader */)
	for _, from := range sources {
		if len(p.decisions) >= p.limit || p.movesLeft(normalPace) < 1 {
			return
		}
		if p.isBusy(&s.nodes[from]) {
			continue
		}
		var v view
		to := p.pickObserverToMove(dests, from, &v, balanceVisits/len(sources))
		if to == none {
			continue
		}
		change := v.moveObserver(from, to)
		change.reason = fmt.Sprintf("%s is %+.1f %% from its share, %s %+.1f %%: moving an observer",
			s.idOf(from), 100*pressure(from), s.idOf(to), 100*pressure(to))
		p.accept(&v, change)
		dests = p.afterMove(dests, from, to)
	}
}

// pickObserverToMove looks for a worthwhile move in a sample of the node's observers, and visits at most maxVisits of
// its ranges. It returns the target and fills v with the range, or returns none.
func (p *pass) pickObserverToMove(dests *destinations, from slot, v *view, maxVisits int) slot {
	held := p.snap.nodes[from].held
	for i, seen := 0, 0; i < min(len(held), maxVisits) && seen < sampleRanges; i++ {
		at := held[(uint64(i)+p.seed*sampleStride)%uint64(len(held))]
		if !p.movable(at, v) || !p.mayBalanceObserver(v, from) || p.snap.movedThisRound(v.entry) {
			continue
		}
		seen++
		if to, _ := p.bestTarget(dests, from, v.observerView()); to != none {
			return to
		}
	}
	return none
}

// mayBalanceObserver reports whether a node has an observer of the range that balancing may move. All observers must
// be in place, and have caught up. The observers of the index stay, because they are small, and a recovery needs them.
func (p *pass) mayBalanceObserver(v *view, n slot) bool {
	isDown := func(n slot) bool { return !p.snap.nodes[n].alive() }
	return v.observers.has(n) && v.entry.keyspace > base.KeyspaceSys && v.entry.numReplicas < base.MaxReplicas &&
		v.entry.behind == 0 && !slices.ContainsFunc(v.observers.slice(), isDown) && !needsObserverChange(p.snap, v)
}

// moveObserver returns the proposal to move an observer, without a reason.
func (v *view) moveObserver(from, to slot) *proposal {
	return &proposal{
		goal:    GoalObserver,
		voters:  v.voters,
		adds:    set{}.withAs(to, Observer),
		removes: set{}.with(from),
		leader:  none,
	}
}
