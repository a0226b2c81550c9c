package raftgroup

import (
	"time"

	"go.etcd.io/raft/v3"

	"github.com/cairndb/cairn/internal/base"
)

// If many ranges lose their leader at once (at cluster start, or when a node with many leaders fails), and all campaign
// at once on every node, messages are so late that candidates retry before an election ends, and no range gets a
// leader. So only candidatesPerLoop replicas of a loop campaign at a time. The others queue, and
// while they do, the time that a candidate waits for its votes follows the time that answers take.

// campaignOrQueue campaigns, or queues the replica if too many others campaign. The ranges that all others depend on
// never queue.
func (l *Loop) campaignOrQueue(g *group) {
	if l.candidates >= candidatesPerLoop && g.id > base.RangeSys {
		g.electionAt = base.Never
		if !g.queued {
			g.queued = true
			l.campaignQueue = append(l.campaignQueue, g)
		}
		l.updateDeadline(g)
		return
	}
	if l.campaign(g) {
		l.candidates++
		g.campaigning, g.campaignedAt = true, l.now
	}
	g.failedElections++
	wait := l.campaignRetry(g, 1)
	if len(l.campaignQueue) > 0 {
		wait = max(wait, min(electionTrips*l.voteTrip, l.cfg.electionTimeout()))
	}
	retry := max(l.campaignRetry(g, g.failedElections), wait)
	g.campaignRetryAt = l.now.Add(retry + time.Duration(l.rand.Int63n(int64(retry))))
	// A candidate without an answer frees its slot before it may retry.
	g.electionAt = min(g.campaignRetryAt, l.now.Add(wait))
	l.updateDeadline(g)
}

// recordVoteTrip notes how long the answer to a replica's last pre-vote took.
func (l *Loop) recordVoteTrip(g *group) {
	if g.role == raft.StatePreCandidate && g.campaignedAt != 0 {
		l.voteTrip += (l.now.Sub(g.campaignedAt) - l.voteTrip) / 8
	}
}

// endCandidacy frees the candidate's slot, and reports whether the replica had one.
func (l *Loop) endCandidacy(g *group) (wasCandidate bool) {
	if wasCandidate = g.campaigning; wasCandidate {
		g.campaigning = false
		l.candidates--
	}
	return wasCandidate
}

// admitCandidates lets queued replicas campaign while slots are free.
func (l *Loop) admitCandidates() {
	n := 0
	for ; n < len(l.campaignQueue) && l.candidates < candidatesPerLoop; n++ {
		g := l.campaignQueue[n]
		g.queued = false
		if l.groups[g.id] == g && !g.leading {
			l.onElectionTimeout(g) // it may have found a leader in the meantime
			l.updateDeadline(g)
		}
	}
	l.campaignQueue = base.Without(l.campaignQueue, n)
}

// takeoverStep is the head start of each possible successor of a lost leader over the next one in the takeover order.
// Half a round trip is for the request, and half for the difference between the times at which they lose the leader.
func (l *Loop) takeoverStep(g *group) time.Duration { return l.cfg.SupportDuration/4 + l.roundTrip(g) }

// campaignRetry returns the minimum pause before a candidate campaigns again after its n-th failed election. It covers
// the round trips of the pre-vote, the vote, and the new leader's first message.
func (l *Loop) campaignRetry(g *group, tries int) time.Duration {
	if l.cfg.Supports == nil || l.cfg.SupportDuration == 0 {
		return l.cfg.electionTimeout()
	}
	return min(l.cfg.SupportDuration/2<<min(tries-1, 8), 2*l.cfg.electionTimeout()) + 3*l.roundTrip(g)
}
