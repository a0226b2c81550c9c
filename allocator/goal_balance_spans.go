package allocator

import (
	"cmp"
	"fmt"
	"slices"
)

// Balancing the shards of partitioned groups
//
// The number of such shards on a node means nothing: a hot spot becomes many small shards, and each split or merge
// changes the number without moving a byte. Evening it out would move cold shards back and forth, and would keep hot
// shards on a node that has few others. So these shards are balanced only by their load and their bytes.
//
// A node's level is its sum of one of these measures, divided by its weight. A shard of size x goes from a node at
// level a to one at level b if
//
//	a - b > max(x, margin) + margin,  where margin = a * tolerance
//
// The margin keeps noise from moving a shard back and forth. A hot shard needs none if it evens out the numbers of hot
// shards on the two nodes. Its new node can then pass cold shards on.
//
// Each step for load so lowers the sum of the squared loads. Each step for bytes lowers that of the bytes, and does not
// raise that of the loads. Other ranges do not count here, but their balancing counts these shards. So all balancing
// terminates.

// The measures, in the order in which they are balanced.
const (
	spanLoad = iota
	spanBytes
	spanMeasures
)

const (
	// Each shard counts with this much load and size in addition, so that idle and empty shards spread by number. An
	// empty shard that is not Range.Permanent does not, because a merge is about to collect it.
	baseSpanLoad  = loadUnit / 4
	baseSpanBytes = 16 << 10
	// loadTolerance multiplies Policy.Imbalance for load, which fluctuates, and is reported in steps of 10 %.
	loadTolerance = 2
	// A copy moves for its load only if that gains copyPenalty times as much as any hand-over, and the levels differ by
	// the fraction copyGap of the higher one.
	copyPenalty = 4
	copyGap     = 1.0 / 3
	// A shard below 1/trifleFraction of its node's average stays, because its move would change almost nothing.
	trifleFraction = 4
	// sampleSpans is the number of a node's shards that are compared. It is large, because only a few may be hot.
	sampleSpans = 256
)

// spanSum sums up one measure of the partitioned shards on a node.
type spanSum struct{ total, shards int64 }

func (s *spanSum) add(size, sign int64) { s.total, s.shards = s.total+sign*size, s.shards+sign }

// spanSize returns what a leader or a replica of the shard adds to a measure.
func (e *entry) spanSize(measure int, k Kind) int64 {
	size := [spanMeasures]int64{e.load, e.bytesAs(k)}[measure]
	if e.bytes > 0 || e.permanent {
		size += [spanMeasures]int64{baseSpanLoad, baseSpanBytes}[measure]
	}
	return size
}

func (n *node) spanWeight(measure int) float64 {
	return [spanMeasures]float64{n.LeadWeight, n.Weight}[measure]
}

func (n *node) spanLevel(measure int) float64 {
	return float64(n.spans[measure].total) / n.spanWeight(measure)
}

// spanGap returns the difference between two levels, and the least difference at which moving size does no harm.
func spanGap(measure int, a, b *node, size int64) (gap, breakEven float64) {
	return a.spanLevel(measure) - b.spanLevel(measure),
		float64(size) * (1/a.spanWeight(measure) + 1/b.spanWeight(measure)) / 2
}

// spanBalancer balances one measure during one pass.
type spanBalancer struct {
	*pass
	measure int
	mayCopy bool
	byLevel []slot // the pool, lowest level first
	work    int    // counts towards balanceVisits
}

// spanStep is a possible hand-over or move. It is worthwhile if gain > 0.
type spanStep struct {
	row    row
	to     slot
	copies bool
	gain   float64
}

func (p *pass) balanceSpans() {
	s := p.snap
	hasSpans := func(at slot) bool { return s.nodes[at].spans[spanBytes].shards > 0 }
	if s.policy.NoBalance || !slices.ContainsFunc(p.targetLoad.pool, hasSpans) {
		return
	}
	for measure := range spanMeasures {
		b := spanBalancer{pass: p, measure: measure, byLevel: slices.Clone(p.targetLoad.pool)}
		b.mayCopy = !p.guard.stop && s.uncertain == 0 && !s.hasPendingRepairs()
		b.run()
	}
}

// run relieves the node with the highest level, until no node is left that it can relieve.
func (b *spanBalancer) run() {
	nodes := b.snap.nodes
	compare := func(x, y slot) int { return cmp.Compare(nodes[x].spanLevel(b.measure), nodes[y].spanLevel(b.measure)) }
	slices.SortStableFunc(b.byLevel, compare)
	for i := len(b.byLevel) - 1; i > 0 && len(b.decisions) < b.limit && b.work < balanceVisits; {
		from := b.byLevel[i]
		step := b.bestStep(from)
		// Wait for the best step if it cannot start now. Lesser steps would have to be undone after it.
		if step.gain <= 0 ||
			step.copies && (b.movesLeft(normalPace) < 1 || b.isBusy(&nodes[from]) || b.isBusy(&nodes[step.to])) {
			i--
			continue
		}
		b.take(from, step)
		slices.SortStableFunc(b.byLevel[:i+1], compare)
	}
}

