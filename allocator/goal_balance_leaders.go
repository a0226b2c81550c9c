package allocator

import "fmt"

// Balance of leaders and their load. A transfer of leadership is cheap, so this comes after replicas. Load that no
// transfer can balance, because the other voters' nodes are as busy, moves with its replica.

func (p *pass) balanceLeaders() {
	s := p.s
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
	before, visits := len(p.out), 0
	for len(p.out) < p.limit && visits < balanceVisits && imbalance.outsideCount > 0 {
		from := imbalance.mostLoaded()
		if from == none {
			break
		}
		var v view
		x := p.pickLeaderToMove(from, &v, &visits)
		if x == nil {
			imbalance.exclude(from)
			p.markExhausted(levelLeaders, from)
			continue
		}
		p.accept(&v, x)
		imbalance.update(from)
		imbalance.update(x.leader)
	}
	if len(p.out) == before && visits < balanceVisits {
		p.balanceLoad()
	}
}

// moveForLoad is the deviation from its share, as a multiple of the policy's imbalance, above which replicas leave a
// node because of load. Load fluctuates, and a replica is far more expensive than a transfer.
const moveForLoad = 2

// movesAtLeast is the same in requests per second. Fewer are negligible for any node.
const movesAtLeast = 20

// balanceLoad moves replicas off nodes with far too much load. It waits until no transfer helps, all nodes and replicas
// are healthy, and no replica moves, because each of these changes the load.
func (p *pass) balanceLoad() {
	s := p.s
	if p.guard.stop || s.moves > 0 || s.lagging > 0 || len(p.out) > 0 {
		return
	}
	over := p.overloaded()
	if len(over) == 0 {
		return
	}
	for i := range s.nodes {
		if n := &s.nodes[i]; n.known && (n.State == Suspect || n.State == Leaving || n.Draining) {
			return
		}
	}
	p.updateLowest(levelLoad)
	t, visits := p.newDestinations(true), 0
	for _, from := range over {
		if len(p.out) >= p.limit || visits >= balanceVisits || p.movesLeft(false) < 1 ||
			p.isExhausted(levelLoad, from) {
			continue
		}
		var v view
		x := p.pickReplicaForLoad(t, from, &v, &visits)
		if x == nil {
			p.markExhausted(levelLoad, from)
			continue
		}
		p.accept(&v, x)
		t = p.afterMove(t, from, x.leader)
	}
}

// overloaded returns the nodes with far too much load.
func (p *pass) overloaded() (nodes []slot) {
	for _, at := range p.targetLoad.pool {
		n := &p.s.nodes[at]
		over := p.targetLoad.excess(n, dimLoad)
		many := over*p.targetLoad.mean(n, dimLoad)*n.LeadWeight >= movesAtLeast*loadUnit
		if many && over > moveForLoad*p.s.policy.Imbalance && n.Overloaded == "" && n.moves < p.movesPerNode(false) {
			nodes = append(nodes, at)
		}
	}
	return nodes
}

// pickReplicaForLoad proposes to move a replica that leads, and its leadership, to a less loaded node.
func (p *pass) pickReplicaForLoad(t *destinations, from slot, v *view, visits *int) *proposal {
	s := p.s
	held := s.nodes[from].held
	if len(held) == 0 {
		return nil
	}
	start := int((uint64(len(p.out))*7919 + p.seed) % uint64(len(held)))
	bestDelta, bestRow, bestTo, seen := 0.0, row(-1), none, 0
	for i := range held {
		if seen >= sampleRanges && bestTo != none {
			break
		}
		*visits++
		at := held[(start+i)%len(held)]
		if s.entries[at].leader != from || !p.movable(at, v) || s.movedThisRound(v.e) {
			continue
		}
		seen++
		if to, delta := p.bestTarget(t, from, v); to != none && delta < bestDelta {
			bestDelta, bestRow, bestTo = delta, at, to
		}
	}
	if bestTo == none {
		return nil
	}
	s.fillView(bestRow, v)
	a, b := &s.nodes[from], &s.nodes[bestTo]
	x := &proposal{goal: GoalBalance, voters: v.voters.without(from).with(bestTo), leader: bestTo}
	x.adds.add(bestTo)
	x.removes.add(from)
	x.reason = fmt.Sprintf("load: %s is %+.1f %% from its share, %s %+.1f %%, and no transfer of leadership helps",
		a.ID,
		100*p.targetLoad.excess(a, dimLoad), b.ID, 100*p.targetLoad.excess(b, dimLoad))
	x.scores = append(x.scores, p.score(bestTo, s.costOf(v, x.voters), bestDelta))
	return x
}

// pickLeaderToMove proposes a transfer for the best of a sample of the ranges that the node leads.
func (p *pass) pickLeaderToMove(from slot, v *view, visits *int) *proposal {
	s := p.s
	held := s.nodes[from].held
	if len(held) == 0 {
		return nil
	}
	start := int((uint64(len(p.out))*7919 + p.seed) % uint64(len(held)))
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
	x := &proposal{goal: GoalLeader, leader: bestTo}
	x.reason = fmt.Sprintf("leaders: %s is %+.1f %% from its share, %s %+.1f %%",
		a.ID, 100*p.targetLoad.pressure(a, dimLeaders), b.ID, 100*p.targetLoad.pressure(b, dimLeaders))
	return x
}

// bestNewLeader returns the voter that should lead the range for balance, and how well the range fits its node. Nodes
// below their share come first: what exceeds a share would move on.
func (p *pass) bestNewLeader(from slot, v *view) (best slot, fit float64) {
	s := p.s
	best = none
	enough, room := -p.targetLoad.minGain(dimLeaders, 1, float64(v.e.load)), false
	for _, to := range v.voters.slice() {
		a, b := &s.nodes[from], &s.nodes[to]
		if to == from || !p.mayTakeLeader(v, from, to) ||
			p.targetLoad.deltaAddLeader(b, v.e.load)+p.targetLoad.deltaRemoveLeader(a, v.e.load) >= enough {
			continue
		}
		if v.e.keyspace.Managed() && !p.worthHandOver(a, b, v.e.load) {
			continue
		}
		has, f := p.targetLoad.pressure(b, dimLeaders) < 0, p.targetLoad.fit(levelLeaders, a, b, v.e.load)
		if best == none || has && !room || has == room && f < fit {
			best, room, fit = to, has, f
		}
	}
	return best, fit
}
