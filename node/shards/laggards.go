package shards

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// laggards finds the followers that lag and make no progress, although their storages may report no fault. A firewall
// between two databases is an example. Only the leader knows that a follower lags, and only the follower knows whether
// its data grows, so the leader asks. A follower that lags for a moment causes no message.
type laggards struct {
	copy       *copyState
	successors *successors

	lags map[base.ReplicaID]*lag // guarded by copy.mu
}

// lag is what the leader knows about a follower since it has fallen behind.
type lag struct {
	position   leadership.Position // the highest one
	bytes      int64               // the greatest size of the follower's data
	bytesLeft  int64               // the least that the leader's storage has reported; 0 if it has reported nothing
	advancedAt time.Time           // when one of these has last improved
	askedAt    time.Time
	stuck      bool
}

// stuck implements Shards.Stuck. It starts the questions that are due, and does not wait for their answers.
func (l *laggards) stuck(d *metapb.RangeDescriptor, lagging []base.ReplicaID) (nodes []base.NodeID) {
	c := l.copy
	var due []*metapb.Replica
	c.mu.Lock()
	previous, now := l.lags, time.Now()
	l.lags = nil
	for _, id := range lagging {
		r := desc.Replica(d, id)
		if r == nil || !l.shouldCatchUp(d, r) {
			continue
		}
		g := previous[id]
		if g == nil {
			g = &lag{advancedAt: now, askedAt: now}
		}
		if l.lags == nil {
			l.lags = map[base.ReplicaID]*lag{}
		}
		l.lags[id] = g
		if now.Sub(g.askedAt) >= lagInterval {
			g.askedAt = now
			due = append(due, r)
		}
		if g.stuck {
			nodes = append(nodes, base.NodeID(r.NodeId))
		}
	}
	c.mu.Unlock()
	for _, r := range due {
		// The heartbeat reports the fault of a whole storage.
		if c.group.peers.obstacle(base.NodeID(r.NodeId), now.Add(-lagInterval)) == "" {
			c.host.spawn(func() { l.onAnswer(r, l.successors.ask(c.host.ctx, r, false /* toLead */)) })
		}
	}
	slices.Sort(nodes)
	return nodes
}

// shouldCatchUp reports whether a follower lags although its leader serves and its node is up. copy.mu is held.
func (l *laggards) shouldCatchUp(d *metapb.RangeDescriptor, r *metapb.Replica) bool {
	c := l.copy
	return c.serving.Load() != nil && !d.Shard.Paused && !c.status.FollowersOutdated &&
		!follower(&c.status, r).CaughtUp && c.host.store.SupportedBy(base.NodeID(r.NodeId))
}

// onAnswer compares a follower's answer with its earlier ones. resp is nil if the follower has not answered.
func (l *laggards) onAnswer(r *metapb.Replica, resp *nodepb.CheckCopyResponse) {
	c := l.copy
	c.mu.Lock()
	defer c.mu.Unlock()
	g := l.lags[base.ReplicaID(r.ReplicaId)]
	if g == nil {
		return
	}
	if g.advance(resp, follower(&c.status, r).BytesLeft) {
		g.advancedAt = time.Now()
	}
	g.stuck = time.Since(g.advancedAt) >= stuckTimeout
}

// advance records the figures that have improved, and reports whether the follower makes progress.
func (g *lag) advance(resp *nodepb.CheckCopyResponse, bytesLeft int64) bool {
	advanced := isProgressing(resp.GetOfCopy()) || isProgressing(resp.GetOfStorage())
	if position := leadership.PositionOf(resp.GetPosition()); position.Compare(g.position) > 0 {
		g.position, advanced = position, true
	}
	if resp.GetBytes() > g.bytes {
		g.bytes, advanced = resp.GetBytes(), true
	}
	if bytesLeft > 0 && (g.bytesLeft == 0 || bytesLeft < g.bytesLeft) {
		g.bytesLeft, advanced = bytesLeft, true
	}
	return advanced
}

// onLeadershipLost forgets the followers. copy.mu is held.
func (l *laggards) onLeadershipLost() { l.lags = nil }
