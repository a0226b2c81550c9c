package sim

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/raftgroup/support"
)

// checkLeases checks that at most one node holds a valid lease of a range at any moment of true time. It runs after
// every event of a node, since only an event can start a lease.
func (r *rules) checkLeases(p *process) {
	for _, info := range r.w.ranges {
		_, ok := p.store.Lease(info.id)
		r.checkLeaderLease(p, info.id, ok)
		if !ok {
			continue
		}
		r.w.count("range leases checked")
		r.checkStalledDisk(p, info.id)
		if r.leaseHolders[info.id] == p.n.id {
			continue
		}
		r.leaseHolders[info.id] = p.n.id
		r.w.count("range leases acquired")
		for _, o := range r.w.nodes {
			if o == p.n || o.process == nil || o.process.crashed {
				continue
			}
			if _, both := o.process.store.Lease(info.id); both {
				r.w.violate("one lease per range", "%s and %s both hold a valid lease of %s", o.id, p.n.id, info.id)
			}
		}
	}
}

// noLeaseGrace is the time for which a running leader may continue without a lease: two election timeouts, plus the
// timeout of a leadership transfer.
const noLeaseGrace = 5 * time.Second

// leaselessLeader records since when a leader has had no lease, and when that was last checked.
type leaselessLeader struct{ since, last time.Duration }

// checkLeaderLease checks that a leader without the support of a quorum steps down.
func (r *rules) checkLeaderLease(p *process, id base.RangeID, leased bool) {
	k := nodeRange{p.n.id, id}
	st, ok := p.store.State(id)
	// If only support frames are lost, a leader continues without a lease.
	net, nodes := r.w.net, len(r.w.nodes)
	mute := !net.connected(p.n.i, nodes, classSupport) && net.connected(p.n.i, nodes, classRaft)
	if !ok || leased || mute || st.Role != raftgroup.Leader {
		delete(r.leaderless, k)
		return
	}
	w, known := r.leaderless[k]
	if !known || r.w.now-w.last > 500*time.Millisecond { // or the process was paused
		w.since = r.w.now
	}
	w.last = r.w.now
	r.leaderless[k] = w
	if full, ok := p.driver.Status(id); ok && (full.LeaseLeft > 0 || full.LeasePermanent) {
		delete(r.leaderless, k) // a hibernated leader publishes no lease
		return
	}
	if w.since+noLeaseGrace < r.w.now {
		r.w.violate("leaders hold a lease", "%s leads %s at term %d without a lease for %s",
			p.n.id, id, st.Term, r.w.now-w.since)
	}
}

// stalledDiskGrace is the time for which a node may hold leases after its disk has stalled: the limit for a sync, the
// remaining support, and the clock error.
const stalledDiskGrace = 2*support.SupportIdleDuration + support.SupportIdleInterval + 100*time.Millisecond

// A disk that has just completed a slow sync gets time for two more of them: see support.Requester.SyncTook.
const (
	slowSyncMemory = 5 * time.Second
	maxSlowSync    = 2 * time.Second
)

// checkStalledDisk checks that a node whose disk has stalled does not lead.
func (r *rules) checkStalledDisk(p *process, id base.RangeID) {
	s, grace := p.n.slow, stalledDiskGrace
	if s.stalledSince-s.resumedAt < slowSyncMemory {
		grace += 2 * min(s.lastStall, maxSlowSync)
	}
	if s.syncStalls == 0 || r.w.now-s.stalledSince <= grace {
		return
	}
	if st, _ := p.driver.Status(id); !st.LeasePermanent { // otherwise no other node could lead
		r.w.violate("no leader with a stalled disk", "%s holds a lease of %s, but its disk has been stalled for %s",
			p.n.id, id, r.w.now-s.stalledSince)
	}
}
