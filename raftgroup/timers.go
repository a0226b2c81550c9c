package raftgroup

import (
	"container/heap"
	"maps"
	"slices"
	"time"

	"go.etcd.io/raft/v3"

	"github.com/cairndb/cairn/internal/base"
)

// timers is a heap of groups, ordered by deadline and then by range, for determinism. It excludes groups without a
// deadline.
type timers struct{ groups []*group }

// Len implements heap.Interface.
func (t *timers) Len() int { return len(t.groups) }

// Less implements heap.Interface.
func (t *timers) Less(i, j int) bool {
	a, b := t.groups[i], t.groups[j]
	if a.deadline != b.deadline {
		return a.deadline < b.deadline
	}
	return a.id < b.id
}

// Swap implements heap.Interface.
func (t *timers) Swap(i, j int) {
	t.groups[i], t.groups[j] = t.groups[j], t.groups[i]
	t.groups[i].heapIndex, t.groups[j].heapIndex = i, j
}

// Push implements heap.Interface.
func (t *timers) Push(x any) {
	g := x.(*group)
	g.heapIndex = len(t.groups)
	t.groups = append(t.groups, g)
}

// Pop implements heap.Interface.
func (t *timers) Pop() any {
	n := len(t.groups) - 1
	g := t.groups[n]
	t.groups[n] = nil
	t.groups = t.groups[:n]
	g.heapIndex = -1
	return g
}

func (t *timers) next() base.Instant {
	if len(t.groups) == 0 {
		return base.Never
	}
	return t.groups[0].deadline
}

// set changes the deadline of a group.
func (t *timers) set(g *group, at base.Instant) {
	switch {
	case at == base.Never:
		if g.heapIndex >= 0 {
			heap.Remove(t, g.heapIndex)
		}
		g.deadline = at
	case g.heapIndex < 0:
		g.deadline = at
		heap.Push(t, g)
	case g.deadline != at:
		g.deadline = at
		heap.Fix(t, g.heapIndex)
	}
}

// updateDeadline recomputes the deadline of a group from its timers.
func (l *Loop) updateDeadline(g *group) {
	if !g.destroyed {
		l.timers.set(g, min(g.nextTick, g.electionAt, g.readsExpireAt, g.hibernateAt, g.barrierExpiresAt))
	}
	l.updateCounts(g, !g.destroyed)
}

// updateCounts updates the numbers of leaders and of awake leaders.
func (l *Loop) updateCounts(g *group, inMemory bool) {
	if leader := inMemory && g.leading; leader != g.countedLeader {
		g.countedLeader = leader
		if leader {
			l.leaders++
		} else {
			l.leaders--
		}
	}
	if awake := inMemory && g.leading && g.nextTick != base.Never; awake != g.countedAwake {
		g.countedAwake = awake
		if awake {
			l.awake++
		} else {
			l.awake--
		}
	}
}

// resetElectionTimer sets a random election timeout. On a learner, or a replica that waits for its first snapshot, the
// timer triggers probeMembership.
func (l *Loop) resetElectionTimer(g *group) {
	g.electionAt = base.Never
	switch t := l.cfg.electionTimeout(); {
	case g.isVoter():
		g.electionAt = l.now.Add(t + time.Duration(l.rand.Int63n(int64(t))))
	default:
		g.electionAt = l.now.Add(2 * t)
	}
	l.updateDeadline(g)
}

// fireTimers handles all timers that are due.
func (l *Loop) fireTimers() {
	if l.nextLapseCheck <= l.now {
		l.replaceLostLeaders()
	}
	for l.timers.next() <= l.now {
		g := l.timers.groups[0]
		if g.nextTick <= l.now {
			l.tick(g)
		}
		if g.electionAt <= l.now {
			l.onElectionTimeout(g)
		}
		if g.readsExpireAt <= l.now {
			l.expireReads(g)
		}
		if g.barrierExpiresAt <= l.now {
			l.expireBarriers(g)
		}
		if g.hibernateAt <= l.now {
			l.hibernateIfIdle(g)
		}
		if l.groups[g.id] == g {
			l.updateDeadline(g)
		}
	}
}

// onElectionTimeout campaigns, unless the replica heard from a leader or granted a vote since the timer was set. In
// that case it restarts the timer, counting from that message or vote.
func (l *Loop) onElectionTimeout(g *group) {
	if l.endCandidacy(g) && l.now < g.campaignRetryAt {
		g.electionAt = g.campaignRetryAt
		return
	}
	t := l.cfg.electionTimeout()
	since := g.lastVote
	switch {
	case g.lead != 0 && !l.supportWithdrawn(g):
		since = max(since, g.lastHeard)
	case l.cfg.Supports != nil:
		t = l.campaignBackoff(g, 1 /* failures */) // enough time for the candidate that got the vote
	}
	if l.now.Sub(since) < t {
		g.electionAt = since.Add(t + time.Duration(l.rand.Int63n(int64(t))))
		return
	}
	if l.mayHavePriorPromise(g) {
		g.electionAt = l.silentUntil.Add(1 + time.Duration(l.rand.Int63n(int64(t))))
		return
	}
	if !g.isVoter() {
		l.probeMembership(g)
		l.resetElectionTimer(g)
		return
	}
	if !l.deferCampaign(g) {
		l.campaignOrQueue(g)
	}
}

// probeMembership finds out whether this replica was removed but missed the notification. Such a replica receives no
// messages, and if it is a learner, it sends no vote requests either. So it sends a harmless message to all replicas
// that it knows, and those that have applied the removal answer with StaleReplica. Before its first snapshot, a replica
// only knows the replicas that have contacted it.
func (l *Loop) probeMembership(g *group) {
	_ = g.rawNode.ForgetLeader()
	others := slices.Sorted(maps.Keys(g.nodes))
	for _, r := range g.log.desc.GetReplicas() {
		if id := base.ReplicaID(r.ReplicaId); id != g.replica && !slices.Contains(others, id) {
			others = append(others, id)
		}
	}
	for _, id := range others {
		l.emitMessage(g, membershipProbe(g.replica, id, g.term))
	}
	l.markReady(g)
}

// campaign starts an election, and reports whether it did. Only voters of the applied configuration campaign. A node
// with a stalled disk does not campaign either: the other replicas could elect it and commit its entries, but it would
// apply nothing and have no support. The replica first forgets its leader, so that it can grant and receive votes.
func (l *Loop) campaign(g *group) (started bool) {
	if g.role == raft.StateLeader || !g.isVoter() || g.fortification.live ||
		l.mayHavePriorPromise(g) || !l.requestsSupport(g) || l.leaseIsLent(g.id) {
		return false
	}
	g.adoptPeerCommit()
	_ = g.rawNode.ForgetLeader() // no-op without a leader
	_ = g.rawNode.Campaign()     // fails while conf changes are unapplied; the timer retries
	l.markReady(g)
	return true
}
