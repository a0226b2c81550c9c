package allocator

import (
	"fmt"
	"math"
	"slices"
)

// Copysets. The scatter width of a node is the number of its peers: the nodes with which it shares a range (Cidon and
// others, Copysets: Reducing the Frequency of Data Loss in Cloud Storage, USENIX ATC 2013). Each peer costs connections
// and support messages, and the failure of a node together with one of its peers makes some range lose its quorum.
//
// The planner stores no list of copysets. When it has nothing else to do, it moves replicas from pairs of nodes that
// share few ranges to pairs that share many, until no node has more peers than the policy's ScatterWidth. This
// terminates, because each move lowers the potential
//
//	sum over all pairs of nodes of sqrt(number of ranges that the pair shares)
//
// No move worsens constraints or diversity, or takes a node so far from its share that balancing would start. Repairs
// ignore the scatter width, so that it does not slow them.

const (
	// minScatterGain is the least decrease of the potential that is worth copying a replica.
	minScatterGain = 1e-3
	// scatterShare is the fraction of a node's tolerated deviation that these moves may use up. The rest leaves room
	// for ranges to grow and shrink.
	scatterShare = 0.8
)

// peerCounts computes and caches how many ranges a node shares with each of its peers.
type peerCounts struct {
	snap   *Snapshot
	byNode map[slot]map[slot]int
	visits int
}

func (c *peerCounts) peersOf(n slot) map[slot]int {
	if c.byNode[n] == nil {
		shared := make(map[slot]int)
		for _, at := range c.snap.nodes[n].held {
			e := &c.snap.entries[at]
			for _, r := range e.replicas[:e.numReplicas] {
				shared[r.node]++
			}
		}
		delete(shared, n)
		c.byNode[n] = shared
		c.visits += len(c.snap.nodes[n].held)
	}
	return c.byNode[n]
}

// gain returns by how much the potential falls if a replica moves. keep holds the nodes of the range's other replicas.
func (c *peerCounts) gain(keep set, from, to slot) (gain float64) {
	for _, n := range keep.slice() {
		a, b := float64(c.peersOf(n)[from]), float64(c.peersOf(n)[to])
		gain += math.Sqrt(a) - math.Sqrt(a-1) + math.Sqrt(b) - math.Sqrt(b+1)
	}
	return gain
}

// limitsScatter reports whether the cluster is so large that a node could have too many peers.
func (p *pass) limitsScatter() bool {
	return p.snap.policy.ScatterWidth > 0 && len(p.targetLoad.pool) > p.snap.policy.ScatterWidth+1
}

// deviation returns how far a node is from its share of replicas or bytes, as a multiple of the tolerance. The
// tolerance is Policy.Imbalance. On a node with few replicas it is raised, at most to twice that value, so that one
// more replica fits within it.
func (p *pass) deviation(n *node) float64 {
	imbalance, replicas := p.snap.policy.Imbalance, p.targetLoad.mean(n, dimReplicas)*n.Weight
	tolerated := min(max(imbalance, 1.1/scatterShare/replicas), 2*imbalance)
	return max(math.Abs(p.targetLoad.excess(n, dimReplicas)), math.Abs(p.targetLoad.excess(n, dimBytes))) / tolerated
}

// narrowScatter proposes at most one move for each node with too many peers.
func (p *pass) narrowScatter() {
	s, pool := p.snap, p.targetLoad.pool
	width := s.policy.ScatterWidth
	if !p.limitsScatter() || s.policy.NoBalance || p.guard.stop || len(p.decisions) > 0 ||
		s.moves > 0 || s.hasPendingRepairs() {
		return
	}
	counts := peerCounts{snap: s, byNode: make(map[slot]map[slot]int)}
	for i := range pool {
		if counts.visits >= balanceVisits || len(p.decisions) >= p.limit || p.movesLeft(slowPace) <= 0 {
			break
		}
		if at := pool[(uint64(i)+p.seed*sampleStride)%uint64(len(pool))]; len(counts.peersOf(at)) > width {
			p.narrowNode(&counts, at)
		}
	}
}

// narrowNode proposes the best move in a sample of the node's ranges. It moves no leader.
func (p *pass) narrowNode(counts *peerCounts, wideNode slot) {
	s, held := p.snap, p.snap.nodes[wideNode].held
	bestGain, bestRow, bestFrom, bestTo := minScatterGain, row(-1), none, none
	var v view
	for i := 0; i < len(held) && (i < 4*sampleRanges || bestTo == none && counts.visits < balanceVisits); i++ {
		at := held[(uint64(i)+p.seed*sampleStride)%uint64(len(held))]
		counts.visits++
		// The counts do not include the moves of this pass, so skip ranges whose nodes take part in a move.
		if !p.movable(at, &v) ||
			slices.ContainsFunc(v.voters.slice(), func(n slot) bool { return s.nodes[n].moves > 0 }) {
			continue
		}
		for _, from := range v.voters.slice() {
			if to, gain := p.bestScatterTarget(counts, &v, from); gain > bestGain {
				bestGain, bestRow, bestFrom, bestTo = gain, at, from, to
			}
		}
	}
	if bestTo == none {
		return
	}
	s.fillView(bestRow, &v)
	p.accept(&v, &proposal{
		goal:    GoalBalance,
		voters:  v.voters.moved(bestFrom, bestTo),
		adds:    set{}.with(bestTo),
		removes: set{}.with(bestFrom),
		leader:  none,
		reason: fmt.Sprintf("%s shares ranges with %d nodes, and scatter_width is %d",
			s.idOf(wideNode), len(counts.peersOf(wideNode)), s.policy.ScatterWidth),
	})
}

// bestScatterTarget returns the best new node for a replica, and by how much the move lowers the potential. It
// considers only the peers of the range's leader.
func (p *pass) bestScatterTarget(counts *peerCounts, v *view, from slot) (best slot, bestGain float64) {
	if v.entry.leader == none || from == v.entry.leader || !p.staysBalanced(from, -1, v.bytesOn(from)) {
		return none, 0
	}
	q := search{view: v, kind: v.voters.kindOf(from), keep: v.voters.without(from)}
	best = none
	for to := range counts.peersOf(v.entry.leader) {
		if p.nodeRejection(&q, to) != reasonNone || !p.staysBalanced(to, 1, v.bytesOn(from)) {
			continue
		}
		gain := counts.gain(q.keep, from, to)
		better := gain > bestGain || gain == bestGain && to < best
		if better && p.snap.costOf(v, q.result(to)).compare(p.snap.costOf(v, v.voters)) <= 0 {
			best, bestGain = to, gain
		}
	}
	return best, bestGain
}

// staysBalanced reports whether a node is free for a move, and stays close enough to its share if it gains (+1) or
// loses (-1) a replica of the given size.
func (p *pass) staysBalanced(at slot, sign, bytes int64) bool {
	n := p.snap.nodes[at]
	n.sum[dimReplicas] += sign
	n.sum[dimBytes] += sign * bytes
	return n.moves == 0 && n.Overloaded == "" && p.deviation(&n) <= scatterShare
}
