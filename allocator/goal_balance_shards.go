package allocator

import "fmt"

// Balancing counts a database's shards together with Cairn's own ranges. If there are few shards, as with PostgreSQL,
// Cairn's ranges dominate that count. Two rules correct this. A shard is copied or handed over only if that improves
// the balance of shards (worthCopying, worthHandOver). And unevenly spread shard leaders are evened out even if the
// combined count is balanced (balanceShardLeaders).

// fewShards is the number of shards per node up to which Cairn's own ranges can hide an imbalance.
const fewShards = 32

// isShardCopy reports whether a replica of this kind holds the data of a database.
func (e *entry) isShardCopy(k Kind) bool { return e.keyspace.Managed() && k != Witness }

// worthCopying reports whether moving a copy of a shard from a to b evens out either the number of such copies on the
// nodes, or their bytes. A node keeps its only copy.
func (p *pass) worthCopying(a, b *node, bytes int64) bool {
	evensCounts := float64(2*a.shardCopies-1)/a.Weight > float64(2*b.shardCopies+1)/b.Weight
	gain := -p.targetLoad.delta(b, dimBytes, float64(bytes)) - p.targetLoad.delta(a, dimBytes, -float64(bytes))
	return a.shardCopies > 1 && (evensCounts || gain > p.targetLoad.minGain(dimReplicas, 0 /* count */, float64(bytes)))
}

// worthHandOver reports whether moving the leader of a shard from a to b evens out either the number of shards that the
// nodes lead, or their load. The load must improve by twice as much as balanceShardLeaders may worsen it, and the two
// nodes must differ clearly. Without these margins, the two rules would pass a shard back and forth as the load
// fluctuates.
func (p *pass) worthHandOver(a, b *node, load int64) bool {
	if evensShardCounts(a, b) {
		return true
	}
	return a.shardsLed > 1 && p.loadGain(a, b, load) > 2*p.minLoadGain(load) && p.loadsDifferClearly(a, b, load)
}

// loadsDifferClearly reports whether a has far more load than b, even without the leader that would move.
func (p *pass) loadsDifferClearly(a, b *node, load int64) bool {
	moved := float64(load) / (p.targetLoad.mean(a, dimLoad) * a.weight(dimLoad))
	gap := p.targetLoad.relative(a, dimLoad) - moved - p.targetLoad.relative(b, dimLoad)
	return gap > loadMoveFactor*p.snap.policy.Imbalance
}

// evensShardCounts reports whether a hand-over from a to b evens out the numbers of shards that the two nodes lead. It
// does if it lowers the sum of shardsLed²/LeadWeight over both nodes.
func evensShardCounts(a, b *node) bool {
	return a.shardsLed > 1 && float64(2*a.shardsLed-1)/a.LeadWeight > float64(2*b.shardsLed+1)/b.LeadWeight
}

// loadGain returns by how much the imbalance of load falls if a leader moves from a to b.
func (p *pass) loadGain(a, b *node, load int64) float64 {
	return -p.targetLoad.delta(b, dimLoad, float64(load)) - p.targetLoad.delta(a, dimLoad, -float64(load))
}

// minLoadGain returns the least loadGain that justifies moving a leader with this load.
func (p *pass) minLoadGain(load int64) float64 {
	return p.targetLoad.minGain(dimLeaders, 0 /* count */, float64(load))
}

// balanceShardLeaders proposes one hand-over that evens out the numbers of shard leaders, and reports whether it found
// one. The hand-over must not unbalance the load, or the balancing of load would later reverse it.
func (p *pass) balanceShardLeaders() bool {
	s, least := p.snap, &p.snap.nodes[p.targetLoad.pool[0]]
	for _, at := range p.targetLoad.pool {
		if n := &s.nodes[at]; float64(n.shardsLed+1)/n.LeadWeight < float64(least.shardsLed+1)/least.LeadWeight {
			least = n
		}
	}
	visits := 0
	for _, from := range p.targetLoad.pool {
		a := &s.nodes[from]
		if a.shardsLed > fewShards || !evensShardCounts(a, least) {
			continue
		}
		for _, at := range a.held {
			visits++
			if visits > balanceVisits || len(p.decisions) >= p.limit {
				return false
			}
			var v view
			if e := &s.entries[at]; e.leader != from || !e.keyspace.Managed() || !p.movable(at, &v) {
				continue
			}
			for _, to := range v.voters.slice() {
				if b := &s.nodes[to]; p.mayTakeLeader(&v, from, to) && evensShardCounts(a, b) &&
					p.loadGain(a, b, v.entry.load) >= -p.minLoadGain(v.entry.load) {
					p.accept(&v, &proposal{
						goal:   GoalLeader,
						leader: to,
						reason: fmt.Sprintf("%s leads %d shards, and %s leads %d",
							a.ID, a.shardsLed, b.ID, b.shardsLed),
					})
					return true
				}
			}
		}
	}
	return false
}
