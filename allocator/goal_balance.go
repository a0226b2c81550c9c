package allocator

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Balance. The node furthest above its share gives away a range: of a sample whose moves reduce the imbalance, the one
// with the best offer. Only ranges that no other goal concerns are moved, and never to a place that violates more
// constraints or reduces diversity.

const (
	// sampleRanges is the number of a node's ranges that are compared. With this many, bytes even out in as many moves
	// as counts do.
	sampleRanges = 16
	// balanceVisits limits the ranges that one pass looks at for balance.
	balanceVisits = 30_000
	// targetsPerClass is the number of candidates per class. The range may already have a replica on the first.
	targetsPerClass = 4
)

// destinations lists the least loaded nodes of each class, and the classes by their least loaded node.
type destinations struct {
	leading bool // the load includes leadership
	tops    [][targetsPerClass]slot
	key     []float64
	order   []int32
	// waiting is set if an underloaded node is left out because it is busy. Then nothing goes to a node above its
	// share: it would have to move again.
	waiting bool
}

func (p *pass) newDestinations(leading bool) *destinations {
	t := &destinations{
		leading: leading,
		tops:    make([][targetsPerClass]slot, len(p.s.classes)),
		key:     make([]float64, len(p.s.classes)),
	}
	for _, at := range p.targetLoad.pool {
		n := &p.s.nodes[at]
		t.waiting = t.waiting || n.able && p.busyNode(n) && p.targetLoad.pressure(n, 0) < 0
	}
	for c := range p.s.classes {
		p.findEmptiest(t, int32(c))
		if t.tops[c][0] != none {
			t.order = append(t.order, int32(c))
		}
	}
	slices.SortStableFunc(t.order, func(a, b int32) int { return cmp.Compare(t.key[a], t.key[b]) })
	return t
}

// busyNode reports whether the node can take part in no further move now.
func (p *pass) busyNode(n *node) bool { return n.Overloaded != "" || n.moves >= p.movesPerNode(false) }

// findEmptiest finds the least loaded nodes of a class.
func (p *pass) findEmptiest(t *destinations, c int32) {
	top := &t.tops[c]
	var keys [targetsPerClass]float64
	for i := range top {
		top[i] = none
	}
	for _, at := range p.s.classes[c].nodes {
		n := &p.s.nodes[at]
		if !n.able {
			continue
		}
		if p.busyNode(n) || t.waiting && p.targetLoad.pressure(n, 0) >= 0 {
			continue
		}
		key := p.targetLoad.deltaAdd(n, int64(p.targetLoad.piece[dimBytes]))
		if t.leading {
			key += p.targetLoad.deltaAddLeader(n, int64(p.targetLoad.piece[dimLoad]))
		}
		i := len(top)
		for i > 0 && (top[i-1] == none || key < keys[i-1]) {
			i--
			if i+1 < len(top) {
				top[i+1], keys[i+1] = top[i], keys[i]
			}
		}
		if i < len(top) {
			top[i], keys[i] = at, key
		}
	}
	t.key[c] = keys[0]
}

// refreshClass updates the order of a class after the load of a node changed.
func (p *pass) refreshClass(t *destinations, c int32) {
	if i := slices.Index(t.order, c); i >= 0 {
		t.order = slices.Delete(t.order, i, i+1)
	}
	p.findEmptiest(t, c)
	if t.tops[c][0] == none {
		return
	}
	i, _ := slices.BinarySearchFunc(t.order, t.key[c], func(a int32, k float64) int { return cmp.Compare(t.key[a], k) })
	t.order = slices.Insert(t.order, i, c)
}

// balance moves replicas until they are balanced, a limit is reached, or nothing helps. If nothing is left to do or in
// flight, a new round begins, in which replicas that arrived in the last one may move again.
func (p *pass) balance() {
	if p.s.policy.NoBalance || len(p.targetLoad.pool) < 2 {
		return
	}
	for !p.balanceReplicas() && p.s.startBalanceRound() {
	}
}

