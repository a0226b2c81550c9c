package allocator

import "slices"

// In each dimension (replicas, bytes, leaders and load), a node has a fair share in proportion to its weight. The
// imbalance of the cluster is the sum of the squared deviations from these shares, over all nodes and dimensions. Every
// balancing move must lower that sum by minGain, so balancing terminates and nothing moves back and forth.

// targetLoad holds the fair shares for one pass. An item is the thing that moves: a replica or a leader.
type targetLoad struct {
	unitShare      [dims]float64 // the fair share of a node of weight one
	localityFactor []float64     // by locality prefix: scales the share of replicas and bytes; 0 means 1
	tier           int           // the locality tier to which localityFactor applies
	itemSize       [dims]float64 // what the average item adds to each dimension
	pool           []slot        // nodes that take part in balancing
	minGap         float64       // least relative difference between two nodes that justifies a move
}

// inBalancePool reports whether the node takes part in balancing.
func (n *node) inBalancePool() bool {
	return n.hasRecord && n.State == Active && !n.Cordoned && !n.Draining && n.Slow == ""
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
		countReplicas, countLeaders := true, true
		switch {
		case n.inBalancePool():
			for d := range dims {
				weight[d] += n.weight(d)
			}
			m.pool = append(m.pool, slot(i))
		case n.hasRecord && n.State == Suspect, n.hasRecord && n.Cordoned && n.State == Active:
			countReplicas, countLeaders = false, false
		case n.hasRecord && n.State == Active && !n.slowTooLong: // draining or slow: its replicas stay
			countReplicas = false
		}
		if countReplicas {
			total[dimReplicas] += float64(n.sum[dimReplicas])
			total[dimBytes] += float64(n.sum[dimBytes])
		}
		if countLeaders {
			total[dimLeaders] += float64(n.sum[dimLeaders])
			total[dimLoad] += float64(n.sum[dimLoad])
		}
	}
	if len(m.pool) == 0 {
		return m
	}
	for d := range dims {
		m.unitShare[d] = total[d] / weight[d]
	}
	m.minGap = s.policy.Imbalance * minGapShare
	m.itemSize = [dims]float64{dimReplicas: 1, dimLeaders: 1}
	if total[dimReplicas] > 0 {
		m.itemSize[dimBytes] = total[dimBytes] / total[dimReplicas]
	}
	if total[dimLeaders] > 0 {
		m.itemSize[dimLoad] = total[dimLoad] / total[dimLeaders]
	}
	s.adjustForLocality(&m, total[dimReplicas])
	return m
}

