package simulate

import (
	"time"
)

// phase is a Phase in progress, with the state at its start.
type phase struct {
	Phase
	atStart counters
	before  [][]int32             // replicas of each range, by its index
	placed  map[replicaPlace]bool // replicas that were moved to their node in this phase
}

// beginPhase ends the current phase and starts the next one.
func (c *cluster) beginPhase(event string) {
	c.endPhase()
	p := &phase{
		Phase:   Phase{Event: event, Seconds: c.now.Seconds()},
		atStart: c.counters,
		placed:  map[replicaPlace]bool{},
	}
	p.before = make([][]int32, len(c.groups))
	for i := range c.groups {
		p.before[i] = c.groups[i].replicas
	}
	c.phases = append(c.phases, p)
}

// endPhase completes the current phase.
func (c *cluster) endPhase() {
	if len(c.phases) == 0 {
		return
	}
	p := c.phases[len(c.phases)-1]
	c.measure(p)
	p.before, p.placed = nil, nil
}

// measure updates a phase to the current time.
func (c *cluster) measure(p *phase) {
	p.Moves = c.moved - p.atStart.moved
	p.Transfers = c.transfers - p.atStart.transfers
	p.Bytes = c.bytesMoved - p.atStart.bytesMoved
	p.Twice, p.Refused = c.movedTwice-p.atStart.movedTwice, c.refused-p.atStart.refused
	p.Rest = max(0, c.lastActive.Seconds()-p.Seconds)
	p.Resting = len(c.moves) == 0 && len(c.processes) == 0 && c.idleTime() >= 3*c.scenario.PlanInterval
	p.Imbalance = c.imbalance()
	p.Bound = c.minMoves(p.before)
}

// imbalance returns, for each dimension, the usage of the fullest node divided by the mean usage. Empty nodes count for
// the mean, because they should receive replicas.
func (c *cluster) imbalance() Imbalance {
	var largest, sum [4]float64
	weights := 0.0
	for i := range c.nodes {
		n := &c.nodes[i]
		if !n.inBalancePool() {
			continue
		}
		w := n.weight()
		weights += w
		for d, v := range [4]float64{float64(n.replicas), float64(n.bytes), n.load, float64(n.leaders)} {
			largest[d] = max(largest[d], v/w)
			sum[d] += v
		}
	}
	maxToMean := func(d int) float64 {
		if sum[d] <= 0 {
			return 1
		}
		return largest[d] * weights / sum[d]
	}
	return Imbalance{Count: maxToMean(0), Bytes: maxToMean(1), Load: maxToMean(2), Leaders: maxToMean(3)}
}

func (c *cluster) fullness() (most float64) {
	for i := range c.nodes {
		if n := &c.nodes[i]; n.Disk > 0 {
			most = max(most, float64(n.bytes)/float64(n.Disk))
		}
	}
	return most
}

// recordWorst updates the worst values of the run.
func (c *cluster) recordWorst() {
	w := &c.worst
	w.Violations = max(w.Violations, c.violations)
	w.Unavailable = max(w.Unavailable, c.unavailable)
	w.UnderReplicated = max(w.UnderReplicated, c.underReplicated)
	i := c.imbalance()
	w.Imbalance.Count, w.Imbalance.Bytes = max(w.Imbalance.Count, i.Count), max(w.Imbalance.Bytes, i.Bytes)
	w.Imbalance.Load, w.Imbalance.Leaders = max(w.Imbalance.Load, i.Load), max(w.Imbalance.Leaders, i.Leaders)
}

// due reports whether a multiple of the interval falls into this step.
func (c *cluster) due(every time.Duration) bool { return c.now%every < c.scenario.Step }
