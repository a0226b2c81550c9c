package allocator

import "math"

// A level is a pair of dimensions that are balanced together: replicas and their bytes, or leaders and their load.
//
// Balancing of a level starts when a node deviates from its share by more than Policy.Imbalance. It continues until all
// nodes are within a quarter of that value, or no move helps. This hysteresis keeps small fluctuations from causing
// moves.
const (
	levelReplicas = iota
	levelLeaders
	levelLoad // the dimensions of levelLeaders again, balanced by moving replicas (balanceLoad)
	levels
)

// countDim and sumDim return a level's two dimensions: the number of items, and their total size or load.
func countDim(level int) int { return 2 * min(level, levelLeaders) }
func sumDim(level int) int   { return countDim(level) + 1 }

// These thresholds are fractions of Policy.Imbalance.
const (
	stopShare   = 0.25 // balancing stops when all nodes are this close to their shares
	minGapShare = 0.5  // two nodes must differ by this much for a move between them
	retryShare  = 0.25 // an exhausted node (see levelState) is tried again after a change of this size
)

// imbalance tracks the imbalance of one level while a pass reduces it.
type imbalance struct {
	snap           *Snapshot
	targetLoad     *targetLoad
	firstDim       int       // the first of the level's two dimensions
	band           float64   // tolerated deviation from a node's share
	pressure       []float64 // by slot: targetLoad.pressure, or -1 if the node can give nothing away
	repairsPending bool      // repairs will fill the underloaded nodes, so balancing ignores them
	outside        []bool    // by slot: whether the node deviates by more than band
	outsideCount   int
}

// measureImbalance returns the imbalance of a level, or nil if it needs no action.
func (p *pass) measureImbalance(level int) *imbalance {
	s := p.snap
	l := &s.levels[level]
	t := &imbalance{
		snap:           s,
		repairsPending: level == levelReplicas && s.hasPendingRepairs(),
		targetLoad:     &p.targetLoad,
		firstDim:       countDim(level),
		band:           s.policy.Imbalance,
		pressure:       make([]float64, len(s.nodes)),
		outside:        make([]bool, len(s.nodes)),
	}
	if l.Active {
		t.band *= stopShare
	}
	for i := range t.pressure {
		t.pressure[i] = -1
	}
	for _, at := range p.targetLoad.pool {
		t.update(at)
	}
	if t.outsideCount > 0 && !l.Active {
		l.Active = true
		return p.measureImbalance(level) // with the narrower band
	}
	if t.outsideCount == 0 {
		l.Active = false
		return nil
	}
	p.updateLowest(level)
	for _, at := range p.targetLoad.pool {
		if p.updateExhausted(level, at) {
			t.exclude(at)
		}
	}
	return t
}

// hasPendingRepairs reports whether a goal from GoalQuorum to GoalFactor has ranges to serve, other than those that are
// blocked for a lasting reason.
func (s *Snapshot) hasPendingRepairs() bool {
	waiting := 0
	for _, count := range s.parked[GoalQuorum : GoalFactor+1] { // the loop below subtracts them
		waiting += count
	}
	for g := GoalQuorum; g <= GoalFactor; g++ {
		waiting += len(s.pending[bucketOf(g, true /* urgent */)]) + len(s.pending[bucketOf(g, false /* urgent */)])
		for why, t := range s.blocked[g] {
			if why := reason(why); why != reasonMoveLimit && why != reasonTargetsBusy &&
				why != reasonSourceBusy && why != reasonOverloaded {
				waiting -= t.count
			}
		}
	}
	return waiting > 0
}

// update recomputes the values of a node.
func (t *imbalance) update(at slot) {
	n := &t.snap.nodes[at]
	if !n.inBalancePool() {
		return
	}
	outside := false
	for d := t.firstDim; d < t.firstDim+2; d++ {
		x := t.targetLoad.excess(n, d)
		outside = outside || x > t.band || x < -t.band && !t.repairsPending
	}
	if outside != t.outside[at] {
		t.outside[at] = outside
		t.outsideCount--
		if outside {
			t.outsideCount += 2
		}
	}
	t.pressure[at] = t.targetLoad.pressure(n, t.firstDim)
}

