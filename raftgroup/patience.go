package raftgroup

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup/support"
)

// Waiting for a silent leader
//
// A lease ends a fraction of a second after its node falls silent, but the leadership need not end with it. For the
// duration Supports.FailoverAfter, the followers keep withholding their votes, and the leader keeps its term without
// serving requests. If the support returns in time, the followers fortify the leader under the new tokens, and it has a
// lease again. Followers do not wait if there is evidence that the leader is gone: a FortifyRelease, or a support.Cause
// other than silence.
//
// Safety does not depend on any of this. A follower that waits only withholds its vote for longer than it has promised,
// and a lease never counts a fortification under an old token. So the nodes may disagree about the setting
// failover_after. See docs/design/placement.md.

// Failover is the reason why a replica has given up on its leader.
type Failover struct {
	Node  base.NodeID // the former leader's node; 0 if there was no failover
	Cause support.Cause
	// Silence is how long the node had been silent, including recent silences that still count (see lapse). Limit is
	// the setting failover_after.
	Silence, Limit time.Duration
}

// lapse measures how long the support behind a lease has been missing. It works like a leaky bucket: the total grows
// while support is missing, and each second with support takes off ("forgives") one second. So a leader that is absent
// for more than half of the time eventually exceeds any limit, however short each absence is.
type lapse struct {
	active     bool
	since      base.Instant // if active: the start, moved back by the time that was not forgiven yet
	forgivenAt base.Instant // otherwise: when all earlier lapses are forgiven
}

func (a *lapse) begin(at base.Instant) {
	if !a.active {
		*a = lapse{active: true, since: at.Add(-max(0, a.forgivenAt.Sub(max(at, 0))))}
	}
}

func (a *lapse) end(now base.Instant) {
	if a.active {
		*a = lapse{forgivenAt: now.Add(now.Sub(a.since))}
	}
}

func (l *Loop) failoverAfter(g *group) time.Duration {
	if l.cfg.Supports == nil {
		return 0
	}
	return l.cfg.Supports.FailoverAfter(g.keyspace())
}

func (g *group) keyspace() base.KeyspaceID { return base.KeyspaceID(g.log.desc.GetKeyspaceId()) }

// onPromised handles a change of this node's support for another node. When the support ends, the replicas that follow
// a leader on that node start to wait for its return.
func (l *Loop) onPromised(p *PromiseChange) {
	if known, ok := l.promises[p.Node]; !p.Live && (!ok || known.Token != p.Token) {
		return
	}
	l.promises[p.Node] = *p
	if p.Live {
		return
	}
	for _, r := range l.hibernated {
		if f := &r.fortification; f.live && f.node == p.Node {
			f.lapse.begin(p.SilentSince)
		}
	}
	for _, g := range l.groups {
		f := &g.fortification
		if !g.leading && !f.live && g.lead != 0 && g.nodeOf(g.lead) == p.Node { // a new leader, not fortified yet
			l.recordPromise(g, p.Node, g.lead)
		}
		if f.live && f.node == p.Node {
			f.lapse.begin(p.SilentSince)
		}
	}
	l.replaceLostLeaders()
}

// replaceLostLeaders starts an election in each range whose leader is not worth waiting for any longer. If there are
// many, their elections are staggered by range ID, so system ranges come first.
func (l *Loop) replaceLostLeaders() {
	l.nextLapseCheck = base.Never
	lost := make(map[base.RangeID]Failover)
	for id, r := range l.hibernated {
		if why, ok := l.reviewLapse(&r.fortification, r.keyspace); ok {
			lost[id] = why
		}
	}
	for id, g := range l.groups {
		if why, ok := l.reviewLapse(&g.fortification, g.keyspace()); ok {
			lost[id] = why
		}
	}
	// The second replica in the takeover order waits until the first has had time to campaign in all of these ranges.
	backlog := 2 * min(time.Duration(len(lost))*takeoverSpacing, takeoverWindow)
	wait := time.Duration(0)
	for _, id := range slices.Sorted(maps.Keys(lost)) {
		if g := l.groups[id]; g != nil {
			l.replaceLeader(g, lost[id], wait, backlog)
			wait = min(wait+takeoverSpacing, takeoverWindow)
			continue
		}
		r := l.hibernated[id]
		r.fortification.live = false
		l.leaderless = append(l.leaderless, leaderlessReplica{id, r.term, lost[id], backlog})
	}
}

