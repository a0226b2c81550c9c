package allocator

import "slices"

// Each node has a fair share of the load, by weight. The imbalance of the cluster is the sum of squared deviations from
// it, over all nodes and dimensions. Every move for balance must lower that sum by a minimum, so balancing ends and
// nothing moves back and forth.

// targetLoad is the fair share of a node of weight one, and the average size of an item.
type targetLoad struct {
	per            [dims]float64
	localityFactor []float64 // by locality prefix: the factor on per for replicas and bytes; 0 means 1
	tier           int       // the tier of those prefixes
	piece          [dims]float64
	pool           []slot  // nodes that take part in balancing
	minGap         float64 // the least difference between two nodes that justifies a move, relative to their shares
}

// inBalancePool reports whether the node takes part in balancing.
func (n *node) inBalancePool() bool {
	return n.known && n.State == Active && !n.Cordoned && !n.Draining && n.Slow == ""
}

// weight returns the node's weight in dimension d.
func (n *node) weight(d int) float64 {
	if d >= dimLeaders {
		return n.LeadWeight
	}
	return n.Weight
}

// newTargetLoad sums what the nodes in the pool hold, and what they will get from nodes that are being emptied.
func (s *Snapshot) newTargetLoad() (m targetLoad) {
	var total, weight [dims]float64
	for i := range s.nodes {
		n := &s.nodes[i]
		comes, leads := true, true
		switch {
		case n.inBalancePool():
			for d := range dims {
				weight[d] += n.weight(d)
			}
			m.pool = append(m.pool, slot(i))
		case n.known && n.State == Suspect, n.known && n.Cordoned && n.State == Active:
			comes, leads = false, false
		case n.known && n.State == Active && !n.slowLong: // draining or slow: its replicas stay
			comes = false
		}
		if comes {
			total[dimReplicas] += float64(n.sum[dimReplicas])
			total[dimBytes] += float64(n.sum[dimBytes])
		}
		if leads {
			total[dimLeaders] += float64(n.sum[dimLeaders])
			total[dimLoad] += float64(n.sum[dimLoad])
		}
	}
	if len(m.pool) == 0 {
		return m
	}
	for d := range dims {
		m.per[d] = total[d] / weight[d]
	}
	m.minGap = s.policy.Imbalance * minGapShare
	m.piece = [dims]float64{dimReplicas: 1, dimLeaders: 1}
	if total[dimReplicas] > 0 {
		m.piece[dimBytes] = total[dimBytes] / total[dimReplicas]
	}
	if total[dimLeaders] > 0 {
		m.piece[dimLoad] = total[dimLoad] / total[dimLeaders]
	}
	s.adjustForLocality(&m, total[dimReplicas])
	return m
}

// adjustForLocality corrects the share by locality. Diversity comes before balance: with three voters in three zones,
// each zone holds a replica of every range, whatever its size. So a zone's share is limited by the numbers of voters
// that it must and may have. What one zone cannot take goes to the others.
func (s *Snapshot) adjustForLocality(m *targetLoad, total float64) {
	weights := s.weights(m)
	g := len(weights.at)
	if g < 2 || total <= 0 {
		return
	}
	lo, hi := 0.0, 0.0
	for i := range s.rules {
		n := s.rules[i].Replicas
		lo += float64(s.rules[i].ranges * (n / g))
		hi += float64(s.rules[i].ranges * ((n + g - 1) / g))
	}
	m.localityFactor = make([]float64, len(s.names))
	rest, weight := total, 0.0
	for _, p := range weights.at {
		weight += weights.of[p]
	}
	fixed := map[int32]float64{}
	for range weights.at { // each round limits one more value, or is the last
		low, high := int32(-1), int32(-1)
		for _, p := range weights.at {
			if _, ok := fixed[p]; ok {
				continue
			}
			switch share := rest * weights.of[p] / weight; {
			case share < lo-0.5 && low < 0:
				low = p
			case share > hi+0.5 && high < 0:
				high = p
			}
		}
		p, share := low, lo
		if high >= 0 {
			p, share = high, hi
		}
		if p < 0 {
			break
		}
		fixed[p] = share
		rest -= share
		weight -= weights.of[p]
		if weight <= 0 || rest <= 0 {
			break
		}
	}
	for _, p := range weights.at {
		share, ok := fixed[p]
		if !ok && weight > 0 {
			share = max(0, rest) * weights.of[p] / weight
		}
		m.localityFactor[p] = max(share/weights.of[p]/m.per[dimReplicas], 1e-3)
	}
}

// byValue is the total weight of the nodes at each value of a tier.
type byValue struct {
	at []int32 // prefixes, ascending
	of map[int32]float64
}

