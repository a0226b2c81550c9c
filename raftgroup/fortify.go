package raftgroup

import (
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup/support"
)

// This file is the follower's side of a lease: the promise to its leader, the votes that it withholds, and the order in
// which followers campaign when the promise ends.

// PromiseChange reports that this node's support for another node began under a new token, or ended.
type PromiseChange struct {
	Node        base.NodeID
	Incarnation base.Incarnation // of the supported node
	Token       support.Token    // of this node's support
	Live        bool             // false if the support was withdrawn, or ended because the supported node restarted

	// Cause and SilentSince are only set if Live is false. They are explained at support.Ended.
	Cause       support.Cause
	SilentSince base.Instant
}

// fortification is a follower's promise to its leader. The follower neither votes for another replica nor campaigns
// while its node supports the leader's node, nor while it waits for that node to return (patience.go).
type fortification struct {
	live    bool
	term    uint64
	node    base.NodeID
	replica base.ReplicaID
	lapse   lapse // how long the leader's node has been without this node's support
}

// deferredVoteTTL is how long a withheld vote request is kept. A candidate waits at least that long.
const deferredVoteTTL = time.Second

// leaderlessReplica is a hibernated follower that must wake because its leader is lost.
type leaderlessReplica struct {
	id       base.RangeID
	term     uint64
	failover Failover
	backlog  time.Duration // see replaceLeader
}

// wakesPerStep limits how many replicas wake in one step. This many keep the step below about ten milliseconds.
const wakesPerStep = 200

// wakeHibernated wakes some of the replicas that need it. Leaderless followers come before leaders that only recheck
// their lease, because a returning node triggers a recheck on every leader, which must not delay elections.
func (l *Loop) wakeHibernated() {
	n := min(len(l.leaderless), wakesPerStep)
	for _, w := range l.leaderless[:n] {
		if g := l.group(w.id); g != nil && !g.leading && !g.fortification.live && g.term == w.term {
			l.replaceLeader(g, w.failover, 0 /* wait */, w.backlog)
		}
	}
	l.leaderless = base.DropFirst(l.leaderless, n)
	n = min(len(l.leaseRechecks), wakesPerStep-n)
	for _, id := range l.leaseRechecks[:n] {
		if g := l.group(id); g != nil && g.leading {
			l.recheckLease(g)
		}
	}
	l.leaseRechecks = base.DropFirst(l.leaseRechecks, n)
}

// When a node fails, the elections of the ranges that it led start one after the other, within one second. 10,000
// simultaneous elections would slow each other down.
const (
	takeoverSpacing = 50 * time.Microsecond
	takeoverWindow  = time.Second
)

// onFortifyRequest fortifies the sender if it is this replica's leader and this node supports its node.
func (l *Loop) onFortifyRequest(g *group, m *Message) {
	p := l.promises[m.FromNode]
	if !p.Live || p.Incarnation != m.Fortify.Incarnation || g.term != m.Fortify.Term || g.lead != m.FromReplica ||
		g.role != raft.StateFollower || g.idNotDurable || g.termChanged() {
		return
	}
	l.recordPromise(g, m.FromNode, m.FromReplica)
	g.fortification.lapse.end(l.now)
	l.emitFortifyMessage(g, m.FromReplica, m.FromNode, FortifyMessage{Kind: FortifyGrant, Term: g.term, Token: p.Token})
}

// recordPromise records a follower's promise to the leader of its term, and stops the follower's election timer.
func (l *Loop) recordPromise(g *group, node base.NodeID, leader base.ReplicaID) {
	if f := &g.fortification; !f.live || f.term != g.term {
		*f = fortification{live: true, term: g.term, node: node, replica: leader}
	}
	g.deferredVote, g.failover = nil, Failover{}
	l.endCandidacy(g)
	g.electionAt = base.Never
	l.scheduleHibernation(g)
	l.updateDeadline(g)
}

