package raftgroup

import (
	"maps"
	"slices"
	"time"

	"go.etcd.io/raft/v3"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup/support"
)

// This file is the leader's side of a lease. The leader requests fortification from its followers, publishes the lease
// to readers, relinquishes the lease before a leadership transfer, and steps down if it has no lease for too long. The
// follower's side is in fortify.go, and the safety argument is in raftgroup/support/doc.go.

// FortifyKind is the type of a FortifyMessage.
type FortifyKind uint8

// Kinds of FortifyMessage.
const (
	// FortifyRequest asks a follower to vote for no other replica while its node supports the leader's node.
	FortifyRequest FortifyKind = iota + 1
	// FortifyGrant is the follower's promise. It holds under the token in the message.
	FortifyGrant
	// FortifyRelease tells a follower that its promise has ended, because the sender will never again lead in that
	// term.
	FortifyRelease
	// FortifyQuery asks a leader whether it still leads in the term. A follower sends it when it withholds a vote.
	FortifyQuery
	// FortifyReleaseAck acknowledges a FortifyRelease.
	FortifyReleaseAck
)

// FortifyMessage is a message between a leader and a follower about the lease of their range.
type FortifyMessage struct {
	Kind        FortifyKind
	Term        uint64
	Incarnation base.Incarnation // in a FortifyRequest: the incarnation of the leader's node
	Token       support.Token    // in a FortifyGrant: the support token of the follower's node
}

// lease is the leader's state of its own lease.
type lease struct {
	fortifications map[base.ReplicaID]Fortification // nil unless the replica is the leader
	// asked holds the followers that were sent a FortifyRequest. They may have promised even if no response arrived.
	asked        map[base.ReplicaID]base.NodeID
	relinquished bool // no more lease reads in this term
	everValid    bool // the lease has been valid at some time after startedAt
	// published is set once readers have the current view, which requires an applied entry of this term.
	published   bool
	visible     bool // readers have a view, current or older
	stale       bool // view is outdated
	needFortify bool // send fortify requests at the end of the step
	// startedAt is when this leadership began, or when a configuration change last invalidated the lease.
	startedAt       base.Instant
	relinquishedAt  base.Instant // when the lease was relinquished
	view            *LeaseView
	publishedCommit uint64 // the last commit index that was published to readers

	// The following fields let a leader outlast a short loss of support (patience.go).
	lapse          lapse
	lastRaftTick   base.Instant
	hiddenTickTime time.Duration // total length of the ticks hidden from Raft since a quorum last responded
}

// startLease initializes the lease of a new leader.
func (l *Loop) startLease(g *group) {
	g.lease = lease{
		fortifications: make(map[base.ReplicaID]Fortification),
		asked:          make(map[base.ReplicaID]base.NodeID),
		stale:          true,
		needFortify:    true,
		startedAt:      l.now,
	}
	l.defortify(g, false /* forgetLeader */)
}

// endLease ends the lease of a former leader, and releases its followers from their promises, so that they can elect a
// new leader at once.
func (l *Loop) endLease(g *group, term uint64) {
	if g.lease.fortifications == nil {
		return
	}
	l.endLending(g)
	for _, id := range slices.Sorted(maps.Keys(g.lease.asked)) {
		l.enqueueRelease(g.id, g.replica, id, l.possibleFortification(g, id), term, removalNotice{})
	}
	l.revokeLeaseView(g)
	g.lease = lease{}
}

// possibleFortification returns the promise of a follower that was asked to fortify this leader. If no response has
// arrived, the follower may still have promised, so the result assumes a promise under its node's current token.
func (l *Loop) possibleFortification(g *group, id base.ReplicaID) Fortification {
	if f, ok := g.lease.fortifications[id]; ok {
		return f
	}
	node := g.lease.asked[id]
	token, _ := l.cfg.Supports.Support(node)
	return Fortification{node, token}
}

func (l *Loop) emitFortifyMessage(g *group, to base.ReplicaID, node base.NodeID, f FortifyMessage) {
	if node == 0 || node == l.cfg.Node || g.idNotDurable {
		return
	}
	l.effects.Messages = append(l.effects.Messages, Message{
		Range: g.id, FromNode: l.cfg.Node, ToNode: node, FromReplica: g.replica, ToReplica: to, Fortify: &f,
	})
}

