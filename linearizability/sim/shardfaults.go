package sim

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Faults of the database, in runs with shards. The other faults hit only the node's process, except that a power
// failure also ends the agent.

const shardClass = "F17"

var shardKinds = []kind{
	{"agent-kill", shardClass, "kill a storage agent while its node runs", drawOutage, agentFault(func(n *node) func() {
		n.killDatabase()
		return n.startDatabase
	})},
	{"agent-pause", shardClass, "pause a storage agent", drawOutage, agentFault(pauseAgent)},
	{"agent-alone", shardClass, "kill a node while its storage agent runs",
		drawOutage, agentFault(func(n *node) func() {
			n.crash(0)
			return func() { restart(n) }
		})},
	{"agent-old-state", shardClass, "restart a database with older data, which the other copies have",
		drawOutage, damageCopies(rollBack)},
	{"disk-replaced", shardClass, "restart a database without its data", drawOutage,
		damageCopies(func(*injector, *shardInfo, *node) (shardDisk, bool) {
			return shardDisk{}, true
		})},
	{"copy-fails", shardClass, "move a shard, and let new copies fail halfway",
		drawOutage, func(in *injector, f *Fault) (func(), bool) {
			in.scatter(in.shardRange(f))
			in.w.copyFailures++
			return func() { in.w.copyFailures-- }, true
		}},
	{"replication-cut", shardClass, "cut the replication of a database, but not its node",
		drawOutage, nodeFault(func(_ *injector, n *node, _ *Fault) func() {
			n.cuts++
			return func() { n.cuts-- }
		})},
	{"hand-over", shardClass, "hand a shard over to any replica", drawOutage,
		func(in *injector, f *Fault) (func(), bool) {
			r := in.shardRange(f)
			l, replicas := in.w.leader(r), r.shard.descriptor().Replicas
			to := replicas[in.rand.Int63n(int64(len(replicas)))]
			if l == nil || base.NodeID(to.NodeId) == l.id {
				return nil, false
			}
			l.process.do(func() { l.process.shardOf(r.id).handOver(base.ReplicaID(to.ReplicaId)) })
			return nil, true
		}},
}

// drawShards adds shards to a third of the plans, and aims half of the other faults at them. The number of operations
// stays the same.
func drawShards(r *base.Rand, p *Plan, only Only) {
	if mix(p.Seed^firstShardRange)%3 != 0 && !only.Shards {
		return
	}
	for range 1 + r.Int63n(3) {
		p.Shards = append(p.Shards, []string{"register", "append", "bank"}[r.Int63n(3)])
	}
	p.Agents = r.Int63n(3) > 0
	p.Think = p.Think * time.Duration(p.Ranges+len(p.Shards)) / time.Duration(p.Ranges)
	for i := range p.Faults {
		if f := &p.Faults[i]; r.Int63n(2) == 0 {
			f.Range = p.Ranges + int(r.Int63n(int64(len(p.Shards))))
		} else if f.Range == p.Ranges {
			f.Range += len(p.Shards) // the index
		}
	}
	if !only.allows(shardClass) || len(p.Faults)+len(only.Classes) == 0 { // keep plans without faults
		return
	}
	var at time.Duration
	for i := range r.Int63n(20) {
		// half of them hit the recovery from the previous one
		if at += exponential(r, 300*time.Millisecond); i == 0 || r.Int63n(2) == 0 {
			at = between(r, 0, p.Length)
		}
		k := &shardKinds[r.Int63n(int64(len(shardKinds)))]
		f := Fault{Kind: k.Kind, At: at}
		k.draw(r, p, &f)
		p.Faults = append(p.Faults, f)
	}
}

// drawOutage draws a fault that is often shorter than a lease.
func drawOutage(r *base.Rand, p *Plan, f *Fault) {
	someNode(r, p, f)
	f.Range = p.Ranges + int(r.Int63n(int64(len(p.Shards))))
	f.For = between(r, time.Millisecond,
		[]time.Duration{100 * time.Millisecond, time.Second, 5 * time.Second}[r.Int63n(3)])
}

func (in *injector) shardRange(f *Fault) *rangeInfo {
	return in.w.byID[in.w.shards[f.Range%len(in.w.shards)].id]
}

// agentFault hits a machine on which both the node and its agent run.
func agentFault(begin func(*node) func()) func(*injector, *Fault) (func(), bool) {
	return func(in *injector, f *Fault) (func(), bool) {
		n := in.node(f)
		if !in.w.plan.Agents || n == nil || n.db == nil || n.process == nil {
			return nil, false
		}
		return begin(n), true
	}
}

func pauseAgent(n *node) (resume func()) {
	db := n.db
	db.pauses++
	return func() {
		db.pauses--
		frozen := db.frozen
		db.frozen = nil
		for _, f := range frozen {
			db.do(f)
		}
	}
}

// damageCopies stops a database, and changes the copies of those shards that must survive it.
func damageCopies(damage func(*injector, *shardInfo, *node) (shardDisk, bool)) func(*injector, *Fault) (func(), bool) {
	return func(in *injector, f *Fault) (end func(), fired bool) {
		n := in.node(f)
		for _, s := range in.w.shards {
			if n == nil || !n.disks[s.number].exists ||
				!s.otherVoters(n, func(d *shardDisk) bool { return d.exists && !d.partial }) {
				continue
			}
			d, ok := damage(in, s, n)
			if !ok {
				continue
			}
			if end = n.startDatabase; !in.w.plan.Agents {
				n.crash(0)
				end = func() { restart(n) }
			}
			n.killDatabase()
			in.w.tracef("%s %s shard: the copy falls back to %v", n.id, s.id, d.log.position())
			n.disks[s.number], s.accepted[n] = d, d.epoch
		}
		return end, end != nil
	}
}

// rollBack returns an earlier state of a copy. Cairn cannot detect that, so its guarantees hold only if the other
// voters have what the copy forgets.
func rollBack(in *injector, s *shardInfo, n *node) (shardDisk, bool) {
	own := &n.disks[s.number]
	if own.synced == 0 {
		return shardDisk{}, false
	}
	log := slices.Clip(own.log[:in.rand.Int63n(int64(own.synced))])
	return shardDisk{exists: true, epoch: log.position().Epoch, log: log, synced: len(log)},
		s.otherVoters(n, func(d *shardDisk) bool { return d.epoch >= own.epoch && d.log[:d.synced].hasPrefix(own.log) })
}

// otherVoters reports whether the voters on other nodes are a quorum, and all of their copies meet a condition.
func (s *shardInfo) otherVoters(n *node, ok func(*shardDisk) bool) bool {
	var current, former int
	for _, r := range s.descriptor().Replicas {
		inNew, inOld := desc.Votes(r.Role)
		other := s.w.node(base.NodeID(r.NodeId))
		if other == n {
			continue
		}
		if (inNew || inOld) && !ok(&other.disks[s.number]) {
			return false
		}
		if inNew {
			current++
		}
		if inOld {
			former++
		}
	}
	return min(current, former) >= 2
}
