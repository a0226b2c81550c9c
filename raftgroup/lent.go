package raftgroup

import "github.com/cairndb/cairn/internal/base"

// The lease of a range that stands for a database shard may be lent to a storage agent in another process
// (meta/shards/leadership). The loop can revoke a lease from local readers at once, but not from an agent. So until the
// loan has ended, the loop does nothing that would let another replica be elected.

// isShardRange reports whether the range stands for a database shard. Only the leases of such ranges are lent.
func (g *group) isShardRange() bool { return g.keyspace().Managed() }

// endLending prevents further loans of the lease.
func (l *Loop) endLending(g *group) {
	if l.cfg.Supports != nil && g.isShardRange() {
		l.cfg.Supports.EndLease(g.id)
	}
}

// leaseIsLent reports whether an agent may still act on a lease that this replica has or had. If so, the replica
// neither votes nor campaigns, releases no follower from its promise, and does not transfer its leadership.
func (l *Loop) leaseIsLent(id base.RangeID) bool {
	return l.cfg.Supports != nil && l.cfg.Supports.LentUntil(id) > l.now
}

// lacksSupportWithoutLoan reports whether a leader must treat its lease as expired, because the node's disk is stalled
// and its support continues only for the sake of loans. Such a leader steps down after failover_after, which releases
// its followers. The lease is still valid until then, so safety does not depend on this.
func (l *Loop) lacksSupportWithoutLoan(id base.RangeID) bool {
	return l.cfg.Supports.OnlyForLoans() && !l.leaseIsLent(id)
}

// leaseMayBeLent reports whether a loan may start at any moment, even during this step.
func (g *group) leaseMayBeLent() bool { return g.lease.visible && g.isShardRange() }

// lentBeyondLease reports whether a loan may still rely on a quorum of the previous configuration. If so, the leader
// must not propose another configuration change, because only the quorums of consecutive configurations intersect.
// Until the current LeaseView is published, loans are still renewed from the previous view.
func (l *Loop) lentBeyondLease(g *group) bool {
	if !g.isShardRange() || !l.leaseIsLent(g.id) {
		return false
	}
	return l.cfg.Supports.LentUntil(g.id) > l.leaseUntil(g) || !g.lease.published
}

// deferCampaign postpones the replica's first campaign by an election timeout if this node's storage agent is
// unreachable, so that another voter can win. It reports whether it postponed the campaign.
func (l *Loop) deferCampaign(g *group) bool {
	if g.failedElections > 0 || !g.isShardRange() || g.soleVoter() || l.cfg.Supports == nil ||
		!l.cfg.Supports.Detached(g.log.desc.GetShard().GetGroup()) {
		return false
	}
	g.failedElections++
	l.resetElectionTimer(g)
	return true
}
