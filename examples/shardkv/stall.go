package shardkv

import (
	"time"

	"github.com/cairndb/cairn/shard"
)

// If a write needs all voters (shard.Mode.All), one silent follower stops the shard. The leader must not give up on
// that follower alone. It reports the follower as stalled, and Cairn calls Lead or Confirm with fewer voters.

// awaited is a voter whose acknowledgement the leader waits for. The voter may never have connected.
type awaited struct {
	synced  uint64    // the offset that it has acknowledged
	since   time.Time // when the wait began, or when synced last grew
	stalled bool
}

// trackStalls updates the voters that the leader waits for, and notifies Cairn if one has stalled or recovered.
func (r *replica) trackStalls() {
	l, now := r.leader, time.Now()
	waits := r.assignment.Mode.All && len(l.writes)+l.calls > 0
	if !waits && len(l.awaited) == 0 {
		return
	}
	previous := l.awaited
	l.awaited = map[uint64]awaited{}
	for _, m := range r.assignment.Members {
		synced := r.syncedOffset(m)
		if waits && m.Voter && m.Replica != r.assignment.Replica && synced < r.meta.Last.Offset {
			a, ok := previous[m.Replica]
			if !ok || synced > a.synced {
				a = awaited{synced: synced, since: now}
			}
			a.stalled = now.Sub(a.since) >= shard.StallTimeout
			if !a.stalled {
				r.trackStallsSoon()
			}
			l.awaited[m.Replica] = a
		}
		if l.awaited[m.Replica].stalled != previous[m.Replica].stalled {
			r.notifyCairn()
		}
	}
}

// trackStallsSoon calls trackStalls after stallInterval, unless such a call is already due.
func (r *replica) trackStallsSoon() {
	l := r.leader
	if l.stallCheckDue {
		return
	}
	l.stallCheckDue = true
	time.AfterFunc(stallInterval, func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		l.stallCheckDue = false
		if r.leader == l && r.db.ctx.Err() == nil {
			r.trackStalls()
		}
	})
}

// isOverdue reports whether a follower has taken too long to acknowledge the latest records to count as caught up.
func (r *replica) isOverdue(f *follower) bool {
	limit := maxLag
	if r.assignment.Mode.All {
		limit = shard.StallTimeout // otherwise Cairn would make a stalled follower a voter again
	}
	return !f.sentAt.IsZero() && time.Since(f.sentAt) >= limit
}

// isCaughtUp reports whether a follower, which may be nil, acknowledges records as fast as they come.
func (r *replica) isCaughtUp(f *follower) bool { return f != nil && f.caughtUp && !r.isOverdue(f) }