// mostLoaded returns the node furthest above its share, or none.
func (t *imbalance) mostLoaded() slot {
	best, most := none, 0.0
	for at, x := range t.pressure {
		if x > most {
			best, most = slot(at), x
		}
	}
	return best
}

// exclude keeps mostLoaded from returning the node, because this pass can move nothing off it.
func (t *imbalance) exclude(at slot) { t.pressure[at] = -1 }

// levelState is what balancing remembers about a level between passes. It is part of State.
//
// A node is exhausted if balancing found no useful move away from it. Passes skip such a node, so that they waste no
// time on an imbalance that cannot be reduced. The node is tried again when its load or that of the least loaded node
// has changed noticeably, or when another node becomes available.
type levelState struct {
	Active    bool        `json:"On"` // balancing has started and not yet stopped
	Exhausted []exhausted // by slot
	Lowest    [2]float64  `json:"Low"` // the lowest relative load of any target, in both dimensions
}

type exhausted struct {
	Marked bool     `json:"Is"`
	Held   [2]int64 // the node's sums in both dimensions when it was marked as exhausted
}

// retryExhausted makes all nodes worth trying again.
func (s *Snapshot) retryExhausted() {
	for i := range s.levels {
		clear(s.levels[i].Exhausted)
	}
}

// retryNodesOf makes the nodes of a range worth trying again, because the range can be moved now.
func (s *Snapshot) retryNodesOf(v *view) {
	for i := range s.levels {
		for _, n := range v.voters.slice() {
			if b := s.levels[i].Exhausted; int(n) < len(b) {
				b[n].Marked = false
			}
		}
	}
}

// updateLowest records the relative load of the least loaded eligible node. If it fell, exhausted nodes are tried
// again.
func (p *pass) updateLowest(level int) {
	l := &p.snap.levels[level]
	low := [2]float64{math.MaxFloat64, math.MaxFloat64} // JSON has no infinity
	for _, at := range p.targetLoad.pool {
		if n := &p.snap.nodes[at]; n.eligible || level == levelLeaders { // a transfer of leadership copies nothing
			for d := range low {
				low[d] = min(low[d], p.targetLoad.relative(n, countDim(level)+d))
			}
		}
	}
	for d := range low {
		if low[d] < l.Lowest[d]-retryShare*p.snap.policy.Imbalance {
			clear(l.Exhausted)
		}
	}
	l.Lowest = low
	for len(l.Exhausted) < len(p.snap.nodes) {
		l.Exhausted = append(l.Exhausted, exhausted{})
	}
}

// updateExhausted clears the node's mark of a failed attempt if its load has changed enough. It reports whether it is
// useless to look for a move away from the node: its load is too close to that of the least loaded node, or an earlier
// attempt failed and little has changed since.
func (p *pass) updateExhausted(level int, at slot) bool {
	l, n := &p.snap.levels[level], &p.snap.nodes[at]
	gap := math.Inf(-1)
	for d := range l.Lowest {
		gap = max(gap, p.targetLoad.relative(n, countDim(level)+d)-l.Lowest[d])
	}
	if gap < p.targetLoad.minGap {
		return true
	}
	b := &l.Exhausted[at]
	for d, was := range b.Held {
		dim := countDim(level) + d
		change := float64(n.sum[dim] - was)
		if math.Abs(change) > retryShare*p.snap.policy.Imbalance*p.targetLoad.mean(n, dim)*n.weight(dim) {
			b.Marked = false
		}
	}
	return b.Marked
}

func (p *pass) markExhausted(level int, at slot) {
	n := &p.snap.nodes[at]
	p.snap.levels[level].Exhausted[at] = exhausted{true, [2]int64{n.sum[countDim(level)], n.sum[sumDim(level)]}}
}
