package allocator

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Leaders leave slow nodes first, before any replica does, and lead where the placement prefers. Without preferences,
// they lead where a majority is near, because each write waits for one.

// The ranks of a leader's place by its distance from a majority. Leaders leave only a far place, and are never moved to
// a worse one. So a round trip that varies around one of the two limits moves nothing back and forth.
const (
	rankNear = iota // at most a quarter and nearSlack more than from the best place
	rankFair        // at most a half and twice nearSlack more
	rankFar

	nearSlack = 5 * time.Millisecond
)

// leaderRank rates a node as the place of a range's leader. Lower is better.
func (s *Snapshot) leaderRank(v *view, at slot) int {
	if len(v.r.Leaders) > 0 {
		return v.r.rank(s.nodes[at].class)
	}
	own := s.majorityDistance(v, at)
	if own <= nearSlack {
		return rankNear
	}
	best := own
	for _, n := range v.voters.slice() {
		best = min(best, s.majorityDistance(v, n))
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
	trips, a := buf[:v.voters.n], &s.nodes[from]
	for i, to := range v.voters.slice() {
		b := &s.nodes[to]
		trips[i] = max(a.Distances[b.ID], b.Distances[a.ID]) // a node that has just started knows none
	}
	slices.Sort(trips)
	return buf[v.voters.n/2]
}

// mayBeDistant reports whether two nodes may be far from each other. Nodes measure only the round trips to their peers,
// so in a cluster with long links only their localities can rule that out.
func mayBeDistant(a, b *node) bool {
	return len(a.Distances)+len(b.Distances) > 0 && (len(a.Locality) == 0 || !slices.Equal(a.Locality, b.Locality))
}

// mayTakeLeader reports whether balancing may move a range's leader to a node.
func (p *pass) mayTakeLeader(v *view, from, to slot) bool {
	return p.mayLead(to) && !p.s.nodes[to].Unsteady && p.s.leaderRank(v, to) <= p.s.leaderRank(v, from)
}

// mayLead reports whether the node may receive leaders.
func (p *pass) mayLead(at slot) bool {
	n := &p.s.nodes[at]
	return n.known && n.State == Active && !n.Draining && !n.Cordoned && n.Slow == "" && n.Overloaded == ""
}

// bestLeader returns the best leader among up-to-date and fresh voters, except for but: a preferred one, then the one
// whose node leads least. It returns none if none is eligible.
func (p *pass) bestLeader(v *view, among, fresh set, but slot) slot {
	best, bestRank, bestDelta := none, 0, 0.0
	for _, n := range among.slice() {
		if n == but || !v.caughtUp.has(n) && !fresh.has(n) || slices.Contains(v.x.unfit, n) || !p.mayLead(n) {
			continue
		}
		rank, delta := p.s.leaderRank(v, n), p.targetLoad.deltaAddLeader(&p.s.nodes[n], v.e.load)
		if p.s.nodes[n].Unsteady {
			rank += MaxConstraints + 2 // behind all steady nodes
		}
		if best == none || rank < bestRank || rank == bestRank && delta < bestDelta {
			best, bestRank, bestDelta = n, rank, delta
		}
	}
	return best
}

func wantsLeader(s *Snapshot, v *view) bool {
	l := v.e.leader
	if l == none || v.x.requestedLeader != none {
		return false
	}
	if s.nodes[l].Slow != "" {
		// With at most one shard for each node, a leader is a database's primary, and a hand-over ends its sessions.
		return s.nodes[l].slowLong || !v.e.keyspace.Managed() || v.r.ranges > len(s.nodes)
	}
	rank := s.leaderRank(v, l)
	if len(v.r.Leaders) == 0 && rank < rankFar || s.nodes[l].mustNotLead() {
		return false
	}
	for _, n := range v.caughtUp.slice() {
		if slices.Contains(v.x.unfit, n) || s.nodes[n].Unsteady {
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
	l := v.e.leader
	n := &p.s.nodes[l]
	to := p.bestLeader(v, v.caughtUp, set{}, l)
	if to == none {
		return nil, reasonNoLeader
	}
	x := &proposal{goal: GoalLeader, leader: to}
	switch {
	case n.Slow != "":
		x.reason = fmt.Sprintf("%s is slow (%s): transferring to %s", n.ID, n.Slow, p.s.idOf(to))
	case p.s.nodes[to].Unsteady || p.s.leaderRank(v, to) >= p.s.leaderRank(v, l):
		return nil, reasonNoLeader
	case len(v.r.Leaders) > 0:
		x.reason = fmt.Sprintf("the placement prefers another leader: transferring to %s", p.s.idOf(to))
	default:
		x.reason = fmt.Sprintf("a majority is %s away from %s, and %s from %s",
			p.s.majorityDistance(v, l), n.ID, p.s.majorityDistance(v, to), p.s.idOf(to))
	}
	return x, reasonNone
}