// balanceReplicas does one round, and reports whether it moved anything or waits for something.
func (p *pass) balanceReplicas() bool {
	s := p.s
	imbalance := p.measureImbalance(levelReplicas)
	if imbalance == nil || imbalance.mostLoaded() == none {
		return false
	}
	if p.guard.stop {
		p.withhold(GoalBalance, reasonManyFailures)
		return true
	}
	if s.uncertain > 0 {
		p.withhold(GoalBalance, reasonUncertain)
		return true
	}
	before := len(p.out)
	t := p.newDestinations(false)
	visits := 0
	waiting := reasonNone
	for len(p.out) < p.limit && visits < balanceVisits && imbalance.outsideCount > 0 && len(t.order) > 0 {
		if p.movesLeft(false) < 1 {
			waiting = reasonMoveLimit
			break
		}
		from := imbalance.mostLoaded()
		if from == none {
			break
		}
		if p.busyNode(&s.nodes[from]) {
			waiting = reasonSourceBusy
			imbalance.exclude(from)
			continue
		}
		var v view
		x := p.pickReplicaToMove(t, from, &v, &visits)
		if x == nil {
			if imbalance.exclude(from); !t.waiting {
				p.markExhausted(levelReplicas, from)
			}
			continue
		}
		p.accept(&v, x)
		t = p.afterMove(t, from, x.adds.at[0])
		imbalance.update(from)
		imbalance.update(x.adds.at[0])
	}
	if waiting == reasonNone && t.waiting && len(p.out) < p.limit {
		waiting = reasonTargetsBusy
	}
	p.withhold(GoalBalance, waiting)
	return len(p.out) > before || waiting != reasonNone || visits >= balanceVisits
}

// afterMove updates the destinations after a replica moved.
func (p *pass) afterMove(t *destinations, from, to slot) *destinations {
	if n := &p.s.nodes[to]; !t.waiting && p.busyNode(n) && p.targetLoad.pressure(n, 0) < 0 {
		return p.newDestinations(t.leading)
	}
	p.refreshClass(t, p.s.nodes[from].class)
	p.refreshClass(t, p.s.nodes[to].class)
	return t
}

// pickReplicaToMove proposes the best of a sample of the node's ranges, or of all of them if the sample has none.
func (p *pass) pickReplicaToMove(t *destinations, from slot, v *view, visits *int) *proposal {
	s := p.s
	held := s.nodes[from].held
	if len(held) == 0 || len(t.order) == 0 {
		return nil
	}
	start := int((uint64(len(p.out))*7919 + p.seed + uint64(from)) % uint64(len(held)))
	best, bestDelta, bestRow, bestTo := offer{}, 0.0, row(-1), none
	seen := 0
	for i := range held {
		if seen >= sampleRanges && bestTo != none {
			break
		}
		*visits++
		at := held[(start+i)%len(held)]
		if !p.movable(at, v) || s.movedThisRound(v.e) {
			continue
		}
		seen++
		to, delta := p.bestTarget(t, from, v)
		if to == none {
			continue
		}
		o := offer{
			p.targetLoad.pressure(&s.nodes[to], 0),
			p.targetLoad.fit(levelReplicas, &s.nodes[from], &s.nodes[to], v.e.bytes),
			bits.Len32(v.e.copySeconds / 60),
		}
		if bestTo == none || o.before(best) {
			best, bestDelta, bestRow, bestTo = o, delta, at, to
		}
	}
	if bestTo == none {
		return nil
	}
	s.fillView(bestRow, v)
	x := &proposal{goal: GoalBalance, voters: v.voters.without(from).with(bestTo), leader: none}
	x.adds.add(bestTo)
	x.removes.add(from)
	if v.e.leader == from || v.e.leader == none {
		x.leader = p.bestLeader(v, x.voters, x.adds, none)
	}
	a, b := &s.nodes[from], &s.nodes[bestTo]
	x.reason = fmt.Sprintf("%s is %+.1f %% from its share, %s %+.1f %%",
		a.ID, 100*p.targetLoad.pressure(a, 0), b.ID, 100*p.targetLoad.pressure(b, 0))
	x.scores = append(x.scores, p.score(bestTo, s.costOf(v, x.voters), bestDelta))
	return x
}

