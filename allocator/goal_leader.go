package allocator

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// GoalLeader moves leaders off slow nodes, long before replicas leave those nodes, and to the places that the placement
// prefers. If there are no preferences, a leader should have short round trips to a majority of the voters, because
// each write waits for a majority.

// These ranks rate a voter by its round-trip time d to a majority. With best as the shortest such time of any voter,
//
//	slack = best/4 + nearSlack
//
// GoalLeader moves only leaders of rankFar, and balancing never moves a leader to a worse rank. So a round-trip time
// that fluctuates around one threshold does not move a leader back and forth.
const (
	rankNear = iota // d <= best + slack
	rankFair        // d <= best + 2*slack
	rankFar

	nearSlack = 5 * time.Millisecond
)

// leaderRank rates a node as the place of a range's leader. Lower is better.
func (s *Snapshot) leaderRank(v *view, at slot) int {
	if len(v.rules.Leaders) > 0 {
		return v.rules.rank(s.nodes[at].class)
	}
	own := s.majorityDistance(v, at)
	if own <= nearSlack {
		return rankNear
	}
	best := own
	for _, n := range v.voters.slice() {
		if s.canLead(v, n) {
			best = min(best, s.majorityDistance(v, n))
		}
	}
	switch slack := best/4 + nearSlack; {
	case own <= best+slack:
		return rankNear
	case own <= best+2*slack:
		return rankFair
	}
	return rankFar
}

// majorityDistance returns the round trip within which a node reaches a majority of the voters.
func (s *Snapshot) majorityDistance(v *view, from slot) time.Duration {
	var buf [base.MaxReplicas]time.Duration
	trips, a := buf[:v.voters.size], &s.nodes[from]
	for i, to := range v.voters.slice() {
		trips[i] = distance(a, &s.nodes[to])
	}
	slices.Sort(trips)
	return buf[v.voters.size/2]
}

// isSurelyNearer reports whether a hand-over would shorten the round trip to a majority now. The distances of all
// voters must be stable, and a voter that is down is no part of a majority.
func (s *Snapshot) isSurelyNearer(v *view, from, to slot) bool {
	present, near := s.majorityDistance(v, from), 0
	for _, at := range v.voters.slice() {
		n := &s.nodes[at]
		if n.DistancesChanging {
			return false
		}
		if n.State != Suspect && n.State != Failed && distance(&s.nodes[to], n)+nearSlack < present {
			near++
		}
	}
	return near > int(v.voters.size)/2
}

// distance returns the round trip between two nodes. One of them may have just started, and measured nothing.
func distance(a, b *node) time.Duration { return max(a.Distances[b.ID], b.Distances[a.ID]) }

// mayBeDistant reports whether two nodes may be far from each other. A node measures round trips only to its peers, so
// the distance between a and b may be unknown. If either node has a distant peer, only equal localities prove that they
// are close.
func mayBeDistant(a, b *node) bool {
	return (a.hasDistantPeer() || b.hasDistantPeer()) && (len(a.Locality) == 0 || !slices.Equal(a.Locality, b.Locality))
}

// hasDistantPeer reports whether the node has a round trip that is long enough to affect the rank of a leader.
func (n *node) hasDistantPeer() bool {
	for _, d := range n.Distances {
		if d > nearSlack {
			return true
		}
	}
	return false
}

// mayTakeLeader reports whether balancing may move a range's leader to a node.
func (p *pass) mayTakeLeader(v *view, from, to slot) bool {
	return p.mayLead(v, to) && !p.snap.hasFailedRecently(v, to) && !p.snap.cannotTakeOver(v, to) &&
		p.snap.leaderRank(v, to) <= p.snap.leaderRank(v, from)
}

// mayLead reports whether the node may receive the leadership of the range.
func (p *pass) mayLead(v *view, at slot) bool {
	n := &p.snap.nodes[at]
	return n.hasRecord && n.State == Active && !n.Draining && !n.Cordoned && n.Slow == "" && n.Overloaded == "" &&
		p.snap.canLead(v, at)
}

