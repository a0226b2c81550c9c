package lease

import (
	"context"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/lessor"
	"github.com/cairndb/cairn/raftgroup"
)

// leadership is one term in which this node leads a range.
type leadership struct {
	id       base.RangeID
	keyspace base.KeyspaceID
	term     uint64

	state atomic.Int32 // elected, leading or ended

	mu             sync.Mutex
	core           *lessor.Lessor // nil until the leases were read
	reading        bool           // the leases are being read; changes reported meanwhile may be newer
	pendingChanges []apply.LeaseChange
	needsReload    bool          // a split or merge has moved leases, so all must be read again
	keptAwake      base.Instant  // last call of KeepAwake
	leaseEnded     chan struct{} // closed when the next lease ends; nil if no request waits for that
	checkpointed   chan struct{} // closed when the next checkpoint is applied; nil if no request waits for that
	loadedAt       base.Instant  // when the leases were last read
}

// States of a leadership.
const (
	elected int32 = iota // has not applied an entry of its term yet
	leading
	ended
)

func (h *leadership) len() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.core == nil {
		return 0
	}
	return h.core.Len()
}

// idle reports whether there is nothing to do before the next change.
func (h *leadership) idle() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.state.Load() == ended || h.core != nil && h.core.Len() == 0 && !h.needsReload
}

// onChanges applies changes of leases, or buffers them while the leases are being read. moved is set if a split or
// merge has moved leases. It reports whether the leadership may have been idle, and now has work.
func (h *leadership) onChanges(changes []apply.LeaseChange, moved bool, now base.Instant) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	assert.Debug(h.core == nil || h.reading || len(h.pendingChanges) == 0,
		"buffered changes of leases were not applied after the load")
	h.needsReload = h.needsReload || moved
	if moved {
		h.notifyEnd()
	}
	if h.core == nil || h.reading {
		h.pendingChanges = append(h.pendingChanges, changes...)
	}
	if h.core == nil {
		return false // a leadership whose leases were not read yet is never idle
	}
	before := h.core.Len()
	h.applyChanges(changes, now)
	return moved || before == 0 && h.core.Len() > 0
}

func (h *leadership) applyChanges(changes []apply.LeaseChange, now base.Instant) {
	for _, c := range changes {
		if c.Removed {
			h.core.Remove(c.Lease.Id, c.Lease.GrantedRevision)
			h.notifyEnd()
		} else {
			h.core.Put(c.Lease, now)
		}
	}
}

