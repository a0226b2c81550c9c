package allocator

import "fmt"

// The leaders of a database's shards are balanced together with those of Cairn's own ranges. With few shards, such as
// PostgreSQL's primaries, the latter would dominate. So a shard is handed over only to balance shards, and also if the
// sum of both kinds is even.

// fewShards is the number of shards per node up to which Cairn's own ranges can hide an imbalance.
const fewShards = 32

// worthHandOver reports whether moving the leader of a shard from a to b balances shards, by number or by load.
func (p *pass) worthHandOver(a, b *node, load int64) bool {
	return evensShards(a, b) || a.shardsLed > 1 && p.loadGain(a, b, load) > p.minLoadGain(load)
}

func evensShards(a, b *node) bool {
	return a.shardsLed > 1 && float64(2*a.shardsLed-1)/a.LeadWeight > float64(2*b.shardsLed+1)/b.LeadWeight
}

// loadGain returns by how much the imbalance of load falls if a leader moves from a to b.
func (p *pass) loadGain(a, b *node, load int64) float64 {
	return -p.targetLoad.delta(b, dimLoad, float64(load)) - p.targetLoad.delta(a, dimLoad, -float64(load))
}

func (p *pass) minLoadGain(load int64) float64 {
	return p.targetLoad.minGain(dimLeaders, 0, float64(load))
}

// balanceShardLeaders proposes one hand-over that evens the number of shards, and reports whether it did. The hand-over
// must not unbalance the load, or worthHandOver would take it back.
func (p *pass) balanceShardLeaders() bool {
	s, least := p.s, &p.s.nodes[p.targetLoad.pool[0]]
	for _, at := range p.targetLoad.pool {
		if n := &s.nodes[at]; float64(n.shardsLed+1)/n.LeadWeight < float64(least.shardsLed+1)/least.LeadWeight {
			least = n
		}
	}
	visits := 0
	for _, from := range p.targetLoad.pool {
		a := &s.nodes[from]
		if a.shardsLed > fewShards || !evensShards(a, least) {
			continue
		}
		for _, at := range a.held {
			if visits++; visits > balanceVisits || len(p.out) >= p.limit {
				return false
			}
			var v view
			if e := &s.entries[at]; e.leader != from || !e.keyspace.Managed() || !p.movable(at, &v) {
				continue
			}
			for _, to := range v.voters.slice() {
				if b := &s.nodes[to]; p.mayTakeLeader(&v, from, to) && evensShards(a, b) &&
					p.loadGain(a, b, v.e.load) >= -p.minLoadGain(v.e.load) {
					p.accept(&v, &proposal{
						goal:   GoalLeader,
						leader: to,
						reason: fmt.Sprintf("shards: %s leads %d, %s %d", a.ID, a.shardsLed, b.ID, b.shardsLed),
					})
					return true
				}
			}
		}
	}
	return false
}