// onFortifyRelease handles a leader's message that it no longer leads. It is sent when the leader steps down, and in
// response to FortifyQuery.
func (l *Loop) onFortifyRelease(g *group, m *Message) {
	if g.fortification.live && g.fortification.node == m.FromNode && g.fortification.term <= m.Fortify.Term {
		var why Failover
		if g.term == m.Fortify.Term && !g.termChanged() { // otherwise the replica has voted for a successor already
			why = Failover{Node: m.FromNode, Cause: support.Released}
		}
		l.replaceLeader(g, why, 0 /* wait */, 0 /* backlog */)
	}
}

// ackRelease acknowledges a release, whether or not the replica exists here, so that it is not resent.
func (l *Loop) ackRelease(m *Message) {
	l.effects.Messages = append(l.effects.Messages, Message{
		Range: m.Range, FromNode: l.cfg.Node, ToNode: m.FromNode, FromReplica: m.ToReplica, ToReplica: m.FromReplica,
		Fortify: &FortifyMessage{Kind: FortifyReleaseAck, Term: m.Fortify.Term},
	})
}

// onFortifyQuery answers a follower that withholds a vote because it has fortified this replica. If the replica still
// leads, the promise stays in force. If the replica no longer leads, or does not exist here, the response is a release.
func (l *Loop) onFortifyQuery(g *group, m *Message) {
	if g != nil && g.replica == m.ToReplica && g.role == raft.StateLeader && g.term == m.Fortify.Term {
		l.markReady(g)
		return
	}
	if g != nil && g.idNotDurable || l.leaseIsLent(m.Range) {
		return
	}
	l.effects.Messages = append(l.effects.Messages, Message{
		Range: m.Range, FromNode: l.cfg.Node, ToNode: m.FromNode, FromReplica: m.ToReplica, ToReplica: m.FromReplica,
		Fortify: &FortifyMessage{Kind: FortifyRelease, Term: m.Fortify.Term},
	})
}

// defortify ends the replica's promise to its leader. If forgetLeader is set, the replica also forgets its leader.
func (l *Loop) defortify(g *group, forgetLeader bool) {
	g.fortification.live = false
	if !forgetLeader || g.role == raft.StateLeader {
		return
	}
	_ = g.rawNode.ForgetLeader()
	l.markReady(g)
	if m := g.deferredVote; m != nil {
		g.deferredVote = nil
		if l.now.Sub(g.deferredVoteAt) < deferredVoteTTL {
			_ = g.rawNode.Step(m) // a candidate that no longer waits ignores the response
		}
	}
}

// mayHavePriorPromise reports whether an earlier process of this node may have made promises for this replica that are
// still in force.
func (l *Loop) mayHavePriorPromise(g *group) bool {
	return l.cfg.SilenceLimit > 0 && l.now <= l.silentUntil && !g.noPriorPromises && !g.soleVoter()
}

// withholdsVote reports whether to drop a vote request because of a promise. A candidate that campaigns at the leader's
// request gets the vote, because that leader has relinquished its lease. A replica votes for no candidate while its own
// lease is lent to a storage agent, or could be lent at any moment (lent.go).
func (l *Loop) withholdsVote(g *group, m *Message) bool {
	if g.leaseMayBeLent() || l.leaseIsLent(g.id) {
		return true
	}
	if requestedByLeader(m.Raft) {
		g.failover = Failover{}
		return false
	}
	if l.mayHavePriorPromise(g) {
		return true
	}
	if !g.fortification.live {
		return false
	}
	if m.Raft.GetType() == raftpb.MsgPreVote {
		g.deferredVote, g.deferredVoteAt = m.Raft, l.now
	}
	l.emitFortifyMessage(g, g.fortification.replica, g.fortification.node, FortifyMessage{
		Kind: FortifyQuery,
		Term: g.fortification.term,
	})
	return true
}

// receiveFortifyMessage handles a message about the lease.
func (l *Loop) receiveFortifyMessage(g *group, m *Message) {
	if m.Fortify.Kind == FortifyQuery {
		if g == nil {
			g = l.groupOrLoad(m.Range)
		}
		l.onFortifyQuery(g, m)
		return
	}
	if m.Fortify.Kind == FortifyRelease {
		// A release is valid even if its sender was removed from the range. Often the removal is why it stepped down.
		g = l.groupOrLoad(m.Range)
		if g != nil && g.replica == m.ToReplica {
			l.rejectIfSenderRemoved(g, m)
			l.onFortifyRelease(g, m)
		}
		return
	}
	if m.Fortify.Kind == FortifyGrant {
		l.onFortifyGrant(g, m)
		return
	}
	g = l.resolveRecipient(g, m)
	if g != nil && m.Fortify.Kind == FortifyRequest {
		l.onFortifyRequest(g, m)
	}
}

