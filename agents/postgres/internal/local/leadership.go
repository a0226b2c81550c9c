package local

import (
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/shard"
)

// Leadership is what the other parts of the agent know about a primary during one epoch. Only the primary changes it.
type Leadership struct {
	Epoch    shard.Epoch
	HasLease func() bool

	Members     atomic.Pointer[shard.Copy]
	LeasedAt    atomic.Pointer[time.Time] // when the watchdog last saw the lease; nil: never
	Established atomic.Bool               // a quorum has the first WAL record of this epoch, so clients may be served
	HasModule   atomic.Bool               // the server has loaded the module, so it fences itself
	DiskHung    atomic.Bool               // see watchDisk
}

// IsEstablishedAt reports whether the copy has completed Lead at an epoch. l may be nil.
func (l *Leadership) IsEstablishedAt(e shard.Epoch) bool {
	return l != nil && l.Epoch == e && l.Established.Load()
}

// FailoverAfter returns the group's failover_after: how long the other nodes wait before they replace this primary. l
// may be nil.
func (l *Leadership) FailoverAfter() time.Duration {
	if l == nil {
		return 0
	}
	return l.Members.Load().FailoverAfter()
}

// Serves reports whether clients should use the primary. It stays true for up to failover_after after the lease has
// lapsed, so that a load balancer keeps the sessions that are blocked until the lease returns.
func (l *Leadership) Serves() bool {
	if l == nil || !l.Established.Load() {
		return false
	}
	leasedAt := l.LeasedAt.Load()
	return l.HasLease() || leasedAt != nil && time.Since(*leasedAt) < l.FailoverAfter()
}

// Leadership returns the present term of the primary, or nil unless the primary's task is running.
func (in *Instance) Leadership() *Leadership { return in.leadership.Load() }

// BeginLeadership publishes the term of a primary whose task is about to start.
func (in *Instance) BeginLeadership(term *Leadership) { in.leadership.Store(term) }

// EndLeadership withdraws the term of a primary whose task is ending.
func (in *Instance) EndLeadership() { in.leadership.Store(nil) }

// UpdateSelfStandby starts or stops the session.SelfStandby of a primary, as the members of c require.
func (in *Instance) UpdateSelfStandby(c shard.Copy) { in.self.Update(in.dialer, c) }

// StopSelfStandby stops the session.SelfStandby, so that it acknowledges no more commits.
func (in *Instance) StopSelfStandby() { in.self.Stop() }