// adjustForLocality corrects the share by locality. Diversity comes before balance: with three voters in three zones,
// each zone holds a replica of every range, whatever its size. So a zone's share lies between the fewest (lo) and the
// most (hi) voters that an even spread over the zones can give it. What one zone cannot take goes to the others.
func (s *Snapshot) adjustForLocality(m *targetLoad, total float64) {
	weights := s.localityWeights(m)
	zones := len(weights.prefixes)
	if zones < 2 || total <= 0 {
		return
	}
	lo, hi := 0.0, 0.0
	for i := range s.rules {
		n := s.rules[i].Replicas + s.rules[i].Witnesses
		lo += float64(s.rules[i].ranges * (n / zones))
		hi += float64(s.rules[i].ranges * ((n+zones-1)/zones + s.rules[i].Observers))
	}
	m.localityFactor = make([]float64, len(s.names))
	rest, weight := total, 0.0
	for _, p := range weights.prefixes {
		weight += weights.byPrefix[p]
	}
	fixed := map[int32]float64{}
	for range weights.prefixes { // each iteration clamps the share of one more zone to [lo, hi]
		low, high := int32(-1), int32(-1)
		for _, p := range weights.prefixes {
			if _, ok := fixed[p]; ok {
				continue
			}
			switch share := rest * weights.byPrefix[p] / weight; {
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
		weight -= weights.byPrefix[p]
		if weight <= 0 || rest <= 0 {
			break
		}
	}
	for _, p := range weights.prefixes {
		share, ok := fixed[p]
		if !ok && weight > 0 {
			share = max(0, rest) * weights.byPrefix[p] / weight
		}
		m.localityFactor[p] = max(share/weights.byPrefix[p]/m.unitShare[dimReplicas], 1e-3)
	}
}

// tierWeights holds the total weight of the nodes in each locality of one tier, such as each zone.
type tierWeights struct {
	prefixes []int32 // ascending
	byPrefix map[int32]float64
}

// localityWeights returns the weights for the outermost tier that all nodes name and that has more than one value, or
// nothing if there is no such tier.
func (s *Snapshot) localityWeights(m *targetLoad) tierWeights {
	for m.tier = 0; m.tier < len(s.tiers); m.tier++ {
		result := tierWeights{byPrefix: map[int32]float64{}}
		for _, at := range m.pool {
			prefix := s.nodes[at].prefixes[m.tier]
			if result.byPrefix[prefix] == 0 {
				result.prefixes = append(result.prefixes, prefix)
			}
			result.byPrefix[prefix] += s.nodes[at].Weight
		}
		if len(result.prefixes) > 1 && result.byPrefix[unnamed] == 0 {
			slices.Sort(result.prefixes)
			return result
		}
	}
	return tierWeights{}
}

// mean returns the share of a node of weight one in n's locality.
func (m *targetLoad) mean(n *node, d int) float64 {
	if d < dimLeaders && m.localityFactor != nil && m.tier < len(n.prefixes) && n.prefixes[m.tier] != unnamed {
		if f := m.localityFactor[n.prefixes[m.tier]]; f > 0 {
			return m.unitShare[d] * f
		}
	}
	return m.unitShare[d]
}

// delta returns the change of the imbalance if the node's sum in dimension d grows by amount.
func (m *targetLoad) delta(n *node, d int, amount float64) float64 {
	share := m.mean(n, d)
	if share <= 0 {
		return 0
	}
	added, current := amount/share, float64(n.sum[d])/share
	return added*(2*current+added)/n.weight(d) - 2*added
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

// minGain returns by how much a move must reduce the imbalance. firstDim selects a pair of dimensions, as in pressure.
// For one dimension and two nodes of weight one, with all values relative to the share, the condition amounts to
//
//	source - target > max(1.25*item, item + minGap)
//
// So two similarly overloaded nodes do not exchange replicas while the underloaded nodes are busy.
func (m *targetLoad) minGain(firstDim int, count, amount float64) float64 {
	squares, sum := 0.0, 0.0
	for i, a := range [2]float64{count, amount} {
		if m.unitShare[firstDim+i] > 0 {
			x := a / m.unitShare[firstDim+i]
			squares, sum = squares+x*x, sum+x
		}
	}
	return max(squares/2, 2*m.minGap*sum)
}

// excess returns the node's deviation from its share in dimension d, relative to the share. A deviation of less than
// one average item counts as 0.
func (m *targetLoad) excess(n *node, d int) float64 {
	share := m.mean(n, d) * n.weight(d)
	over := float64(n.sum[d]) - share
	if share <= 0 || over < m.itemSize[d] && over > -m.itemSize[d] {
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

// pressure returns how far the node is above its share, in the fuller of two dimensions: 0.1 is 10 % above, and a
// negative value is below. firstDim is dimReplicas for replicas and bytes, or dimLeaders for leaders and load.
func (m *targetLoad) pressure(n *node, firstDim int) float64 {
	return max(m.relative(n, firstDim), m.relative(n, firstDim+1)) - 1
}

// fit rates how well moving an item of this size suits the two nodes. Lower is better. Ideally, each node ends up as
// far from its share of bytes (or load) as from its share of items, so that the same further moves balance both.
func (m *targetLoad) fit(level int, from, to *node, amount int64) float64 {
	a := m.skew(level, from, -1, -float64(amount))
	b := m.skew(level, to, 1, float64(amount))
	return a*a + b*b
}

// skew returns (total size / its share) - (number of items / its share) for the node, after adding count items with the
// total size amount.
func (m *targetLoad) skew(level int, n *node, count, amount float64) float64 {
	number, sum := m.mean(n, countDim(level)), m.mean(n, sumDim(level))
	if sum <= 0 {
		return 0
	}
	relativeSum := (float64(n.sum[sumDim(level)]) + amount) / sum
	relativeCount := (float64(n.sum[countDim(level)]) + count) / number
	return (relativeSum - relativeCount) / n.weight(sumDim(level))
}