// nextEnd returns a channel that is closed when a lease of the range ends or moves to another range, or when this node
// stops leading the range. It returns nil if this node does not lead it.
func (l *Lessor) nextEnd(id base.RangeID) <-chan struct{} {
	h := l.leadership(id)
	if h == nil {
		return nil
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.leaseEnded == nil {
		h.leaseEnded = make(chan struct{})
	}
	return h.leaseEnded
}

// notifyEnd wakes the requests that wait for the end of a lease. h.mu must be held.
func (h *leadership) notifyEnd() {
	if h.leaseEnded != nil {
		close(h.leaseEnded)
		h.leaseEnded = nil
	}
}

// finish ends the leadership and returns its previous state.
func (h *leadership) finish() (previous int32) {
	previous = h.state.Swap(ended)
	h.mu.Lock()
	defer h.mu.Unlock()
	h.notifyEnd()
	h.notifyCheckpoint()
	return previous
}

// stepLeadership loads the leases of a range if necessary, and revokes the expired ones. It returns the time of the
// next step, if no change is reported before.
func (l *Lessor) stepLeadership(h *leadership) base.Instant {
	if h.state.Load() == elected {
		view, err := l.cfg.Store.LoadView(h.id)
		if err != nil {
			return l.cfg.Store.Now().Add(lessor.LeaseRevokeRetry)
		}
		if view == nil || view.AppliedTerm != h.term {
			return base.Never // until OnApplied reports an entry of the term, or OnReplicaChanged another leader
		}
	}
	h.mu.Lock()
	mustLoad := h.core == nil || h.needsReload
	h.mu.Unlock()
	if mustLoad {
		if err := l.loadLeases(h); err != nil {
			l.cfg.Logger.Error("cannot read the leases of a range", "range", h.id, "error", err)
			return l.cfg.Store.Now().Add(lessor.LeaseRevokeRetry)
		}
		if h.state.CompareAndSwap(elected, leading) {
			l.numAwaitingEntry.Add(-1)
			assert.Debug(l.numAwaitingEntry.Load() >= 0,
				"a leadership was not counted while it waited for its first entry")
		}
	}
	if h.state.Load() != leading {
		return base.Never
	}
	return l.revokeExpired(h)
}

// loadLeases loads the leases of a range from the store. Changes that are reported meanwhile are applied again
// afterwards. That is safe, because applying the changes twice, in order, has the same result as applying them once.
func (l *Lessor) loadLeases(h *leadership) error {
	h.mu.Lock()
	h.reading, h.needsReload = true, false
	core := h.core
	h.mu.Unlock()
	if core == nil {
		clock, err := l.cfg.Store.ClientLeaseClock(h.id)
		if err != nil {
			return err
		}
		core = lessor.New(l.cfg.Store.Now(), clock)
	}
	for from := int64(0); ; {
		page, next, err := l.cfg.Store.ClientLeases(h.id, from, leaseQueryIDs)
		if err != nil {
			h.mu.Lock()
			h.needsReload = true
			h.mu.Unlock()
			return err
		}
		h.mu.Lock()
		if view := l.cfg.Store.View(h.id); view != nil {
			core.SetRecovery(view.Descriptor.Recovery)
		}
		core.Load(page, l.cfg.Store.Now())
		// Queries see the page at once, and it may contain a lease that was revoked after the page was read.
		if h.core != nil {
			h.applyChanges(h.pendingChanges, l.cfg.Store.Now())
		}
		h.mu.Unlock()
		from = next
		if next == 0 {
			break
		}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	assert.Debug(h.reading, "changes of leases were not buffered during the load")
	assert.Debug(h.core == nil || h.core == core, "a reload discards the deadlines of the leases")
	h.core, h.loadedAt = core, l.cfg.Store.Now()
	h.applyChanges(h.pendingChanges, l.cfg.Store.Now())
	h.pendingChanges, h.reading = nil, false
	if view := l.cfg.Store.View(h.id); view != nil {
		core.Retain(func(id int64) bool { return desc.Contains(view.Descriptor, h.keyspace, eval.LeaseAnchor(id)) })
	}
	return nil
}

// revokeExpired revokes the expired leases of a range. It returns the time of the next step.
func (l *Lessor) revokeExpired(h *leadership) base.Instant {
	until, held := l.renewableUntil(h)
	h.mu.Lock()
	now := l.cfg.Store.Now()
	revokes, next := h.core.Step(now, until)
	checkpoint := h.core.Checkpoint()
	assert.Debug(held || len(revokes) == 0 && checkpoint == nil,
		"a node without the leader lease expires or shortens client leases")
	if !held && now.Sub(h.loadedAt) < lessor.LessorInterval {
		next = min(next, now.Add(lessor.MinStepInterval)) // a new leader is about to get its lease, and time to count
	}
	n := h.core.Len()
	keepAwake := n > 0 && (!held || now.Sub(h.keptAwake) >= l.cfg.HibernateAfter/4)
	if keepAwake {
		h.keptAwake = now
	}
	h.mu.Unlock()
	if keepAwake {
		l.cfg.Store.KeepAwake(h.id)
	}
	l.proposeCheckpoint(h, checkpoint)
	for _, r := range revokes {
		l.revoke(h, r)
	}
	if n == 0 {
		l.markIdle(h)
		return next
	}
	// Step again in time to call KeepAwake. A hibernated range has no visible leader lease, so its client leases would
	// not expire.
	return min(next, now.Add(l.cfg.HibernateAfter/4))
}

// renewableUntil returns the end of the leader lease, and whether this node holds it. until is 0 while keep-alives are
// refused, so that this time does not count against the client leases.
func (l *Lessor) renewableUntil(h *leadership) (until base.Instant, held bool) {
	lease, held := l.cfg.Store.Lease(h.id)
	if !held || lease.Term() != h.term {
		return 0, false
	}
	if view := l.cfg.Store.View(h.id); view == nil || desc.IsFrozen(view.Descriptor) {
		return 0, true
	}
	return lease.Until(), true
}

// revoke proposes the revocation of a lease. The proposal is dropped if the Raft term has changed, because another
// leader may have renewed the lease.
func (l *Lessor) revoke(h *leadership, r lessor.Revoke) {
	cmd := &kvpb.Command{
		NowMicros: l.cfg.Cluster.SinceCreation(), DeleteBytes: uint64(apply.DeleteBytes),
		Body: &kvpb.Command_LeaseRevoke{LeaseRevoke: &kvpb.LeaseRevoke{Id: r.ID, GrantedRevision: r.Granted}},
	}
	data, err := proto.Marshal(cmd)
	if err != nil {
		l.onRevokeFailed(h, r, err)
		return
	}
	p := raftgroup.Proposal{Range: h.id, Data: data, Term: h.term}
	l.cfg.Store.Enqueue(p, l.cfg.Store.Now().Add(base.RequestTimeout), func(m proto.Message, err error) {
		switch {
		case IsNotFound(err): // another request has already revoked the lease
			h.mu.Lock()
			h.core.Remove(r.ID, r.Granted)
			h.notifyEnd()
			h.mu.Unlock()
		case err != nil:
			l.onRevokeFailed(h, r, err)
		default:
			l.expired.Add(1)
			if resp := m.(*kvpb.LeaseRevokeResponse); !resp.Ended {
				l.finishRevocation(h, r, resp)
			}
		}
		l.signal() // other leases may wait for their turn
	})
}

// finishRevocation finishes the revocation of a lease that may hold keys in several ranges.
func (l *Lessor) finishRevocation(h *leadership, r lessor.Revoke, ending *kvpb.LeaseRevokeResponse) {
	l.spawn(func() {
		// The revocation is retried after this time.
		ctx, cancel := context.WithTimeout(l.ctx, lessor.RevokeTimeout)
		defer cancel()
		select {
		case l.revokeSlots <- struct{}{}:
			defer func() { <-l.revokeSlots }()
		case <-ctx.Done():
			return
		}
		if _, err := l.cfg.Cluster.EndLease(ctx, h.keyspace, ending); err != nil && l.ctx.Err() == nil {
			l.onRevokeFailed(h, r, err)
		}
		l.signal()
	})
}

// onRevokeFailed schedules another attempt to revoke a lease, if this node still leads the range then.
func (l *Lessor) onRevokeFailed(h *leadership, r lessor.Revoke, err error) {
	l.cfg.Logger.Debug("cannot revoke a lease; trying again", "range", h.id, "lease", r.ID, "error", err)
	h.mu.Lock()
	h.core.Failed(r, l.cfg.Store.Now())
	h.mu.Unlock()
}