// supportFrom returns the token of a node's current support for this node, or false if there is none.
func (l *Loop) supportFrom(node base.NodeID) (support.Token, bool) {
	if l.cfg.Supports == nil {
		return support.Token{}, false
	}
	token, until := l.cfg.Supports.Support(node)
	return token, until > l.now
}

// fortifyFollowers sends a fortify request to each follower that has not fortified this leader under its node's newest
// token. The next tick repeats lost requests.
func (l *Loop) fortifyFollowers(g *group) {
	g.lease.needFortify = false
	if g.role != raft.StateLeader || l.cfg.Supports == nil || g.lease.relinquished {
		return
	}
	for _, r := range g.log.desc.GetReplicas() {
		id, node := base.ReplicaID(r.ReplicaId), base.NodeID(r.NodeId)
		if id == g.replica {
			continue
		}
		if token, ok := l.supportFrom(node); ok && g.lease.fortifications[id].Token != token {
			g.lease.asked[id] = node
			l.emitFortifyMessage(g, id, node, FortifyMessage{
				Kind:        FortifyRequest,
				Term:        g.term,
				Incarnation: l.cfg.Incarnation,
			})
		}
	}
}

// recordFortification records a follower's promise. It does so even after the lease was relinquished, so that the
// promise will be released.
func (l *Loop) recordFortification(g *group, m *Message) {
	if g.nodeOf(m.FromReplica) != m.FromNode {
		return
	}
	if old := g.lease.fortifications[m.FromReplica]; old.Node == m.FromNode && m.Fortify.Token.Less(old.Token) {
		return
	}
	g.lastContact[m.FromReplica] = l.now
	g.lease.fortifications[m.FromReplica] = Fortification{m.FromNode, m.Fortify.Token}
	g.lease.asked[m.FromReplica] = m.FromNode
	g.lease.stale = true
	l.markReady(g)
}

// leaseUntil returns the end of the leader's lease, or 0 if it has none. It rebuilds a stale view, which
// publishLeaseView then publishes.
func (l *Loop) leaseUntil(g *group) base.Instant {
	if g.role != raft.StateLeader || g.lease.relinquished || l.cfg.Supports == nil {
		return 0
	}
	if g.lease.view == nil || g.lease.stale {
		g.lease.view, g.lease.stale, g.lease.published = g.leaseView(), false, false
	}
	if l.lacksSupportWithoutLoan(g.id) && !g.soleVoter() {
		return 0
	}
	return g.lease.view.Until(l.cfg.Supports)
}

// hasLease reports whether the leader may serve reads at its own commit index, without a quorum.
func (l *Loop) hasLease(g *group) bool {
	return g.role == raft.StateLeader && g.ownTermApplied() && l.now < l.leaseUntil(g)
}

// publishLeaseView publishes the lease to readers if it changed in this step. The first publication needs an applied
// entry of this term. The lease need not be valid: readers check that themselves, because support can expire or be
// extended between two steps of the loop.
func (l *Loop) publishLeaseView(g *group) {
	if g.role != raft.StateLeader || l.cfg.Supports == nil {
		return
	}
	if (!g.lease.everValid || g.lease.lapse.active || g.lease.view == nil || g.lease.stale) && l.leaseUntil(g) > l.now {
		g.lease.everValid = true
		l.effects.LeaseRegained = l.effects.LeaseRegained || g.lease.lapse.active
		g.lease.lapse.end(l.now)
	}
	if g.lease.relinquished || !g.lease.published && !g.ownTermApplied() {
		return
	}
	if commit := g.log.hardState.GetCommit(); !g.lease.published || commit != g.lease.publishedCommit {
		g.lease.publishedCommit = commit
		l.effects.Commits = append(l.effects.Commits, Commit{g.id, commit})
	}
	if !g.lease.published {
		assert.Debug(g.lease.view != nil && g.lease.view.Term == g.term && !g.lease.stale,
			"readers get an outdated lease")
		g.lease.published, g.lease.visible = true, true
		l.effects.Leases = append(l.effects.Leases, LeaseChange{g.id, g.lease.view})
	}
}

