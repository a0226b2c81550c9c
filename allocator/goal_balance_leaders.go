package allocator

import "fmt"

// Balancing leaders
//
// Leaders and their load are balanced after replicas, by leadership transfers, which are cheap. If no transfer helps
// because the nodes of the other voters are equally loaded, the leader's replica moves to another node.

func (p *pass) balanceLeaders() {
	s := p.snap
	if s.policy.NoBalance || len(p.targetLoad.pool) < 2 {
		return
	}
	if p.balanceShardLeaders() {
		return
	}
	imbalance := p.measureImbalance(levelLeaders)
	if imbalance == nil {
		return
	}
	before, visits := len(p.decisions), 0
	for len(p.decisions) < p.limit && visits < balanceVisits && imbalance.outsideCount > 0 {
		from := imbalance.mostLoaded()
		if from == none {
			break
		}
		var v view
		change := p.pickLeaderToMove(from, &v, &visits)
		if change == nil {
			imbalance.exclude(from)
			p.markExhausted(levelLeaders, from)
			continue
		}
		p.accept(&v, change)
		imbalance.update(from)
		imbalance.update(change.leader)
	}
	if len(p.decisions) == before && visits < balanceVisits {
		p.balanceLoad()
	}
}

// loadMoveFactor sets how overloaded a node must be before replicas leave it: its load must exceed its share by
// loadMoveFactor * Policy.Imbalance. Load fluctuates, and moving a replica costs far more than a transfer.
const loadMoveFactor = 2

// minExcessLoad is how many requests per second a node must serve above its share before replicas are moved off it.
const minExcessLoad = 20

// balanceLoad moves replicas off nodes with far too much load, when no leadership transfer helps. It waits while a node
// is unhealthy or a replica is lagging or moving, because the loads are then about to change.
func (p *pass) balanceLoad() {
	s := p.snap
	if p.guard.stop || s.moves > 0 || s.lagging > 0 || len(p.decisions) > 0 {
		return
	}
	overloaded := p.nodesWithExcessLoad()
	if len(overloaded) == 0 {
		return
	}
	for i := range s.nodes {
		if n := &s.nodes[i]; n.hasRecord && (n.State == Suspect || n.State == Leaving || n.Draining) {
			return
		}
	}
	p.updateLowest(levelLoad)
	dests, visits := p.newDestinations(true /* withLeader */), 0
	for _, from := range overloaded {
		if len(p.decisions) >= p.limit || visits >= balanceVisits || p.movesLeft(normalPace) < 1 ||
			p.updateExhausted(levelLoad, from) {
			continue
		}
		var v view
		change := p.pickReplicaForLoad(dests, from, &v, &visits)
		if change == nil {
			p.markExhausted(levelLoad, from)
			continue
		}
		p.accept(&v, change)
		dests = p.afterMove(dests, from, change.leader)
	}
}

// nodesWithExcessLoad returns the nodes that serve far more requests than their share, and are free for a move.
func (p *pass) nodesWithExcessLoad() (nodes []slot) {
	for _, at := range p.targetLoad.pool {
		n := &p.snap.nodes[at]
		excess := p.targetLoad.excess(n, dimLoad)
		significant := excess*p.targetLoad.mean(n, dimLoad)*n.LeadWeight >= minExcessLoad*loadUnit
		if significant && excess > loadMoveFactor*p.snap.policy.Imbalance &&
			n.Overloaded == "" && n.moves < p.movesPerNode(normalPace) {
			nodes = append(nodes, at)
		}
	}
	return nodes
}

