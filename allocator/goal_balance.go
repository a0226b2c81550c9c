package allocator

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Balancing replicas
//
// The node that is furthest above its fair share gives away a replica. The planner samples the node's ranges, keeps
// those whose move would reduce the imbalance, and moves the range with the best moveRating. It moves only ranges that
// no other goal wants to change, and never at the expense of constraints or diversity.

const (
	// sampleRanges is the number of a node's ranges that are compared. A sample of this size offers enough choice that
	// the moves which even out replica counts also even out bytes.
	sampleRanges = 16
	// balanceVisits limits the ranges that one pass looks at for balance.
	balanceVisits = 30_000
	// targetsPerClass is the number of target nodes that are kept for each class (topology.go). One is not enough,
	// because the least loaded node may already hold a replica of the range.
	targetsPerClass = 4
	// sampleStride is a prime that makes successive samples start at different places in a node's list of ranges.
	sampleStride = 7919
)

// destinations lists the least loaded nodes of each class, and orders the classes by the load of their best node.
type destinations struct {
	withLeader bool                    // leadership moves with the replica, so its load counts too
	targets    [][targetsPerClass]slot // by class: the least loaded nodes, best first
	bestDelta  []float64               // by class: how a replica on its best node changes the imbalance
	order      []int32                 // the classes that have a target, by ascending bestDelta
	// awaitsBusyNode is set if an underloaded node is left out because it is busy. Nodes above their share are then
	// left out too, because a replica that went there would have to move again.
	awaitsBusyNode bool
}

func (p *pass) newDestinations(withLeader bool) *destinations {
	dests := &destinations{
		withLeader: withLeader,
		targets:    make([][targetsPerClass]slot, len(p.snap.classes)),
		bestDelta:  make([]float64, len(p.snap.classes)),
	}
	for _, at := range p.targetLoad.pool {
		n := &p.snap.nodes[at]
		dests.awaitsBusyNode = dests.awaitsBusyNode ||
			n.eligible && p.isBusy(n) && p.targetLoad.pressure(n, dimReplicas) < 0
	}
	for c := range p.snap.classes {
		p.findEmptiest(dests, int32(c))
		if dests.targets[c][0] != none {
			dests.order = append(dests.order, int32(c))
		}
	}
	slices.SortStableFunc(dests.order, func(a, b int32) int {
		return cmp.Compare(dests.bestDelta[a], dests.bestDelta[b])
	})
	return dests
}

// isBusy reports whether the node can take part in no further move now.
func (p *pass) isBusy(n *node) bool {
	return n.Overloaded != "" || n.moves >= p.movesPerNode(normalPace)
}