// revokeLeaseView revokes the lease from readers. The driver does so before it sends the step's messages.
func (l *Loop) revokeLeaseView(g *group) {
	if g.lease.visible {
		l.effects.Leases = append(l.effects.Leases, LeaseChange{g.id, nil})
	}
	g.lease.published, g.lease.visible, g.lease.view = false, false, nil
}

// relinquishLease ends the lease for the rest of the term. It must precede a leadership transfer, because the next
// leader may be elected while the followers' promises are still in force.
func (l *Loop) relinquishLease(g *group) {
	if g.lease.fortifications == nil || g.lease.relinquished {
		return
	}
	l.endLending(g)
	l.revokeLeaseView(g)
	g.lease.relinquished, g.lease.relinquishedAt = true, l.now
}

// maybeStepDown makes a leader step down if it has lacked the support of a quorum for too long, or if its transfer
// failed. Without a lease, nothing prevents the election of another replica, and a node that is unreachable or has a
// stalled disk should not lead.
func (l *Loop) maybeStepDown(g *group) (steppedDown bool) {
	if g.role != raft.StateLeader || l.cfg.Supports == nil {
		return false
	}
	if g.soleVoter() {
		// The target of a pending transfer is no longer a voter, and no replica can be elected without this replica's
		// vote. So the leader can take back a relinquished lease.
		if g.lease.relinquished {
			g.lease.relinquished, g.lease.stale = false, true
			l.markReady(g)
		}
		return false
	}
	switch until := l.leaseUntil(g); {
	case g.lease.relinquished && l.now.Sub(g.lease.relinquishedAt) >= l.cfg.electionTimeout()+3*l.roundTrip(g):
		return l.stepDown(g, "leadership transfer timed out")
	case g.lease.relinquished && g.lease.everValid && !g.lease.lapse.active:
		// The lease was valid until the transfer. If it was not, the deadlines below continue to apply.
	case until > l.now:
		g.lease.everValid = true
	case g.lease.everValid:
		return !l.awaitsSupport(g) && l.stepDown(g, "lost the support of a quorum")
	case l.now.Sub(g.lease.startedAt) >= 2*l.cfg.electionTimeout()+l.failoverAfter(g) &&
		(l.everSupported(g) || !l.requestsSupport(g)):
		return l.stepDown(g, "no support of a quorum since the election")
	}
	return false
}

// requestsSupport reports whether the node requests the support that this replica needs to lead.
func (l *Loop) requestsSupport(g *group) bool {
	return l.cfg.Supports == nil || g.soleVoter() || l.cfg.Supports.RequestsSupport()
}

// everSupported reports whether any node of the range ever supported this one. If not, the nodes may run a version of
// Cairn that predates store-level support, and the range needs a leader without a lease.
func (l *Loop) everSupported(g *group) bool {
	return slices.ContainsFunc(g.log.desc.GetReplicas(), func(r *metapb.Replica) bool {
		token, _ := l.cfg.Supports.Support(base.NodeID(r.NodeId))
		return token != support.Token{}
	})
}

// stepDown makes the leader a follower, and reports whether it did.
func (l *Loop) stepDown(g *group, why string) bool {
	abdicate(g.rawNode)
	g.logger.record("%s", why)
	l.markReady(g)
	return g.rawNode.BasicStatus().RaftState != raft.StateLeader
}

// fillLeaseStatus sets the lease fields of s.
func (l *Loop) fillLeaseStatus(g *group, s *Status) {
	if g.fortification.live {
		s.Fortified = g.fortification.node
	}
	until := l.leaseUntil(g)
	if until <= l.now {
		return
	}
	s.LeasePermanent = until == base.Never
	if !s.LeasePermanent {
		s.LeaseLeft = until.Sub(l.now)
	}
	for _, id := range slices.Sorted(maps.Keys(g.lease.fortifications)) {
		if l.fortificationHolds(g, id) {
			s.Supporters = append(s.Supporters, g.lease.fortifications[id].Node)
		}
	}
}