// bestStep returns the best step among a sample of a node's shards.
func (b *spanBalancer) bestStep(from slot) (best spanStep) {
	a := &b.snap.nodes[from]
	if b.gain(from, b.byLevel[0], 1 /* size */) <= 0 {
		return best
	}
	var v view
	consider := func(to slot, copies bool, gain float64) {
		if gain > best.gain {
			best = spanStep{v.row, to, copies, gain}
		}
	}
	start, sum := uint64(len(b.decisions))*sampleStride+b.seed, a.spans[b.measure]
	for i, seen := 0, 0; i < min(len(a.held), balanceVisits/4) && seen < sampleSpans; i++ {
		b.work++
		at := a.held[(start+uint64(i))%uint64(len(a.held))]
		e := &b.snap.entries[at]
		if !e.partitioned || b.measure == spanLoad && e.leader != from || !b.viewIfAtRest(at, &v) {
			continue
		}
		peers := &v // the voters or the observers, whichever include the node
		if b.mayBalanceObserver(&v, from) {
			peers = v.observerView()
		} else if !v.voters.has(from) {
			continue
		}
		size := e.spanSize(b.measure, v.voters.kindOf(from))
		if size < sum.total/sum.shards/trifleFraction {
			continue
		}
		seen++
		for _, to := range v.voters.slice() {
			if b.measure == spanLoad && b.mayTakeLeader(&v, from, to) {
				consider(to, false /* copies */, b.gain(from, to, size))
			}
		}
		if to := b.copyTarget(from, peers, size); to != none {
			consider(to, true /* copies */, b.gain(from, to, size)/copyPenalty)
		}
	}
	return best
}

// gain returns how much moving size lowers the sum of squares, or 0 if the nodes do not differ enough.
func (b *spanBalancer) gain(from, to slot, size int64) float64 {
	a := &b.snap.nodes[from]
	margin := a.spanLevel(b.measure) * b.snap.policy.Imbalance
	if b.measure == spanLoad {
		margin = max(margin*loadTolerance, baseSpanLoad/2)
	}
	gap, breakEven := spanGap(b.measure, a, &b.snap.nodes[to], size)
	isHot := b.measure == spanLoad && breakEven > 2*margin
	if gap > max(breakEven, margin)+margin ||
		isHot && gap > breakEven && b.countLed(from, size/2) > b.countLed(to, size/2)+1 {
		return float64(size) * (gap - breakEven)
	}
	return 0
}

// countLed returns the number of partitioned shards with at least the given load that a node leads.
func (b *spanBalancer) countLed(at slot, load int64) (count int) {
	for _, held := range b.snap.nodes[at].held {
		b.work++
		if e := &b.snap.entries[held]; e.partitioned && e.leader == at && e.load >= load {
			count++
		}
	}
	return count
}

// copyTarget returns the node with the lowest level to which a replica may move, or none. A leader moves with its
// replica.
func (b *spanBalancer) copyTarget(from slot, v *view, size int64) slot {
	s, a := b.snap, &b.snap.nodes[from]
	if !b.mayCopy || a.Overloaded != "" {
		return none
	}
	for _, to := range b.byLevel {
		b.work++
		n := &s.nodes[to]
		loadGap, breakEven := spanGap(spanLoad, a, n, v.entry.spanSize(spanLoad, Copy))
		switch {
		case b.gain(from, to, size) <= 0,
			b.measure == spanLoad && loadGap < max(copyGap*a.spanLevel(spanLoad), minExcessLoad*loadUnit):
			return none
		case !n.eligible || n.Overloaded != "" || v.holds(to) ||
			s.fullPool(v, v.voters.kindOf(from), to) != nil:
		case v.voters.kindOf(from) != Witness && s.storageRejection(v, to) != reasonNone:
		case v.entry.leader == from && (loadGap < breakEven || !b.mayTakeLeader(v, from, to) || mayBeDistant(a, n)):
		case s.costOf(v, v.voters.moved(from, to)).compare(s.costOf(v, v.voters)) <= 0:
			return to
		}
	}
	return none
}

func (b *spanBalancer) take(from slot, step spanStep) {
	var v view
	b.snap.fillView(step.row, &v)
	change := &proposal{goal: GoalLeader, leader: none}
	if v.entry.leader == from {
		change.leader = step.to
	}
	if v.observers.has(from) {
		change = v.moveObserver(from, step.to)
	} else if step.copies {
		change.goal, change.voters = GoalBalance, v.voters.moved(from, step.to)
		change.adds.add(step.to)
		change.removes.add(from)
	}
	source, target := &b.snap.nodes[from], &b.snap.nodes[step.to]
	change.reason = fmt.Sprintf("%s of partitioned shards: %s has %.0f %% less than %s",
		[spanMeasures]string{"load", "bytes"}[b.measure], target.ID,
		100*(1-target.spanLevel(b.measure)/source.spanLevel(b.measure)), source.ID)
	b.accept(&v, change)
}
