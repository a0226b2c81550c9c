package raftgroup

import (
	"time"

	"go.etcd.io/raft/v3"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Many ranges lose their leader at once when the cluster starts, or when a node with many leaders fails. If all of them
// campaigned at once, messages would be so late that candidates retry before their election ends, and no range would
// get a leader. So only candidatesPerLoop replicas of a loop campaign at a time, and the others queue. While replicas
// are queued, a candidate's timeout grows with the measured round trip of vote requests.

// campaignOrQueue campaigns, or queues the replica if too many others campaign. The system ranges never queue, because
// all other ranges depend on them.
func (l *Loop) campaignOrQueue(g *group) {
	l.endCandidacy(g) // a new range may have started to campaign before the loop learns of its creation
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
		assert.Debug(!g.campaigning, "a candidate takes a second slot")
		l.candidates++
		g.campaigning, g.campaignedAt = true, l.now
	}
	g.failedElections++
	wait := l.campaignBackoff(g, 1 /* failures */)
	if len(l.campaignQueue) > 0 {
		wait = max(wait, min(electionRoundTrips*l.voteRoundTrip, l.cfg.electionTimeout()))
	}
	retry := max(l.campaignBackoff(g, g.failedElections), wait)
	g.campaignRetryAt = l.now.Add(retry + time.Duration(l.rand.Int63n(int64(retry))))
	// A candidate that gets no answer frees its slot at electionAt, which may be before its next attempt is due.
	g.electionAt = min(g.campaignRetryAt, l.now.Add(wait))
	l.updateDeadline(g)
}

// recordVoteRoundTrip notes how long the answer to a replica's last pre-vote took.
func (l *Loop) recordVoteRoundTrip(g *group) {
	if g.role == raft.StatePreCandidate && g.campaignedAt != 0 {
		l.voteRoundTrip += (l.now.Sub(g.campaignedAt) - l.voteRoundTrip) / 8
	}
}

// endCandidacy frees the candidate's slot, and reports whether the replica had one.
func (l *Loop) endCandidacy(g *group) (wasCandidate bool) {
	wasCandidate = g.campaigning
	if wasCandidate {
		assert.Debug(l.candidates > 0, "a candidate was not counted")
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
	l.campaignQueue = base.DropFirst(l.campaignQueue, n)
}

// takeoverHeadStart returns the delay between the campaigns of two consecutive replicas in the takeover order (see
// replaceLeader). The delay includes one round trip: half for the vote request to arrive, and half because the replicas
// notice the loss of the leader at different times.
func (l *Loop) takeoverHeadStart(g *group) time.Duration {
	return l.cfg.SupportDuration/4 + l.roundTrip(g)
}

// campaignBackoff returns the minimum pause before a candidate campaigns again, given its number of failed elections.
// The pause covers the round trips of the pre-vote, the vote, and the new leader's first message.
func (l *Loop) campaignBackoff(g *group, failures int) time.Duration {
	if l.cfg.Supports == nil || l.cfg.SupportDuration == 0 {
		return l.cfg.electionTimeout()
	}
	limit := 2 * l.cfg.electionTimeout()
	backoff := base.Backoff{Min: min(l.cfg.SupportDuration/2, limit), Max: limit}
	return backoff.After(min(failures, 9)) + 3*l.roundTrip(g)
}
