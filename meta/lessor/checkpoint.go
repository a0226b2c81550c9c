package lessor

import (
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// Checkpoints carry the remaining time of leases from one leader to the next. A range has a replicated lease clock,
// which is the time that its leaders have counted so far. The record of a lease may have an expiry on that clock. A
// checkpoint advances the clock, and so shortens all such leases without rewriting them.
//
// Invariant: a stored expiry is never earlier than the deadline of an acknowledged keep-alive. So the keep-alive of a
// lease that may have an expiry is acknowledged only after a checkpoint has removed the expiry. To keep that rare, a
// lease gets an expiry only if its client seems to have stopped, or if the leader is about to change.

// checkpoints is the lessor's state for checkpoints. Its times are values of Lessor.elapsed.
type checkpoints struct {
	recovery  uint64 // number of recoveries of the range
	number    uint64 // of the latest checkpoint
	pending   int    // number of checkpoints without an outcome
	electedAt time.Duration
	savedAt   time.Duration // time of the latest checkpoint
	scannedAt time.Duration
	cursor    int      // position in Lessor.alive at which the next scan starts
	outdated  []*lease // the leases in state expiryOutdated
}

// expiryState is what the lessor knows about the expiry in the record of a lease.
type expiryState uint8

const (
	expiryAbsent   expiryState = iota // the record has none, and no pending checkpoint can store one
	expiryStored                      // the deadline is stored, or a pending checkpoint stores it
	expiryUnknown                     // the record may have an expiry other than the deadline
	expiryOutdated                    // the lease was renewed, so the next checkpoint removes the expiry
	expiryRemoving                    // a pending checkpoint removes the expiry
)

// HasExpiry reports whether the record of a lease may have an expiry, now or after a pending checkpoint. If so, a
// renewal must not be acknowledged. Repeat KeepAlive after the next call of CheckpointDone.
func (l *Lessor) HasExpiry(id int64) bool {
	e := l.leases[id]
	return e != nil && e.expiry != expiryAbsent
}

// Checkpoint returns the checkpoint to propose after a Step, or nil. The caller proposes it for the lessor's term only,
// and then calls CheckpointDone.
func (l *Lessor) Checkpoint() *kvpb.LeaseCheckpoint {
	c := &l.checkpoints
	if !l.leaderLeaseHeld || c.pending > 0 {
		return nil
	}
	var idle []*lease
	clockIsDue := false
	if l.elapsed-c.scannedAt >= MinCheckpointInterval {
		c.scannedAt = l.elapsed
		idle, clockIsDue = l.scan(l.isIdle)
	}
	if len(idle)+len(c.outdated) == 0 && !clockIsDue {
		return nil
	}
	return l.newCheckpoint(idle)
}

// HandOver is like Checkpoint, before a transfer of the leadership. It stores the deadlines of all leases, up to
// maxCheckpointLeases. Its arguments are those of Step.
func (l *Lessor) HandOver(now, validUntil base.Instant) *kvpb.LeaseCheckpoint {
	l.advance(now, now < validUntil)
	if !l.leaderLeaseHeld || len(l.leases) == 0 {
		return nil
	}
	all, _ := l.scan(func(*lease) bool { return true })
	return l.newCheckpoint(all)
}

// CheckpointDone reports the outcome of a checkpoint. applied is false if the outcome is unknown.
func (l *Lessor) CheckpointDone(c *kvpb.LeaseCheckpoint, applied bool) {
	assert.Debug(l.checkpoints.pending > 0, "a checkpoint has two outcomes")
	l.checkpoints.pending--
	for _, item := range c.Leases {
		switch e := l.leases[item.Id]; {
		case e == nil || e.checkpoint != c.Clock.Checkpoint || e.expiry == expiryOutdated:
		case !applied:
			e.expiry = expiryUnknown
		case e.expiry == expiryRemoving:
			e.expiry = expiryAbsent
		}
	}
}

// SetRecovery sets the number of the range's recoveries. Call it before each Load, because a merge can raise it.
func (l *Lessor) SetRecovery(recovery uint64) { l.checkpoints.recovery = recovery }

// scan returns the selected leases whose deadlines are not stored. It also reports whether another lease needs the
// stored clock to advance. If there are many leases, it visits a part, and the next call continues there.
func (l *Lessor) scan(selected func(*lease) bool) (unsaved []*lease, clockIsDue bool) {
	c := &l.checkpoints
	for range min(len(l.alive), maxLeasesPerScan) {
		c.cursor = (c.cursor + 1) % len(l.alive)
		switch e := l.alive[c.cursor]; e.expiry {
		case expiryStored:
			clockIsDue = clockIsDue || l.elapsed-c.savedAt >= l.clockInterval(e)
		case expiryAbsent, expiryUnknown:
			if selected(e) {
				unsaved = append(unsaved, e)
			}
		}
		if len(unsaved) == maxCheckpointLeases {
			break
		}
	}
	return unsaved, clockIsDue
}

// isIdle reports whether a lease has gone without a keep-alive for long enough to store its deadline. etcd's clients
// renew a lease after a third of its TTL. The lessor cannot wait that long for the first keep-alive, because a series
// of short leaderships would then store nothing.
func (l *Lessor) isIdle(e *lease) bool {
	ttl := time.Duration(e.ttl) * time.Second
	used := ttl - (e.deadline - l.elapsed)
	if !e.renewed {
		return used >= MinCheckpointInterval/2
	}
	return used >= min(ttl/2, MaxCheckpointInterval)
}

// clockInterval returns how far the stored clock may lag for a lease. The interval is short early in a leadership, so
// that most of the time counts even if one leader fails after another.
func (l *Lessor) clockInterval(e *lease) time.Duration {
	ttl, tenure := time.Duration(e.ttl)*time.Second, l.elapsed-l.checkpoints.electedAt
	return min(ttl/checkpointsPerTTL, tenure/checkpointsPerTenure, MaxCheckpointInterval)
}

// newCheckpoint returns a checkpoint that stores the deadlines of the given leases, and removes outdated expiries.
func (l *Lessor) newCheckpoint(unsaved []*lease) *kvpb.LeaseCheckpoint {
	c := &l.checkpoints
	c.number++
	c.pending++
	c.savedAt = l.elapsed
	out := &kvpb.LeaseCheckpoint{Clock: &kvpb.LeaseClock{ElapsedNanos: int64(l.elapsed), Checkpoint: c.number}}
	add := func(e *lease, next expiryState, at time.Duration) {
		e.expiry, e.checkpoint = next, c.number
		item := &kvpb.CheckpointedLease{Id: e.id, GrantedRevision: e.grantNumber, ExpiresAtNanos: int64(at)}
		out.Leases = append(out.Leases, item)
	}
	n := min(len(c.outdated), maxCheckpointLeases)
	for _, e := range c.outdated[:n] {
		add(e, expiryRemoving, 0)
	}
	clear(c.outdated[:n])
	c.outdated = c.outdated[n:]
	for _, e := range unsaved {
		add(e, expiryStored, e.deadline)
	}
	return out
}

// restoreExpiry shortens a lease that has just been given its whole TTL.
func (l *Lessor) restoreExpiry(e *lease, stored *kvpb.LeaseExpiry, now base.Instant) {
	switch {
	case stored == nil:
	case stored.Recovery != l.checkpoints.recovery:
		e.expiry = expiryUnknown
	case stored.GetAtNanos() != 0:
		e.expiry, e.deadline = expiryStored, min(e.deadline, time.Duration(stored.GetAtNanos()))
	default:
		elapsed := l.elapsedAt(now)
		e.expiry, e.deadline = expiryUnknown, elapsed+min(e.deadline-elapsed, time.Duration(stored.GetRemainingNanos()))
	}
}

// onRenewed queues the removal of a renewed lease's expiry.
func (l *Lessor) onRenewed(e *lease) {
	e.renewed = true
	if e.expiry == expiryStored || e.expiry == expiryUnknown {
		e.expiry = expiryOutdated
		l.checkpoints.outdated = append(l.checkpoints.outdated, e)
	}
}
