package sim

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Faults of the database, in runs with shards. The other faults hit only the node's process, except that a power
// failure also ends the agent.

var shardKinds = []kind{
	{"agent-kill", shardClass, "kill a storage agent while its node runs", drawOutage, agentFault(func(n *node) func() {
		n.killDatabase()
		return n.startDatabase
	})},
	{"agent-pause", shardClass, "pause a storage agent", drawOutage, agentFault(pauseAgent)},
	{"agent-alone", shardClass, "kill a node while its storage agent runs",
		drawOutage, agentFault(func(n *node) func() {
			n.kill()
			return func() { restart(n) }
		})},
	{"agent-old-state", shardClass, "restart a database from a backup, while the other copies have the newer data",
		drawOutage, damageCopies(rollBack)},
	{"disk-replaced", shardClass, "restart a database without its data", drawOutage,
		damageCopies(func(*injector, *shardInfo, *node) (shardDisk, bool) {
			return shardDisk{}, true
		})},
	{"copy-fails", shardClass, "move a shard, and let new copies fail halfway",
		drawOutage, func(in *injector, f *Fault) (func(), bool) {
			in.moveToRandomNodes(in.shardRange(f))
			in.world.copyFailures++
			return func() { in.world.copyFailures-- }, true
		}},
	{"replication-cut", shardClass, "cut the replication of a database, but not its node",
		drawOutage, nodeFault(func(_ *injector, n *node, _ *Fault) func() {
			n.replicationCuts++
			return func() { n.replicationCuts-- }
		})},
	{"hand-over", shardClass, "hand a shard over to any replica", drawOutage,
		func(in *injector, f *Fault) (func(), bool) {
			r := in.shardRange(f)
			l, replicas := in.world.leader(r), r.shard.descriptor().Replicas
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
func drawShards(r *base.Rand, p *Plan, only Filter) {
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
			f.Range += len(p.Shards) // keep targeting the index range, which now follows the shards
		}
	}
	if !only.allows(shardClass) || len(p.Faults)+len(only.Classes) == 0 { // a fault-free plan stays fault-free
		return
	}
	var at time.Duration
	for i := range r.Int63n(20) {
		// Half of the faults closely follow the previous fault, so that they interrupt the recovery from it.
		at += exponential(r, 300*time.Millisecond)
		if i == 0 || r.Int63n(2) == 0 {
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
	drawTarget(r, p, f)
	f.Range = p.Ranges + int(r.Int63n(int64(len(p.Shards))))
	f.For = between(r, time.Millisecond,
		[]time.Duration{100 * time.Millisecond, time.Second, 5 * time.Second}[r.Int63n(3)])
}

func (in *injector) shardRange(f *Fault) *rangeInfo {
	return in.world.byID[in.world.shards[f.Range%len(in.world.shards)].id]
}

// agentFault hits a machine on which both the node and its agent run.
func agentFault(begin func(*node) func()) func(*injector, *Fault) (func(), bool) {
	return func(in *injector, f *Fault) (func(), bool) {
		n := in.node(f)
		if !in.world.plan.Agents || n == nil || n.database == nil || n.process == nil {
			return nil, false
		}
		return begin(n), true
	}
}

func pauseAgent(n *node) (resume func()) {
	db := n.database
	db.pauses++
	return func() {
		db.pauses--
		deferred := db.deferredEvents
		db.deferredEvents = nil
		for _, f := range deferred {
			db.do(f)
		}
	}
}

// damageCopies returns a fault that stops a database, and replaces its copies by the results of damage. It damages a
// copy only if the other voters are intact and form a quorum, so that the shard is required to survive.
func damageCopies(damage func(*injector, *shardInfo, *node) (shardDisk, bool)) func(*injector, *Fault) (func(), bool) {
	return func(in *injector, f *Fault) (end func(), fired bool) {
		n := in.node(f)
		for _, s := range in.world.shards {
			if n == nil || !n.disks[s.number].exists ||
				!s.otherVotersSatisfy(n, func(d *shardDisk) bool { return d.exists && !d.partial }) {
				continue
			}
			d, ok := damage(in, s, n)
			if !ok {
				continue
			}
			end = n.startDatabase
			if !in.world.plan.Agents {
				n.kill()
				end = func() { restart(n) }
			}
			n.killDatabase()
			in.world.tracef("%s %s shard: the copy falls back to %v", n.id, s.id, d.log.position())
			n.disks[s.number], s.accepted[n] = d, d.epoch
			if r := desc.ReplicaOn(s.descriptor(), n.id); r != nil {
				s.damaged = append(s.damaged, r.ReplicaId)
			}
		}
		return end, end != nil
	}
}

// rollBack returns an earlier state of a copy, as if it were restored from a backup. Cairn cannot detect a rollback, so
// its guarantees hold only if the other voters have everything that the copy forgets. The second result reports whether
// they do.
func rollBack(in *injector, s *shardInfo, n *node) (shardDisk, bool) {
	own := &n.disks[s.number]
	if own.synced == 0 {
		return shardDisk{}, false
	}
	log := slices.Clip(own.log[:in.rand.Int63n(int64(own.synced))])
	return shardDisk{exists: true, epoch: log.position().Epoch, log: log, synced: len(log)},
		s.otherVotersSatisfy(n, func(d *shardDisk) bool {
			return d.epoch >= own.epoch && d.log[:d.synced].hasPrefix(own.log)
		})
}

// otherVotersSatisfy reports whether the voters on other nodes are a quorum, and all of their copies meet a condition.
// A learner that was damaged must meet it too, because its promotion may have been proposed before the damage.
func (s *shardInfo) otherVotersSatisfy(n *node, ok func(*shardDisk) bool) bool {
	var current, former int
	for _, r := range s.descriptor().Replicas {
		inNew, inOld := desc.Votes(r.Role)
		other := s.world.node(base.NodeID(r.NodeId))
		if other == n {
			continue
		}
		if (inNew || inOld || slices.Contains(s.damaged, r.ReplicaId)) && !ok(&other.disks[s.number]) {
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