// offer rates a range as one to give away. The destination's load counts before how well the range fits the node. A
// range that fits well but cannot go to the least loaded node, usually because it has replicas there, would have to
// move again. Shards that take minutes to copy come last.
type offer struct {
	pressure, fit float64
	copyTime      int // logarithm of the minutes, so that similar times are equal
}

func (a offer) before(b offer) bool {
	return cmp.Or(cmp.Compare(a.pressure, b.pressure), cmp.Compare(a.copyTime, b.copyTime),
		cmp.Compare(a.fit, b.fit)) < 0
}

// movable reports whether the range may move for balance: no other goal concerns it, and it has not moved lately.
//
// The range `sys` never does. Its leader drives operations and judges the health of nodes, and each new leader starts
// those waits again. That costs more than the imbalance of one small range.
func (p *pass) movable(at row, v *view) bool {
	e := &p.s.entries[at]
	if e.keyspace == base.KeyspaceSys {
		return false
	}
	if e.flags&(isInFlight|hasExtra|isDirty) != 0 || p.s.recent(e) ||
		e.bucket != 0 && e.bucket < bucketOf(GoalLeader, true) {
		return false
	}
	p.s.fillView(at, v)
	return v.steady
}

// bestTarget returns the least loaded node that can take the replica, if the move is worthwhile.
func (p *pass) bestTarget(t *destinations, from slot, v *view) (slot, float64) {
	s := p.s
	class := s.nodes[from].class
	keep := v.voters.without(from)
	var buf [16]int32
	classes := s.classesOf(&keep, buf[:])
	now := cost{violations: -1}
	for _, c := range t.order {
		p.visits++
		if c != class {
			if now.violations < 0 {
				now = s.cost(v.r, append(classes, class))
			}
			if s.cost(v.r, append(classes, c)).compare(now) > 0 {
				continue
			}
		}
		for _, at := range t.tops[c] {
			if at == none {
				break
			}
			if v.voters.has(at) || s.nodes[at].full(v.e.bytes) || !t.leading && p.needlessReturn(v.e, at) {
				continue
			}
			a, b := &s.nodes[from], &s.nodes[at]
			if !t.leading && p.limitsScatter() && max(p.deviation(a), p.deviation(b)) <= 1 {
				continue // it would undo the work of narrowScatter
			}
			delta, need := p.moveDelta(a, b, v)
			if t.leading {
				if !p.mayTakeLeader(v, from, at) || mayBeDistant(a, b) {
					continue
				}
				delta += p.targetLoad.deltaAddLeader(b, v.e.load) + p.targetLoad.deltaRemoveLeader(a, v.e.load)
				need += p.targetLoad.minGain(dimLeaders, 1, float64(v.e.load))
			}
			if delta >= -need {
				return none, 0
			}
			if !t.leading && v.e.leader == from && delta+p.leaderShift(v, from, at) >= -need {
				continue
			}
			return at, delta
		}
	}
	return none, 0
}

// moveDelta returns how moving the replica changes the imbalance, and the decrease that makes a move worthwhile.
func (p *pass) moveDelta(from, to *node, v *view) (delta, need float64) {
	return p.targetLoad.deltaAdd(to, v.e.bytes) +
		p.targetLoad.deltaRemove(from, v.e.bytes), p.targetLoad.minGain(dimReplicas, 1, float64(v.e.bytes))
}

// needlessReturn reports whether balance has last moved the range away from this node, which lacks less than one
// replica. Such a gap is left by rounding, and is not worth copying the same data back.
func (p *pass) needlessReturn(e *entry, to slot) bool {
	n := &p.s.nodes[to]
	return e.balanced != 0 && e.left == to && p.targetLoad.excess(n, dimReplicas) >= 0 &&
		p.targetLoad.excess(n, dimBytes) >= 0
}

// leaderShift returns how much moving the leader's replica changes the imbalance of leaders. A move for the balance of
// replicas must not undo one for the balance of load.
func (p *pass) leaderShift(v *view, from, to slot) float64 {
	shift := p.targetLoad.deltaRemoveLeader(&p.s.nodes[from], v.e.load)
	if l := p.bestLeader(v, v.voters.without(from).with(to), set{}.with(to), none); l != none {
		shift += p.targetLoad.deltaAddLeader(&p.s.nodes[l], v.e.load)
	}
	return shift
}