// bestLeader returns the best leader among the candidates other than excluded, or none. A candidate must be up to date,
// or be one of the voters that the change adds. The best leaderRank wins, and then the node with the fewest leaders and
// the least load.
func (p *pass) bestLeader(v *view, candidates, added set, excluded slot) slot {
	best, bestRank, bestDelta := none, 0, 0.0
	for i, n := range candidates.slice() {
		if n == excluded || !v.caughtUp.has(n) && !added.has(n) || p.snap.cannotTakeOver(v, n) ||
			candidates.kinds[i] != Copy || !p.mayLead(v, n) {
			continue
		}
		rank, delta := p.snap.leaderRank(v, n), p.targetLoad.deltaAddLeader(&p.snap.nodes[n], v.entry.load)
		if p.snap.hasFailedRecently(v, n) {
			rank += MaxConstraints + 2 // worse than the rank of any steady node
		}
		if best == none || rank < bestRank || rank == bestRank && delta < bestDelta {
			best, bestRank, bestDelta = n, rank, delta
		}
	}
	return best
}

// needsBetterLeader reports whether the leader is on a slow node, or another voter would be a clearly better leader.
func needsBetterLeader(s *Snapshot, v *view) bool {
	l := v.entry.leader
	if l == none || v.extra.requestedLeader != none {
		return false
	}
	if s.neverLeads(v, l) {
		return true
	}
	if v.extra.backingUp && !s.nodes[l].slowTooLong {
		return false
	}
	if s.nodes[l].Slow != "" {
		// A keyspace with at most one shard per node is probably a database such as PostgreSQL, where a hand-over ends
		// all sessions. Its leaders move only when the node has been slow for long.
		return s.nodes[l].slowTooLong || !v.entry.keyspace.Managed() || v.rules.ranges > len(s.nodes)
	}
	rank := s.leaderRank(v, l)
	if len(v.rules.Leaders) == 0 && rank < rankFar || s.nodes[l].mustNotLead() {
		return false
	}
	for _, n := range v.caughtUp.slice() {
		if s.cannotTakeOver(v, n) || s.hasFailedRecently(v, n) || !s.canLead(v, n) ||
			len(v.rules.Leaders) == 0 && !s.isSurelyNearer(v, l, n) {
			continue
		}
		if x := &s.nodes[n]; s.leaderRank(v, n) < rank && x.State == Active &&
			!x.Draining && !x.Cordoned && x.Slow == "" {
			return true
		}
	}
	return false
}

func planLeader(p *pass, v *view) (*proposal, reason) {
	l := v.entry.leader
	n := &p.snap.nodes[l]
	to := p.bestLeader(v, v.caughtUp, set{} /* added */, l)
	if to == none {
		return nil, reasonNoLeader
	}
	change := &proposal{goal: GoalLeader, leader: to}
	switch {
	case p.snap.neverLeads(v, l):
		change.reason = fmt.Sprintf("never_lead excludes %s: transferring to %s", n.ID, p.snap.idOf(to))
	case n.Slow != "":
		change.reason = fmt.Sprintf("%s is slow (%s): transferring to %s", n.ID, n.Slow, p.snap.idOf(to))
	case p.snap.hasFailedRecently(v, to) || p.snap.leaderRank(v, to) >= p.snap.leaderRank(v, l):
		return nil, reasonNoLeader
	case len(v.rules.Leaders) > 0:
		change.reason = fmt.Sprintf("the placement prefers another leader: transferring to %s", p.snap.idOf(to))
	default:
		change.reason = fmt.Sprintf("the round trip to a majority takes %s from %s, but only %s from %s",
			p.snap.majorityDistance(v, l), n.ID, p.snap.majorityDistance(v, to), p.snap.idOf(to))
	}
	return change, reasonNone
}
