package router

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
)

// outages records, for each range, how long this node has been unable to reach its leader. During an election, requests
// wait for the next leader. If none appears, this node may be partitioned, and clients are better served elsewhere.
// After a timeout, the router therefore refuses the waiting requests. It does so before anything is proposed, so
// clients can safely retry them at another node.
type outages struct {
	count  atomic.Int64 // number of ranges, so that the successful path takes no lock
	mu     sync.Mutex
	ranges map[base.RangeID]*outage
}

type outage struct {
	since base.Instant // first time that no leader was reached
	seen  base.Instant // last time that no leader was reached
}

// record notes that no leader of a range was reached, and returns the start of the outage. continuous means that the
// local replica has had no leader since the previous call. Without that knowledge, a long gap between two calls starts
// a new outage.
func (o *outages) record(id base.RangeID, now base.Instant, continuous bool) base.Instant {
	o.mu.Lock()
	defer o.mu.Unlock()
	assert.Debug(o.count.Load() == int64(len(o.ranges)), "the count of outages is outdated")
	p := o.ranges[id]
	if p == nil {
		if len(o.ranges) >= base.MaxCachedDescriptors {
			clear(o.ranges) // requests that still reach no leader record it again
		}
		p = &outage{since: now}
		o.ranges[id] = p
		o.count.Store(int64(len(o.ranges)))
	} else if !continuous && now.Sub(p.seen) > 2*base.RetryMax {
		p.since = now
	}
	p.seen = now
	return p.since
}

// recordEnd records that a leader of a range was reached.
func (o *outages) recordEnd(id base.RangeID) {
	if o.count.Load() == 0 {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	delete(o.ranges, id)
	o.count.Store(int64(len(o.ranges)))
}

// missingLeader returns the range whose leader a failed attempt did not reach: the requested range, or a range of the
// index.
func missingLeader(err error) (base.RangeID, bool) {
	var notLeader *base.NotLeader
	if errors.As(err, &notLeader) {
		return notLeader.Range, true
	}
	var notFound *route.NoRange
	if errors.As(err, &notFound) && notFound.Keyspace == base.KeyspaceRoot {
		return base.RangeRoot, true // no node returned its descriptor
	}
	return 0, false
}

// leaderOverdue reports whether the leader that a failed attempt needed has been unreachable for so long that the
// request should be refused.
func (r *Router) leaderOverdue(err error) bool {
	id, ok := missingLeader(err)
	if !ok {
		return false
	}
	now := r.store.Now()
	failoverAfter := r.store.FailoverAfter(base.KeyspaceID(r.routes.byID(id).GetKeyspaceId()))
	if r.isolated(id) {
		local := r.localReplica(id)
		gaveUp := local.Initialized && local.Leader == 0
		if gaveUp { // the replica has already waited for failover_after
			failoverAfter = 0
		}
		return now.Sub(r.outages.record(id, now, gaveUp)) >= isolatedTimeout+failoverAfter
	}
	since := r.outages.record(id, now, false /* continuous */)
	return now.Sub(since) >= max(noLeaderTimeout, isolatedTimeout+failoverAfter)
}

// ReachesQuorum reports whether most voters of the range that holds key, or of the root range, answer this node. It
// does not block, and counts a voter as answering until a ping has timed out.
func (r *Router) ReachesQuorum(ks base.KeyspaceID, key []byte) bool {
	for _, d := range []*metapb.RangeDescriptor{r.routes.find(ks, key), r.routes.byID(base.RangeRoot)} {
		r.pingReplicas(d)
		if d != nil && !r.majoritySilent(d) {
			return true
		}
	}
	return false
}

// isolated reports whether this node is cut off: most voters of the range do not answer it, and neither do most voters
// of the root range. If only the range's voters are silent, or the root range is unknown, the range may just have
// moved, which a lookup in the index will show.
func (r *Router) isolated(id base.RangeID) bool {
	if !r.majoritySilent(r.routes.byID(id)) {
		return false
	}
	root := r.routes.byID(base.RangeRoot)
	r.pingReplicas(root)
	return r.majoritySilent(root)
}

// pingReplicas pings the other nodes of a range, because this node may have no other traffic that would show their
// silence. d may be nil.
func (r *Router) pingReplicas(d *metapb.RangeDescriptor) {
	for _, replica := range d.GetReplicas() {
		if n := base.NodeID(replica.NodeId); n != r.cfg.Node {
			r.ping(n)
		}
	}
}

// majoritySilent reports whether most voters of a range are known not to answer this node.
func (r *Router) majoritySilent(d *metapb.RangeDescriptor) bool {
	voters, reached := 0, 0
	for _, replica := range d.GetReplicas() {
		if replica.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			continue
		}
		voters++
		if n := base.NodeID(replica.NodeId); n == r.cfg.Node || r.responsive(n) {
			reached++
		}
	}
	return voters > 0 && reached <= voters/2
}
