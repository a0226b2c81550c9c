package raftgroup

import (
	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
)

// A range created by a split starts on each node when that node applies the split, on some later than on others. Until
// then, a loop keeps vote requests for the new range, and may create an uninitialized replica for a message from its
// leader. When the split is applied, that group is replaced by one with the stored state.
//
// Some nodes never apply the split, because a snapshot of the original range takes them past it. If the remaining nodes
// do not form a quorum, the new range is stuck: it needs the missing replicas to elect a leader, and a leader to send
// them snapshots. So if a node keeps receiving vote requests for an unknown range, it creates an uninitialized replica,
// which votes. This is safe: the replica has acknowledged nothing, so every acknowledged entry is known to another
// voter of each quorum that includes this replica.

// earlyVote is a vote request for a range that does not exist here yet.
type earlyVote struct {
	msg   Message
	last  base.Instant // arrival of msg
	first base.Instant // start of an uninterrupted series of requests
}

// splitOrigin describes the split that created a range.
type splitOrigin struct {
	appliedAt   base.Instant   // on this node
	nextReplica base.ReplicaID // the split creates the replicas with lower IDs
}

const (
	// lateSplitTimeouts is the number of election timeouts for which a node is expected to apply a split that another
	// node has applied.
	lateSplitTimeouts = 3
	// Vote requests that are more than earlyVoteMaxGap election timeouts apart start a new series.
	earlyVoteMaxGap = 5
)

// awaitsSplit reports whether m rejects entries only because its sender has yet to apply the split that creates the
// range. The leader ignores such a rejection, and probes again after the next heartbeat. Raft would answer it with a
// snapshot of data that the node already has, and would send it no entries until that is installed. CockroachDB drops
// the leader's message for the same reason (maybeDropMsgApp).
func (l *Loop) awaitsSplit(g *group, m *Message) bool {
	hasNoLog := m.Raft.GetReject() && m.Raft.GetRejectHint() == 0
	if !hasNoLog || m.FromReplica >= g.origin.nextReplica {
		return false
	}
	return l.now.Sub(g.origin.appliedAt) < lateSplitTimeouts*l.cfg.electionTimeout()
}

// deferEarlyVote keeps the last vote request for an unknown range. The split that creates the range may be about to be
// applied, and the candidate would only retry after a timeout. It reports whether the requests have lasted so long that
// no split will come.
func (l *Loop) deferEarlyVote(m *Message) (splitOverdue bool) {
	if t := m.Raft.GetType(); t != raftpb.MsgPreVote && t != raftpb.MsgVote {
		return false
	}
	since := l.now
	if e, known := l.earlyVotes[m.Range]; known && l.now.Sub(e.last) < earlyVoteMaxGap*l.cfg.electionTimeout() {
		since = e.first
	}
	if _, known := l.earlyVotes[m.Range]; !known && len(l.earlyVotes) >= maxEarlyVotes {
		for id, e := range l.earlyVotes {
			if l.now.Sub(e.last) >= deferredVoteTTL {
				delete(l.earlyVotes, id)
			}
		}
		if len(l.earlyVotes) >= maxEarlyVotes {
			return false
		}
	}
	if l.now.Sub(since) >= lateSplitTimeouts*l.cfg.electionTimeout() {
		delete(l.earlyVotes, m.Range)
		return true
	}
	l.earlyVotes[m.Range] = earlyVote{*m, l.now, since}
	return false
}

// onSplitApplied loads a replica that a split has just created in the store. If this node leads the original range, the
// replica campaigns at once. The others wait for an election timeout.
func (l *Loop) onSplitApplied(a *Admin) {
	g := l.group(a.Range)
	switch {
	case g == nil:
		g = l.load(a.Range)
	case g.log.desc == nil:
		g = l.reinitialize(g)
	}
	if g == nil || g.leading || g.log.desc == nil {
		return
	}
	if a.Split {
		g.origin = splitOrigin{l.now, base.ReplicaID(g.log.desc.NextReplicaId)}
	}
	if !g.fortification.live {
		l.resetElectionTimer(g)
	}
	if e, ok := l.earlyVotes[a.Range]; ok {
		delete(l.earlyVotes, a.Range)
		if l.now.Sub(e.last) < deferredVoteTTL {
			l.receive(&e.msg)
		}
	}
	if a.Campaign && g.lead == 0 {
		l.campaignOrQueue(g)
	}
	l.markReady(g)
}

// reinitialize replaces an uninitialized group by a new group with the stored state. The old group's term and vote are
// in the store or in a pending write, so the new group cannot contradict its messages. The new group inherits the
// fortification, and the addresses and contact times of the peers.
func (l *Loop) reinitialize(old *group) *group {
	ld := l.loadReplica(old.id)
	if ld.Descriptor == nil || ld.ReplicaID != old.replica {
		return old // the store holds another replica of the range
	}
	old.destroyed = true
	l.endCandidacy(old)
	l.timers.set(old, base.Never)
	l.updateDeadline(old)
	delete(l.groups, old.id)
	l.effects.Failed = old.proposals.failAmbiguous(old.notLeader(), l.effects.Failed)
	l.failReads(old, func(*round) bool { return true }, true /* alsoWaiting */)
	l.dropStaged(old)
	l.failBarriers(old, old.notLeader())
	g := l.add(old.id, old.replica, &ld)
	g.lastBatch, g.noPriorPromises = old.lastBatch, old.noPriorPromises
	g.nodes, g.lastContact = old.nodes, old.lastContact
	g.lastHeard, g.lastVote = old.lastHeard, old.lastVote
	g.deferredVote, g.deferredVoteAt, g.fortification = old.deferredVote, old.deferredVoteAt, old.fortification
	if g.fortification.live {
		g.electionAt = base.Never
		l.scheduleHibernation(g)
		l.updateDeadline(g)
	}
	return g
}
