package allocator

import "math"

// A level is balanced as a unit: what nodes hold, or what they lead. Balancing starts when a node deviates from its
// share by more than the policy's imbalance, and continues until all are within a quarter of it or nothing helps. So
// small fluctuations move nothing, and what moves, moves once.
const (
	levelReplicas = iota
	levelLeaders
	levelLoad // the dimensions of levelLeaders again, balanced by moving replicas (balanceLoad)
	levels
)

// countOf and sumOf return a level's two dimensions: the number of items, and their total size or load.
func countOf(level int) int { return 2 * min(level, levelLeaders) }
func sumOf(level int) int   { return countOf(level) + 1 }

const (
	stopShare   = 0.25
	minGapShare = 0.5  // of the imbalance: the least difference between two nodes
	stirShare   = 0.25 // of the imbalance: the change after which a node is tried again
)

// imbalance tracks the imbalance of one level while a pass reduces it.
type imbalance struct {
	s            *Snapshot
	m            *targetLoad
	from         int // the first of the level's two dimensions
	band         float64
	pressure     []float64 // by slot; -1 for nodes that cannot give
	coming       bool      // pending repairs will fill underloaded nodes, so those are no reason to balance
	outside      []bool    // outside the band
	outsideCount int
}

// measureImbalance returns the imbalance of a level, or nil if it needs no action.
func (p *pass) measureImbalance(level int) *imbalance {
	s := p.s
	l := &s.leveling[level]
	t := &imbalance{
		s:        s,
		coming:   level == levelReplicas && s.repairs(),
		m:        &p.targetLoad,
		from:     countOf(level),
		band:     s.policy.Imbalance,
		pressure: make([]float64, len(s.nodes)),
		outside:  make([]bool, len(s.nodes)),
	}
	if l.On {
		t.band *= stopShare
	}
	for i := range t.pressure {
		t.pressure[i] = -1
	}
	for _, at := range p.targetLoad.pool {
		t.update(at)
	}
	if t.outsideCount > 0 && !l.On {
		l.On = true
		return p.measureImbalance(level) // with the narrower band
	}
	if t.outsideCount == 0 {
		l.On = false
		return nil
	}
	p.updateLowest(level)
	for _, at := range p.targetLoad.pool {
		if p.isExhausted(level, at) {
			t.exclude(at)
		}
	}
	return t
}

// repairs reports whether a goal from GoalQuorum to GoalFactor has ranges to serve, other than those that are blocked
// for a lasting reason.
func (s *Snapshot) repairs() bool {
	waiting := 0
	for g := GoalQuorum; g <= GoalFactor; g++ {
		waiting += len(s.pending[bucketOf(g, true)]) + len(s.pending[bucketOf(g, false)])
		for w, t := range s.blocked[g] {
			if w := reason(w); w != reasonMoveLimit && w != reasonTargetsBusy &&
				w != reasonSourceBusy && w != reasonOverloaded {
				waiting -= t.count
			}
		}
	}
	return waiting > 0
}

// update recomputes the values of a node.
func (t *imbalance) update(at slot) {
	n := &t.s.nodes[at]
	if !n.inBalancePool() {
		return
	}
	outside := false
	for d := t.from; d < t.from+2; d++ {
		x := t.m.excess(n, d)
		outside = outside || x > t.band || x < -t.band && !t.coming
	}
	if outside != t.outside[at] {
		t.outside[at] = outside
		t.outsideCount--
		if outside {
			t.outsideCount += 2
		}
	}
	t.pressure[at] = t.m.pressure(n, t.from)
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

// exclude records that the node can give nothing in this pass.
func (t *imbalance) exclude(at slot) { t.pressure[at] = -1 }

// leveling is the state of a level between passes. A node that could give nothing useful is exhausted. It is tried
// again after its load, or that of the least loaded node, has changed noticeably, or when other nodes became available.
// So an imbalance that cannot be reduced costs nothing in each pass. It is part of State.
type leveling struct {
	On        bool
	Exhausted []exhausted // by slot
	Low       [2]float64
}

type exhausted struct {
	Is   bool
	Held [2]int64
}

// retryExhausted makes all nodes worth trying again.
func (s *Snapshot) retryExhausted() {
	for i := range s.leveling {
		clear(s.leveling[i].Exhausted)
	}
}

// retryNodesOf makes the nodes of a range worth trying again, because the range can be moved now.
func (s *Snapshot) retryNodesOf(v *view) {
	for i := range s.leveling {
		for _, n := range v.voters.slice() {
			if b := s.leveling[i].Exhausted; int(n) < len(b) {
				b[n].Is = false
			}
		}
	}
}

// updateLowest records the relative load of the least loaded eligible node. If it fell, exhausted nodes are tried
// again.
func (p *pass) updateLowest(level int) {
	l := &p.s.leveling[level]
	low := [2]float64{math.MaxFloat64, math.MaxFloat64} // JSON has no infinity
	for _, at := range p.targetLoad.pool {
		if n := &p.s.nodes[at]; n.able || level == levelLeaders { // a transfer of leadership copies nothing
			for d := range low {
				low[d] = min(low[d], p.targetLoad.relative(n, countOf(level)+d))
			}
		}
	}
	for d := range low {
		if low[d] < l.Low[d]-stirShare*p.s.policy.Imbalance {
			clear(l.Exhausted)
		}
	}
	l.Low = low
	for len(l.Exhausted) < len(p.s.nodes) {
		l.Exhausted = append(l.Exhausted, exhausted{})
	}
}

// isExhausted reports whether trying the node is useless: it is too close to the least loaded one, or was tried without
// success.
func (p *pass) isExhausted(level int, at slot) bool {
	l, n := &p.s.leveling[level], &p.s.nodes[at]
	minGap := math.Inf(-1)
	for d := range l.Low {
		minGap = max(minGap, p.targetLoad.relative(n, countOf(level)+d)-l.Low[d])
	}
	if minGap < p.targetLoad.minGap {
		return true
	}
	b := &l.Exhausted[at]
	for d, was := range b.Held {
		change := float64(n.sum[countOf(level)+d] - was)
		if math.Abs(change) > stirShare*p.s.policy.Imbalance*p.targetLoad.mean(n,
			countOf(level)+d)*n.weight(countOf(level)+d) {
			b.Is = false
		}
	}
	return b.Is
}

func (p *pass) markExhausted(level int, at slot) {
	n := &p.s.nodes[at]
	p.s.leveling[level].Exhausted[at] = exhausted{true, [2]int64{n.sum[countOf(level)], n.sum[sumOf(level)]}}
}
