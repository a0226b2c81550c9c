package raftgroup

import (
	"maps"
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Quiescence
//
// The leader of an idle range quiesces: it stops ticking and sends no heartbeats. Fortified followers have no election
// timer, so an idle range costs no CPU and no messages on any node.
//
// Any local activity on the range wakes the leader. So does new support from a node with a replica, because that node
// may have restarted and know no leader. The loss of a follower does not wake it.

// quiesceAfterTicks is the number of ticks without activity after which a leader may quiesce. If its followers are up
// to date, only the last of these ticks sends heartbeats (canSkipHeartbeat).
const quiesceAfterTicks = 3

// quiescent reports whether the replica is a leader that is not ticked.
func (g *group) quiescent() bool { return g.leading && g.nextTick == base.Never }

// tick runs a few times a second on the leader of an active range. Raft's tick sends heartbeats, which only repair lost
// messages, so it is skipped if the followers are up to date. With 1,000 active ranges and a few writes per second on
// each, heartbeats were half of all messages.
func (l *Loop) tick(g *group) {
	if l.canSkipHeartbeat(g) { // implies a valid lease, fortified by all reachable followers
		g.log.recent.reset() // all entries are applied, and no reachable follower needs them
		g.nextTick = l.nextTickTime()
		return
	}
	if steppedDown := l.maybeStepDown(g); steppedDown {
		g.nextTick = base.Never
		return
	}
	l.fortifyFollowers(g)
	if l.canQuiesce(g) {
		g.log.recent.reset()
		g.nextTick = base.Never
		l.scheduleHibernation(g)
		return
	}
	l.tickRaft(g)
	g.nextTick, g.lastTick = l.nextTickTime(), l.now
	l.markReady(g)
}

// nextTickTime returns the time of a leader's next tick, rounded down to a multiple of a quarter of TickInterval. So
// the ticks of many leaders share a step, and their heartbeats share a frame.
func (l *Loop) nextTickTime() base.Instant {
	at := l.now.Add(l.cfg.TickInterval)
	return at - at%base.Instant(max(1, l.cfg.TickInterval/4))
}

// canQuiesce reports whether the range is idle, and every reachable follower answered a heartbeat since the last
// activity. The answer proves that the follower knows the commit index (see isActivity). The answers need not arrive
// within the same tick, because overloaded nodes answer in bursts.
func (l *Loop) canQuiesce(g *group) bool {
	idleAt := g.lastActivity.Add(quiesceAfterTicks * l.cfg.TickInterval)
	return l.now >= idleAt && g.lastTick > g.lastActivity && l.followersCaughtUp(g, min(g.lastTick, idleAt))
}

// isActivity reports whether a Raft message to the leader delays quiescence. A heartbeat response only does so if it
// shows that a reachable follower lacks the commit index. On a slow link, it may answer a heartbeat from before the
// commit.
func (l *Loop) isActivity(g *group, m *Message) bool {
	commit := m.Raft.GetCommit()
	return m.Raft.GetType() != raftpb.MsgHeartbeatResp ||
		commit != 0 && commit < g.log.hardState.GetCommit() && l.fortificationHolds(g, m.FromReplica)
}

// isLateAnswer reports whether a heartbeat response brings no news to a quiescent leader. If a round trip is longer
// than a tick, such responses are always in flight when the leader quiesces. If they woke it, the range would never
// rest, and the heartbeats of thousands of ranges would sustain the overload that delays them.
func (l *Loop) isLateAnswer(g *group, m *Message) bool {
	return g.quiescent() && m.Raft.GetTerm() == g.term && m.Raft.GetCommit() == g.log.hardState.GetCommit() &&
		l.fortificationHolds(g, m.FromReplica)
}

// canSkipHeartbeat reports whether a tick of an active range needs no heartbeat, because every reachable follower has
// the whole log. At worst a follower has missed the last commit index, which the next entry or heartbeat repeats.
//
// Reads through one follower can keep the range active indefinitely without any message to the other followers. So a
// heartbeat is also needed if a follower has not been heard from lately. Otherwise inTouch would report that follower
// as unreachable.
func (l *Loop) canSkipHeartbeat(g *group) bool {
	return l.now.Sub(g.lastActivity) < (quiesceAfterTicks-1)*l.cfg.TickInterval &&
		l.followersCaughtUp(g, l.now.Add(-l.cfg.electionTimeout()/2))
}

// followersCaughtUp reports whether no work is pending, and every reachable follower has the whole log, fortifies this
// leader, and was heard from at or after since.
func (l *Loop) followersCaughtUp(g *group, since base.Instant) bool {
	if l.cfg.Supports == nil || g.applied != g.log.last || g.lease.lapse.active ||
		len(g.reads.waiting)+len(g.reads.rounds)+len(g.proposals.appended)+len(g.snapshotTargets) > 0 ||
		!l.hasLease(g) || l.unsyncedBatch(g) != nil || g.barriers != nil {
		return false
	}
	caughtUp := true
	g.rawNode.WithProgress(func(rid uint64, _ raft.ProgressType, p tracker.Progress) {
		id := base.ReplicaID(rid)
		if _, up := l.supportFrom(g.nodeOf(id)); id == g.replica || !up {
			return
		}
		caughtUp = caughtUp && p.Match == g.log.last && p.State == tracker.StateReplicate &&
			g.lastContact[id] >= since && l.fortificationHolds(g, id)
	})
	return caughtUp
}

// fortificationHolds reports whether a follower currently fortifies this leader.
func (l *Loop) fortificationHolds(g *group, id base.ReplicaID) bool {
	f, ok := g.lease.fortifications[id]
	if !ok {
		return false
	}
	token, up := l.supportFrom(f.Node)
	return up && token == f.Token
}

// onSupportGained makes the leaders that have a follower on one of nodes request fortification again, because the node
// may have restarted.
func (l *Loop) onSupportGained(nodes []base.NodeID) {
	for _, id := range slices.Sorted(maps.Keys(l.hibernated)) {
		if r := l.hibernated[id]; r.leading && r.hasReplicaOn(nodes) {
			l.leaseRechecks = append(l.leaseRechecks, id)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(l.groups)) {
		if g := l.groups[id]; g.leading && g.hasReplicaOn(nodes) {
			l.recheckLease(g)
		}
	}
}

// onSupportLost handles the end of support from nodes. Leaders that are left without a lease wait or step down
// (maybeStepDown). The other leaders stay quiescent.
func (l *Loop) onSupportLost(nodes []base.NodeID) {
	for _, id := range slices.Sorted(maps.Keys(l.hibernated)) {
		r := l.hibernated[id]
		if r.leading && r.hasReplicaOn(nodes) && (!l.hasQuorumSupport(r) || l.lacksSupportWithoutLoan(id)) {
			l.leaseRechecks = append(l.leaseRechecks, id)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(l.groups)) {
		if g := l.groups[id]; g.leading && g.hasReplicaOn(nodes) && l.leaseUntil(g) <= l.now {
			l.recheckLease(g)
		}
	}
}

func (g *group) hasReplicaOn(nodes []base.NodeID) bool {
	return slices.ContainsFunc(g.log.desc.GetReplicas(), func(r *metapb.Replica) bool {
		return slices.Contains(nodes, base.NodeID(r.NodeId))
	})
}

// recheckLease makes the leader step down if it has been without a lease for too long. Otherwise the leader requests
// fortification from its followers again.
func (l *Loop) recheckLease(g *group) {
	if steppedDown := l.maybeStepDown(g); steppedDown {
		return
	}
	l.markReady(g)
	g.lease.needFortify = true
	g.nextTick = l.now // send heartbeats at once, because a restarted follower knows no leader
	l.updateDeadline(g)
}

// releaseRemoved releases removed replicas from their promise not to vote for others. No leader will contact them
// again, so nothing else would end that promise. d is the new descriptor.
func (l *Loop) releaseRemoved(g *group, d *metapb.RangeDescriptor) {
	for _, id := range slices.Sorted(maps.Keys(g.lease.asked)) {
		if wasRemoved(d, id) {
			f := l.possibleFortification(g, id)
			l.enqueueRelease(g.id, g.replica, id, f, g.term, g.noticeFor(d, f.Node))
			delete(g.lease.fortifications, id)
			delete(g.lease.asked, id)
		}
	}
}

// campaignIfLogNewer makes this replica campaign soon if it rejected a candidate whose log is behind its own.
func (l *Loop) campaignIfLogNewer(g *group, m *raftpb.Message) {
	if l.cfg.Supports == nil || g.lead != 0 || g.fortification.live ||
		g.role != raft.StateFollower || !g.isVoter() || !g.hasNewerLogThan(m) {
		return
	}
	g.electionAt = min(g.electionAt, l.now.Add(l.cfg.SupportDuration/16))
	l.updateDeadline(g)
}