// onFortifyGrant handles a follower's promise. If this replica no longer leads, or the follower was removed, then the
// earlier release may not have covered this promise, so another release is enqueued. Without it the follower could wait
// forever, because a fortified follower has no election timer.
func (l *Loop) onFortifyGrant(g *group, m *Message) {
	if g == nil {
		g = l.groupOrLoad(m.Range)
	}
	f := Fortification{m.FromNode, m.Fortify.Token}
	switch {
	case g == nil || g.replica != m.ToReplica || g.role != raft.StateLeader || g.term != m.Fortify.Term:
		l.enqueueRelease(m.Range, m.ToReplica, m.FromReplica, f, m.Fortify.Term, removalNotice{})
	case wasRemoved(g.log.desc, m.FromReplica):
		l.enqueueRelease(m.Range, m.ToReplica, m.FromReplica, f, g.term, g.noticeFor(g.log.desc, m.FromNode))
	default:
		l.recordFortification(g, m)
	}
}

// replaceLeader ends a follower's promise to its lost leader, and sets the time at which the follower campaigns.
//
// To avoid split votes, replicas campaign in a fixed order, the takeover order. Each has a head start in which its vote
// request can reach the next replica. The order depends on the range ID, which spreads the leaders of a failed node
// over the other nodes. If a candidate's log is outdated, a voter that rejects it campaigns in its place
// (campaignIfLogNewer).
//
// When many ranges lose their leader at once, wait delays the whole election, and backlog extends each head start.
func (l *Loop) replaceLeader(g *group, why Failover, wait, backlog time.Duration) {
	g.failover = why
	l.defortify(g, true /* forgetLeader */)
	if !g.isVoter() || g.role == raft.StateLeader {
		l.resetElectionTimer(g)
		return
	}
	g.failedElections = 0
	step := l.takeoverHeadStart(g) + backlog
	g.electionAt = l.now.Add(wait + time.Duration(g.takeoverOrder())*step)
	l.updateDeadline(g)
}

// takeoverOrder returns this replica's position in the order of possible successors of the leader.
func (g *group) takeoverOrder() int {
	voters := slices.DeleteFunc(slices.Clone(g.log.desc.GetReplicas()), func(r *metapb.Replica) bool {
		return r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER || r.ReplicaId == uint64(g.fortification.replica)
	})
	isLocal := func(r *metapb.Replica) bool { return r.ReplicaId == uint64(g.replica) }
	if !slices.ContainsFunc(voters, isLocal) {
		return len(voters)
	}
	first := uint64(g.id) % uint64(len(voters))
	voters = slices.Concat(voters[first:], voters[:first])
	slices.SortStableFunc(voters, func(a, b *metapb.Replica) int { return takeoverRank(a) - takeoverRank(b) })
	return slices.IndexFunc(voters, isLocal)
}

// takeoverRank puts the replicas last that could only pass the leadership of a shard on. They still campaign, because
// one of them may have the longest log. In a range without an in-sync set, all replicas have the same rank.
func takeoverRank(r *metapb.Replica) int {
	switch {
	case r.Kind == metapb.ReplicaKind_REPLICA_KIND_WITNESS:
		return 2
	case r.Sync != metapb.SyncState_SYNC_STATE_IN_SYNC:
		return 1
	}
	return 0
}

// hasNewerLogThan reports whether this replica's log is more up-to-date than the candidate's.
func (g *group) hasNewerLogThan(m *raftpb.Message) bool {
	term, err := g.log.Term(g.log.last)
	return err == nil && (m.GetLogTerm() < term || m.GetLogTerm() == term && m.GetIndex() < g.log.last)
}
