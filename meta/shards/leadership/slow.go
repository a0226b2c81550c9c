package leadership

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Slow disks
//
// A follower whose disk is slow keeps acknowledging, so it never counts as stalled, but every write waits for it. Each
// node times a synced write of its database once a second, and reports to the leaders while these writes are slow.
// Unlike the delay of an acknowledgement, that time does not include the network, so a distant copy is not mistaken
// for a slow one.
//
// Such a copy leaves the in-sync set only if the leader's own disk is much faster. Otherwise the cause is probably the
// load, and the shard would lose redundancy for no gain.

// SyncTimes has the durations of the latest synced writes of one database. The zero value has none.
type SyncTimes struct {
	latest []time.Duration // oldest first; at most slowSyncs
	at     base.Instant    // when the last one ended
}

// Observe records a write that has just ended. It forgets the earlier ones if the database was idle in between.
func (s *SyncTimes) Observe(took time.Duration, now base.Instant) {
	if now.Sub(s.at)-took > slowDiskTTL {
		s.latest = nil
	}
	s.latest = append(s.latest, took)
	s.latest = s.latest[max(0, len(s.latest)-slowSyncs):]
	s.at = now
}

// Slow returns the duration of the quickest write if the disk counts as slow, and otherwise 0.
func (s *SyncTimes) Slow() time.Duration {
	if len(s.latest) < slowSyncs || slices.Min(s.latest) < slowSyncTime {
		return 0
	}
	return slices.Min(s.latest)
}

// Median returns the usual duration of a write, or 0 if there was none.
func (s *SyncTimes) Median() time.Duration {
	if len(s.latest) == 0 {
		return 0
	}
	return slices.Sorted(slices.Values(s.latest))[len(s.latest)/2]
}

// OnSlowDisk records that the node of another copy has reported SyncTimes.Slow. own is the SyncTimes.Median of this
// node.
func (c *Copy) OnSlowDisk(id base.ReplicaID, theirs, own time.Duration, now base.Instant) {
	if own > 0 && theirs >= slowDiskRatio*own {
		h := c.historyOf(id)
		h.syncTime, h.slowUntil = theirs, now.Add(slowDiskTTL)
	}
}

// isSlow reports whether another copy has a slow disk. It schedules a review for when that may change.
func (c *Copy) isSlow(f Facts, id base.ReplicaID) bool {
	return !c.scheduleUnlessDue(f, c.historyOf(id).slowUntil)
}

// slowCopy returns one copy with a slow disk that may leave the set, with the reason, or nil. Such a copy still works,
// so it stays while any other copy in the set is in doubt.
func (c *Copy) slowCopy(f Facts) (found map[base.ReplicaID]string) {
	if !f.HasLease || desc.SpareCopies(f.Descriptor) <= 0 {
		return nil
	}
	for _, r := range f.otherCopies() {
		switch p, h := f.Peers[idOf(r)], c.historyOf(idOf(r)); {
		case r.Sync == desc.Out:
		case c.isSlow(f, idOf(r)):
			reason := fmt.Sprintf("its disk is slow: a synced write takes %s", h.syncTime.Round(time.Millisecond))
			found = map[base.ReplicaID]string{idOf(r): reason}
		case p.Silent || p.Stalled || r.Sync == desc.Joining:
			return nil
		}
	}
	return found
}