// weights returns the weights for the outermost tier with more than one value, or nothing if a node lacks that tier.
func (s *Snapshot) weights(m *targetLoad) byValue {
	for m.tier = 0; m.tier < maxTiers; m.tier++ {
		w := byValue{of: map[int32]float64{}}
		for _, at := range m.pool {
			c := &s.classes[s.nodes[at].class]
			if len(c.prefixes) <= m.tier {
				return byValue{}
			}
			if w.of[c.prefixes[m.tier]] == 0 {
				w.at = append(w.at, c.prefixes[m.tier])
			}
			w.of[c.prefixes[m.tier]] += s.nodes[at].Weight
		}
		if len(w.at) != 1 {
			slices.Sort(w.at)
			return w
		}
	}
	return byValue{}
}

// mean returns the share of a node of weight one in n's locality.
func (m *targetLoad) mean(n *node, d int) float64 {
	if d < dimLeaders && m.localityFactor != nil && m.tier < len(n.prefixes) {
		if f := m.localityFactor[n.prefixes[m.tier]]; f > 0 {
			return m.per[d] * f
		}
	}
	return m.per[d]
}

// delta returns the change of the imbalance if the node gets amount more in dimension d.
func (m *targetLoad) delta(n *node, d int, amount float64) float64 {
	per := m.mean(n, d)
	if per <= 0 {
		return 0
	}
	u, y := amount/per, float64(n.sum[d])/per
	return u*(2*y+u)/n.weight(d) - 2*u
}

// deltaAdd and deltaRemove return the change of the imbalance for a replica that arrives or leaves.
func (m *targetLoad) deltaAdd(n *node, bytes int64) float64 {
	return m.delta(n, dimReplicas, 1) + m.delta(n, dimBytes, float64(bytes))
}

func (m *targetLoad) deltaRemove(n *node, bytes int64) float64 {
	return m.delta(n, dimReplicas, -1) + m.delta(n, dimBytes, -float64(bytes))
}

func (m *targetLoad) deltaAddLeader(n *node, load int64) float64 {
	return m.delta(n, dimLeaders, 1) + m.delta(n, dimLoad, float64(load))
}

func (m *targetLoad) deltaRemoveLeader(n *node, load int64) float64 {
	return m.delta(n, dimLeaders, -1) + m.delta(n, dimLoad, -float64(load))
}

// minGain returns by how much a move must reduce the imbalance. In one dimension, two nodes of weight one must differ
// by more than 1.25 times the item, and by more than the item plus minGap. So nodes that are equally overloaded,
// because the underloaded ones are busy, do not exchange replicas. from is a dimension, as in pressure.
func (m *targetLoad) minGain(from int, count, amount float64) float64 {
	t, u := 0.0, 0.0
	for i, a := range [2]float64{count, amount} {
		if m.per[from+i] > 0 {
			x := a / m.per[from+i]
			t, u = t+x*x, u+x
		}
	}
	return max(t/2, 2*m.minGap*u)
}

// excess returns the node's deviation from its share in dimension d, relative to the share. It is 0 below the size of
// one item.
func (m *targetLoad) excess(n *node, d int) float64 {
	share := m.mean(n, d) * n.weight(d)
	over := float64(n.sum[d]) - share
	if share <= 0 || over < m.piece[d] && over > -m.piece[d] {
		return 0
	}
	return over / share
}

// relative returns the node's load divided by its share.
func (m *targetLoad) relative(n *node, d int) float64 {
	if share := m.mean(n, d) * n.weight(d); share > 0 {
		return float64(n.sum[d]) / share
	}
	return 1
}

// pressure returns how far the node is above its share (0.1 is 10 %; negative is below), in the fuller of two
// dimensions. from is the first of them: dimReplicas (0) for replicas and bytes, dimLeaders for leaders and load.
func (m *targetLoad) pressure(n *node, from int) float64 {
	return max(m.relative(n, from), m.relative(n, from+1)) - 1
}

// fit rates how well an item of this size suits the two nodes. Lower is better. Afterwards, sizes should deviate from
// the share as much as numbers do, so that the same moves balance both.
func (m *targetLoad) fit(level int, from, to *node, amount int64) float64 {
	a := m.skew(level, from, -1, -float64(amount))
	b := m.skew(level, to, 1, float64(amount))
	return a*a + b*b
}

// skew returns the difference between the node's relative size and relative number, after adding count items of that
// amount.
func (m *targetLoad) skew(level int, n *node, count, amount float64) float64 {
	number, sum := m.mean(n, countOf(level)), m.mean(n, sumOf(level))
	if sum <= 0 {
		return 0
	}
	return ((float64(n.sum[sumOf(level)])+amount)/sum - (float64(n.sum[countOf(level)])+count)/number) / n.weight(
		sumOf(level))
}
