package raftgroup

import "github.com/cairndb/cairn/internal/base"

// The lease of a shard's range may be lent to a storage agent in another process (meta/lending). The loop cannot revoke
// such a lease at once, as it does for readers. So it keeps the promises behind the lease until the loan has ended.

func (g *group) managed() bool { return g.keyspace().Managed() }

// endLending prevents further loans of the lease.
func (l *Loop) endLending(g *group) {
	if l.cfg.Supports != nil && g.managed() {
		l.cfg.Supports.EndLease(g.id)
	}
}

// lent reports whether an agent may still act on a lease that this replica has or had. If so, the replica neither votes
// nor campaigns, releases no follower, and does not transfer its leadership.
func (l *Loop) lent(id base.RangeID) bool {
	return l.cfg.Supports != nil && l.cfg.Supports.Lent(id) > l.now
}

// lendable reports whether a loan may start at any moment, even during this step.
func (g *group) lendable() bool { return g.lease.visible && g.managed() }

// lentBeyondLease reports whether a loan may rest on an earlier configuration. The leader must not propose the next one
// then: only the quorums of consecutive configurations intersect. Until the current view is published, loans are still
// renewed from the previous one.
func (l *Loop) lentBeyondLease(g *group) bool {
	if !g.managed() || !l.lent(g.id) {
		return false
	}
	return l.cfg.Supports.Lent(g.id) > l.leaseUntil(g) || !g.lease.published
}

// deferCampaign gives the other voters an election timeout to win, if this node's agent is detached. It reports whether
// it did.
func (l *Loop) deferCampaign(g *group) bool {
	if g.failedElections > 0 || !g.managed() || g.soleVoter() || l.cfg.Supports == nil ||
		!l.cfg.Supports.Detached(g.log.desc.GetShard().GetGroup()) {
		return false
	}
	g.failedElections++
	l.restartElection(g)
	return true
}
