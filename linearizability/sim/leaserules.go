package sim

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/raftgroup/support"
)

// checkLeases checks that at most one node holds a valid lease of a range at any moment of true time. It runs after
// every event of a node, since only an event can start a lease.
func (r *rules) checkLeases(p *process) {
	for _, info := range r.world.ranges {
		_, ok := p.store.Lease(info.id)
		r.checkLeaderLease(p, info.id, ok)
		if !ok {
			continue
		}
		r.world.count("range leases checked")
		r.checkStalledDisk(p, info.id)
		if r.leaseHolders[info.id] == p.node.id {
			continue
		}
		r.leaseHolders[info.id] = p.node.id
		r.world.count("range leases acquired")
		for _, o := range r.world.nodes {
			if o == p.node || o.process == nil || o.process.crashed {
				continue
			}
			if _, alsoHolds := o.process.store.Lease(info.id); alsoHolds {
				r.world.violate("one lease per range", "%s and %s both hold a valid lease of %s",
					o.id, p.node.id, info.id)
			}
		}
	}
}

// noLeaseGrace is the time for which a running leader may continue without a lease: two election timeouts, plus the
// timeout of a leadership transfer.
const noLeaseGrace = 5 * time.Second

// leaselessLeader records the start of a leader's time without a lease, and when that was last checked.
type leaselessLeader struct{ since, last time.Duration }

// checkLeaderLease checks that a leader without the support of a quorum steps down.
func (r *rules) checkLeaderLease(p *process, id base.RangeID, leased bool) {
	k := nodeRange{p.node.id, id}
	st, ok := p.store.State(id)
	if !ok || leased || st.Role != raftgroup.Leader || r.world.onlySupportCut(p.node, st.Descriptor) {
		delete(r.leaseless, k)
		return
	}
	period, known := r.leaseless[k]
	if !known || r.world.now-period.last > 500*time.Millisecond { // after a pause of the process, start over
		period.since = r.world.now
	}
	period.last = r.world.now
	r.leaseless[k] = period
	if full, ok := p.driver.Status(id); ok && (full.LeaseLeft > 0 || full.LeasePermanent) {
		delete(r.leaseless, k) // a hibernated leader publishes no lease
		return
	}
	if period.since+noLeaseGrace < r.world.now {
		r.world.violate("leaders hold a lease", "%s leads %s at term %d without a lease for %s",
			p.node.id, id, st.Term, r.world.now-period.since)
	}
}

// onlySupportCut reports whether n can exchange Raft messages with another running node of a range, but support frames
// with none. A leader may then continue without a lease, because its peers look like nodes that predate support.
func (w *world) onlySupportCut(n *node, d *metapb.RangeDescriptor) bool {
	reachesPeer := func(c class) bool {
		return slices.ContainsFunc(d.GetReplicas(), func(r *metapb.Replica) bool {
			o := w.node(base.NodeID(r.NodeId))
			return o != nil && o != n && o.process != nil &&
				w.net.isOpen(n.index, o.index, c) && w.net.isOpen(o.index, n.index, c)
		})
	}
	return reachesPeer(classRaft) && !reachesPeer(classSupport)
}

// stalledDiskGrace is the time for which a node may hold leases after its disk has stalled: the limit for a sync, the
// remaining support, and the clock error.
const stalledDiskGrace = 2*support.SupportIdleDuration + support.SupportIdleInterval + 100*time.Millisecond

// For slowSyncMemory after a slow sync, the grace period grows by twice the duration of that sync, which counts as at
// most maxSlowSync. See support.Requester.RecordSyncDuration.
const (
	slowSyncMemory = 5 * time.Second
	maxSlowSync    = 2 * time.Second
)

// checkStalledDisk checks that a node whose disk has stalled does not lead.
func (r *rules) checkStalledDisk(p *process, id base.RangeID) {
	s, grace := p.node.slow, stalledDiskGrace
	if s.stalledSince-s.slowSyncAt < slowSyncMemory {
		grace += 2 * s.slowSync
	}
	if s.syncStalls == 0 || r.world.now-s.stalledSince <= grace {
		return
	}
	if st, _ := p.driver.Status(id); !st.LeasePermanent { // a permanent lease means that no other node could lead
		r.world.violate("no leader with a stalled disk", "%s holds a lease of %s, but its disk has been stalled for %s",
			p.node.id, id, r.world.now-s.stalledSince)
	}
}