// findEmptiest finds the least loaded nodes of a class.
func (p *pass) findEmptiest(dests *destinations, c int32) {
	top := &dests.targets[c]
	var keys [targetsPerClass]float64
	for i := range top {
		top[i] = none
	}
	for _, at := range p.snap.classes[c].nodes {
		n := &p.snap.nodes[at]
		if !n.eligible {
			continue
		}
		if p.isBusy(n) || dests.awaitsBusyNode && p.targetLoad.pressure(n, dimReplicas) >= 0 {
			continue
		}
		key := p.targetLoad.deltaAdd(n, int64(p.targetLoad.itemSize[dimBytes]))
		if dests.withLeader {
			key += p.targetLoad.deltaAddLeader(n, int64(p.targetLoad.itemSize[dimLoad]))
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
	dests.bestDelta[c] = keys[0]
}

// refreshClass updates the order of a class after the load of a node changed.
func (p *pass) refreshClass(dests *destinations, c int32) {
	if i := slices.Index(dests.order, c); i >= 0 {
		dests.order = slices.Delete(dests.order, i, i+1)
	}
	p.findEmptiest(dests, c)
	if dests.targets[c][0] == none {
		return
	}
	i, _ := slices.BinarySearchFunc(dests.order, dests.bestDelta[c], func(a int32, k float64) int {
		return cmp.Compare(dests.bestDelta[a], k)
	})
	dests.order = slices.Insert(dests.order, i, c)
}

// balance moves replicas until they are balanced, a limit is reached, or no move helps. It works in rounds, and does
// not move a range that has gained a replica in the current round. The next round begins when no useful move is left or
// in flight.
func (p *pass) balance() {
	if p.snap.policy.NoBalance || len(p.targetLoad.pool) < 2 {
		return
	}
	for !p.balanceReplicas() && p.snap.startBalanceRound() {
	}
}

// balanceReplicas continues the current round. It returns false if it has moved nothing and has nothing to wait for.
func (p *pass) balanceReplicas() bool {
	s := p.snap
	imbalance := p.measureImbalance(levelReplicas)
	if imbalance == nil || imbalance.mostLoaded() == none {
		return false
	}
	if p.guard.stop {
		p.recordBlocked(GoalBalance, reasonManyFailures)
		return true
	}
	if s.uncertain > 0 {
		p.recordBlocked(GoalBalance, reasonUncertain)
		return true
	}
	before := len(p.decisions)
	dests := p.newDestinations(false /* withLeader */)
	visits := 0
	waiting := reasonNone
	for len(p.decisions) < p.limit && visits < balanceVisits && imbalance.outsideCount > 0 && len(dests.order) > 0 {
		if p.movesLeft(normalPace) < 1 {
			waiting = reasonMoveLimit
			break
		}
		from := imbalance.mostLoaded()
		if from == none {
			break
		}
		if p.isBusy(&s.nodes[from]) {
			waiting = reasonSourceBusy
			imbalance.exclude(from)
			continue
		}
		var v view
		change := p.pickReplicaToMove(dests, from, &v, &visits)
		if change == nil {
			imbalance.exclude(from)
			if !dests.awaitsBusyNode {
				p.markExhausted(levelReplicas, from)
			}
			continue
		}
		p.accept(&v, change)
		dests = p.afterMove(dests, from, change.adds.slots[0])
		imbalance.update(from)
		imbalance.update(change.adds.slots[0])
	}
	if waiting == reasonNone && dests.awaitsBusyNode && len(p.decisions) < p.limit {
		waiting = reasonTargetsBusy
	}
	p.recordBlocked(GoalBalance, waiting)
	return len(p.decisions) > before || waiting != reasonNone || visits >= balanceVisits
}

// afterMove updates the destinations after a replica moved.
func (p *pass) afterMove(dests *destinations, from, to slot) *destinations {
	if n := &p.snap.nodes[to]; !dests.awaitsBusyNode && p.isBusy(n) && p.targetLoad.pressure(n, dimReplicas) < 0 {
		return p.newDestinations(dests.withLeader)
	}
	p.refreshClass(dests, p.snap.nodes[from].class)
	p.refreshClass(dests, p.snap.nodes[to].class)
	return dests
}

// pickReplicaToMove proposes the best move among a sample of the node's ranges. If no range of the sample can move, it
// goes through the remaining ranges until it finds one.
func (p *pass) pickReplicaToMove(dests *destinations, from slot, v *view, visits *int) *proposal {
	s := p.snap
	held := s.nodes[from].held
	if len(held) == 0 || len(dests.order) == 0 {
		return nil
	}
	start := int((uint64(len(p.decisions))*sampleStride + p.seed + uint64(from)) % uint64(len(held)))
	best, bestDelta, bestRow, bestTo := moveRating{}, 0.0, row(-1), none
	seen := 0
	for i := range held {
		if seen >= sampleRanges && bestTo != none {
			break
		}
		*visits++
		at := held[(start+i)%len(held)]
		if !p.movable(at, v) || !v.voters.has(from) || s.movedThisRound(v.entry) {
			continue
		}
		seen++
		to, delta := p.bestTarget(dests, from, v)
		if to == none {
			continue
		}
		o := moveRating{
			p.targetLoad.pressure(&s.nodes[to], dimReplicas),
			p.targetLoad.fit(levelReplicas, &s.nodes[from], &s.nodes[to], v.bytesOn(from)),
			bits.Len32(v.entry.copySeconds / 60),
		}
		if bestTo == none || o.before(best) {
			best, bestDelta, bestRow, bestTo = o, delta, at, to
		}
	}
	if bestTo == none {
		return nil
	}
	s.fillView(bestRow, v)
	change := &proposal{goal: GoalBalance, voters: v.voters.moved(from, bestTo), leader: none}
	change.adds.add(bestTo)
	change.removes.add(from)
	if v.entry.leader == from || v.entry.leader == none {
		change.leader = p.bestLeader(v, change.voters, change.adds, none /* excluded */)
	}
	a, b := &s.nodes[from], &s.nodes[bestTo]
	change.reason = fmt.Sprintf("%s is %+.1f %% from its share, %s %+.1f %%",
		a.ID, 100*p.targetLoad.pressure(a, dimReplicas), b.ID, 100*p.targetLoad.pressure(b, dimReplicas))
	change.scores = append(change.scores, p.score(bestTo, s.costOf(v, change.voters), bestDelta))
	return change
}

// moveRating rates a possible move. Lower values are better, and the load of the target matters most: a replica that
// cannot go to the least loaded node would probably have to move again. Next, shards that are quick to copy are
// preferred. How well the range's size suits both nodes (targetLoad.fit) only breaks ties.
type moveRating struct {
	pressure, fit float64
	copyTime      int // logarithm of the minutes, so that similar times are equal
}

func (a moveRating) before(b moveRating) bool {
	return cmp.Or(cmp.Compare(a.pressure, b.pressure), cmp.Compare(a.copyTime, b.copyTime),
		cmp.Compare(a.fit, b.fit)) < 0
}

// movable reports whether balancing may move the range: no other goal wants to change it, and it has not moved lately.
// If so, v is filled with the range. Partitioned shards are left to balanceSpans.
//
// The range `sys` is never movable. Its leader drives operations and judges the health of nodes, and a new leader
// restarts the timers for both. That delay costs more than the imbalance from one small range.
func (p *pass) movable(at row, v *view) bool {
	e := &p.snap.entries[at]
	return e.keyspace != base.KeyspaceSys && !e.partitioned && !p.snap.recentlyBalanced(e) && p.viewIfAtRest(at, v)
}

// viewIfAtRest reports whether the range is healthy, and no other goal wants to change it. If so, v is filled with it.
func (p *pass) viewIfAtRest(at row, v *view) bool {
	e := &p.snap.entries[at]
	if e.flags&(isInFlight|hasExtra|isDirty) != 0 ||
		e.bucket != 0 && e.bucket < bucketOf(GoalLeader, true /* urgent */) {
		return false
	}
	p.snap.fillView(at, v)
	return v.steady
}

// bestTarget returns the least loaded node that can take the replica, and the resulting change of the imbalance. It
// returns none if no move is worthwhile.
func (p *pass) bestTarget(dests *destinations, from slot, v *view) (slot, float64) {
	s := p.snap
	class, kind := s.nodes[from].class, v.voters.kindOf(from)
	bytes := v.entry.bytesAs(kind)
	keep := v.voters.without(from)
	var buf [16]seat
	seats := s.seatsOf(&keep, buf[:])
	currentCost := cost{violations: -1}
	for _, c := range dests.order {
		p.visits++
		if c != class {
			if currentCost.violations < 0 {
				currentCost = s.cost(v.rules, append(seats, seat{class, kind}))
			}
			if s.cost(v.rules, append(seats, seat{c, kind})).compare(currentCost) > 0 {
				continue
			}
		}
		for _, at := range dests.targets[c] {
			if at == none {
				break
			}
			if v.holds(at) || s.fullPool(v, kind, at) != nil ||
				kind != Witness && s.storageRejection(v, at) != reasonNone ||
				!dests.withLeader && p.needlessReturn(v.entry, at) {
				continue
			}
			a, b := &s.nodes[from], &s.nodes[at]
			if !dests.withLeader && p.limitsScatter() && max(p.deviation(a), p.deviation(b)) <= 1 {
				continue // both nodes are within the tolerance, and the move could undo narrowScatter's work
			}
			delta, minGain := p.moveDelta(a, b, bytes)
			if dests.withLeader {
				if !p.mayTakeLeader(v, from, at) || mayBeDistant(a, b) {
					continue
				}
				delta += p.targetLoad.deltaAddLeader(b, v.entry.load) + p.targetLoad.deltaRemoveLeader(a, v.entry.load)
				minGain += p.targetLoad.minGain(dimLeaders, 1, float64(v.entry.load))
			}
			if delta >= -minGain {
				return none, 0
			}
			if !dests.withLeader && v.entry.leader == from && delta+p.leaderShift(v, from, at) >= -minGain {
				continue
			}
			if v.entry.isShardCopy(kind) && !p.worthCopying(a, b, bytes) &&
				(!dests.withLeader || !p.worthHandOver(a, b, v.entry.load)) {
				continue
			}
			return at, delta
		}
	}
	return none, 0
}

// moveDelta returns how moving the replica changes the imbalance, and the decrease that makes a move worthwhile.
func (p *pass) moveDelta(from, to *node, bytes int64) (delta, minGain float64) {
	delta = p.targetLoad.deltaAdd(to, bytes) + p.targetLoad.deltaRemove(from, bytes)
	return delta, p.targetLoad.minGain(dimReplicas, 1, float64(bytes))
}

// needlessReturn reports whether a move to the node would reverse the range's last balancing move, although the node is
// less than one replica below its share. Such a gap comes from rounding, and is not worth copying the data back.
func (p *pass) needlessReturn(e *entry, to slot) bool {
	n := &p.snap.nodes[to]
	return e.lastBalanceMove != 0 && e.movedFrom == to && p.targetLoad.excess(n, dimReplicas) >= 0 &&
		p.targetLoad.excess(n, dimBytes) >= 0
}

// leaderShift returns how moving the leader's replica changes the imbalance of leaders and load. bestTarget counts it
// so that balancing replicas does not undo the work of balanceLoad.
func (p *pass) leaderShift(v *view, from, to slot) float64 {
	shift := p.targetLoad.deltaRemoveLeader(&p.snap.nodes[from], v.entry.load)
	if l := p.bestLeader(v, v.voters.moved(from, to), set{}.with(to), none); l != none {
		shift += p.targetLoad.deltaAddLeader(&p.snap.nodes[l], v.entry.load)
	}
	return shift
}