// reviewLapse reports whether a follower stops waiting for its leader now. If it still waits, reviewLapse
// schedules the next check, which is soon enough to notice a change of failover_after.
func (l *Loop) reviewLapse(f *fortification, ks base.KeyspaceID) (Failover, bool) {
	if !f.live || !f.lapse.active {
		return Failover{}, false
	}
	p, limit := l.promises[f.node], l.cfg.Supports.FailoverAfter(ks)
	deadline := f.lapse.since.Add(limit)
	if p.Live { // the node has returned, and may have thousands of followers to fortify again
		deadline = deadline.Add(l.cfg.electionTimeout())
	}
	if p.Cause == support.Silent && l.now < deadline {
		l.nextLapseCheck = min(l.nextLapseCheck, deadline, l.now.Add(l.cfg.electionTimeout()))
		return Failover{}, false
	}
	return Failover{Node: f.node, Cause: p.Cause, Silence: l.now.Sub(f.lapse.since), Limit: limit}, true
}

// supportWithdrawn reports whether this node has given up on the leader's node. The leader then counts as lost, even if
// its messages still arrive.
func (l *Loop) supportWithdrawn(g *group) bool {
	p, ok := l.promises[g.nodeOf(g.lead)]
	return ok && !p.Live && (p.Cause != support.Silent || l.now.Sub(p.SilentSince) >= l.failoverAfter(g))
}

// awaitsSupport reports whether a leader that has lost its lease keeps its term. Once the followers are back, it needs
// one round trip for their support, and one for their fortification.
func (l *Loop) awaitsSupport(g *group) bool {
	g.lease.lapse.begin(l.now)
	limit := l.failoverAfter(g)
	return limit > 0 && l.now.Sub(g.lease.lapse.since) < limit+2*l.roundTrip(g)
}

// tickRaft sends heartbeats. Raft makes a leader step down after ElectionTicks without a response from a quorum, which
// may be sooner than failover_after. So while no quorum responds, tickRaft stops Raft's clock for up to failover_after.
func (l *Loop) tickRaft(g *group) {
	switch {
	case g.heardQuorumSince(g.lease.lastRaftTick):
		g.lease.hiddenTickTime = 0
	case g.lease.hiddenTickTime < l.failoverAfter(g) && !g.lease.relinquished:
		g.lease.hiddenTickTime += l.cfg.TickInterval
		sendHeartbeats(g.rawNode)
		return
	}
	g.lease.lastRaftTick = l.now
	g.rawNode.Tick()
}

// heardQuorumSince reports whether a leader has heard from a majority of the voters. It does not distinguish the halves
// of a joint configuration, so it must only be used for timing.
func (g *group) heardQuorumSince(t base.Instant) bool {
	voters, heard := 0, 0
	for _, r := range g.log.desc.GetReplicas() {
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			continue
		}
		voters++
		if id := base.ReplicaID(r.ReplicaId); id == g.replica || g.lastContact[id] >= t {
			heard++
		}
	}
	return 2*heard > voters
}

// roundTrip returns the longest recent round trip to the other nodes of a range, at most an election timeout. A round
// trip includes the time in the queues of overloaded nodes, so elections slow down under load instead of repeating.
// Nodes that do not support this node take no part in an election. They are ignored, unless no node supports it.
func (l *Loop) roundTrip(g *group) time.Duration {
	if l.cfg.Supports == nil {
		return 0
	}
	var ofSupporters, ofAll time.Duration
	for _, r := range g.log.desc.GetReplicas() {
		if r.Kind == metapb.ReplicaKind_REPLICA_KIND_OBSERVER { // it has no vote, and is often far away
			continue
		}
		trip := l.cfg.Supports.RoundTrip(base.NodeID(r.NodeId))
		if _, up := l.supportFrom(base.NodeID(r.NodeId)); up {
			ofSupporters = max(ofSupporters, trip)
		}
		ofAll = max(ofAll, trip)
	}
	return min(cmp.Or(ofSupporters, ofAll), l.cfg.electionTimeout())
}