// pickReplicaForLoad proposes to move a replica that leads, and its leadership, to a less loaded node.
func (p *pass) pickReplicaForLoad(dests *destinations, from slot, v *view, visits *int) *proposal {
	s := p.snap
	held := s.nodes[from].held
	if len(held) == 0 {
		return nil
	}
	start := int((uint64(len(p.decisions))*sampleStride + p.seed) % uint64(len(held)))
	bestDelta, bestRow, bestTo, seen := 0.0, row(-1), none, 0
	for i := range held {
		if seen >= sampleRanges && bestTo != none {
			break
		}
		*visits++
		at := held[(start+i)%len(held)]
		if s.entries[at].leader != from || !p.movable(at, v) || s.movedThisRound(v.entry) {
			continue
		}
		seen++
		if to, delta := p.bestTarget(dests, from, v); to != none && delta < bestDelta {
			bestDelta, bestRow, bestTo = delta, at, to
		}
	}
	if bestTo == none {
		return nil
	}
	s.fillView(bestRow, v)
	a, b := &s.nodes[from], &s.nodes[bestTo]
	change := &proposal{goal: GoalBalance, voters: v.voters.without(from).with(bestTo), leader: bestTo}
	change.adds.add(bestTo)
	change.removes.add(from)
	change.reason = fmt.Sprintf("load: %s is %+.1f %% from its share, %s %+.1f %%, and no transfer of leadership helps",
		a.ID, 100*p.targetLoad.excess(a, dimLoad), b.ID, 100*p.targetLoad.excess(b, dimLoad))
	change.scores = append(change.scores, p.score(bestTo, s.costOf(v, change.voters), bestDelta))
	return change
}

// pickLeaderToMove proposes a transfer for the best of a sample of the ranges that the node leads.
func (p *pass) pickLeaderToMove(from slot, v *view, visits *int) *proposal {
	s := p.snap
	held := s.nodes[from].held
	if len(held) == 0 {
		return nil
	}
	start := int((uint64(len(p.decisions))*sampleStride + p.seed) % uint64(len(held)))
	best, bestRow, bestTo := 0.0, row(-1), none
	seen := 0
	for i := range held {
		if seen >= sampleRanges && bestTo != none {
			break
		}
		*visits++
		at := held[(start+i)%len(held)]
		if s.entries[at].leader != from || !p.movable(at, v) {
			continue
		}
		seen++
		to, fit := p.bestNewLeader(from, v)
		if to != none && (bestTo == none || fit < best) {
			best, bestRow, bestTo = fit, at, to
		}
	}
	if bestTo == none {
		return nil
	}
	s.fillView(bestRow, v)
	a, b := &s.nodes[from], &s.nodes[bestTo]
	change := &proposal{goal: GoalLeader, leader: bestTo}
	change.reason = fmt.Sprintf("leaders: %s is %+.1f %% from its share, %s %+.1f %%",
		a.ID, 100*p.targetLoad.pressure(a, dimLeaders), b.ID, 100*p.targetLoad.pressure(b, dimLeaders))
	return change
}

// bestNewLeader returns the voter that should lead the range for balance, and how well the range fits that voter's
// node. It prefers nodes below their share, because a node above its share would have to pass the leadership on.
func (p *pass) bestNewLeader(from slot, v *view) (best slot, fit float64) {
	s := p.snap
	best = none
	maxDelta, bestHasRoom := -p.targetLoad.minGain(dimLeaders, 1, float64(v.entry.load)), false
	for _, to := range v.voters.slice() {
		a, b := &s.nodes[from], &s.nodes[to]
		if to == from || !p.mayTakeLeader(v, from, to) ||
			p.targetLoad.deltaAddLeader(b, v.entry.load)+p.targetLoad.deltaRemoveLeader(a, v.entry.load) >= maxDelta {
			continue
		}
		if v.entry.keyspace.Managed() && !p.worthHandOver(a, b, v.entry.load) {
			continue
		}
		hasRoom, f := p.targetLoad.pressure(b, dimLeaders) < 0, p.targetLoad.fit(levelLeaders, a, b, v.entry.load)
		if best == none || hasRoom && !bestHasRoom || hasRoom == bestHasRoom && f < fit {
			best, bestHasRoom, fit = to, hasRoom, f
		}
	}
	return best, fit
}
