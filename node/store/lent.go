package store

import (
	"sync"
	"time"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/raftgroup"
)

// lenders lends leader leases to storage agents in other processes. A loan lets an agent act as the leader of a shard
// until a deadline, without asking this node (meta/shards/leadership).
type lenders struct {
	// These two fields do not change after the store has started.
	byGroup     map[string]*Lender
	oldLoansEnd base.Instant // when all loans that this node made before its restart have expired

	mu sync.Mutex // guards all lenders, and changes of replica.lease
}

// Lender lends the store's leases to one storage agent. It wraps a leadership.Lender, and tells it about the lease
// changes of the loops. See that type for details of the methods. Lender is safe for concurrent use.
type Lender struct {
	store    *Store
	due      chan struct{} // capacity 1
	core     *leadership.Lender
	attached bool
}

// NewLender returns the lender for the agent of a shard group. It must be called before Start.
func (s *Store) NewLender(group string) *Lender {
	all := &s.supports.lenders
	if s.cfg.Incarnation > 1 {
		all.oldLoansEnd = s.cfg.LockedAt.Add(leadership.MaxLoan)
	}
	all.byGroup[group] = &Lender{store: s, due: make(chan struct{}, 1), core: leadership.NewLender()}
	return all.byGroup[group]
}

// LentUntil returns the time until which an agent may serve under a lease of a range, or 0.
func (s *Store) LentUntil(id base.RangeID) base.Instant { return s.supports.LentUntil(id) }

// Due returns a channel that signals when Next should be called at once, without waiting for the next renewal.
func (l *Lender) Due() <-chan struct{} { return l.due }

// Grant lends the lease of a range. It does nothing while the agent is detached.
func (l *Lender) Grant(id base.RangeID, right leadership.Right) {
	r := l.store.replica(id)
	l.update(func() {
		if r != nil && l.attached {
			l.core.Grant(id, right)
			l.onLease(id, r.lease.Load())
		}
	})
}

// Revoke ends a Grant.
func (l *Lender) Revoke(id base.RangeID) { l.update(func() { l.core.Revoke(id) }) }

// RevokeForHandOver is like Revoke, and tells the agent that no fault has ended the right.
func (l *Lender) RevokeForHandOver(id base.RangeID) {
	l.update(func() { l.core.RevokeForHandOver(id) })
}

// Next returns the next request to send to the agent, with a deadline on the store's clock, and the time until the
// following renewal.
func (l *Lender) Next() (req *agentpb.LendRequest, renewIn time.Duration) {
	now, renew := l.store.Now(), base.Never
	l.update(func() { req, renew = l.core.Next(now, l.store.supports) })
	return req, renew.Sub(now)
}

// OnAnswered records that the agent has applied the last request.
func (l *Lender) OnAnswered() { l.update(l.core.OnAnswered) }

// OnAttached records that the agent has connected.
func (l *Lender) OnAttached() { l.update(func() { l.attached = true }) }

// OnDetached records that the agent has disconnected.
func (l *Lender) OnDetached() {
	l.update(func() {
		l.attached = false
		l.core.OnDetached()
	})
}

func (l *Lender) update(f func()) {
	l.store.supports.lenders.mu.Lock()
	defer l.store.supports.lenders.mu.Unlock()
	f()
	l.signal()
}

func (l *Lender) signal() {
	if l.core.Due() {
		select {
		case l.due <- struct{}{}:
		default:
		}
	}
}

func (l *Lender) onLease(id base.RangeID, view *raftgroup.LeaseView) {
	if view == nil {
		l.core.OnLease(id, 0 /* term */, nil /* no lease */)
	} else {
		l.core.OnLease(id, view.Term, view)
	}
}

// publishLeases shows changed leases to readers and lenders. A lender sees all changes at once, so it never lends a
// lease that the same step has ended.
func (p *supports) publishLeases(changes ...raftgroup.LeaseChange) {
	if len(changes) > 0 && len(p.lenders.byGroup) > 0 {
		p.lenders.mu.Lock()
		defer p.lenders.mu.Unlock()
	}
	for _, c := range changes {
		if r := p.store.replica(c.Range); r != nil {
			assert.Debug(c.Lease == nil || c.Lease.Term >= r.leaseTerm(), "a lease replaces that of a later term")
			r.lease.Store(c.Lease)
		}
		for _, l := range p.lenders.byGroup {
			l.onLease(c.Range, c.Lease)
			l.signal()
		}
	}
}

// EndLease implements raftgroup.Supports.
func (p *supports) EndLease(id base.RangeID) { p.publishLeases(raftgroup.LeaseChange{Range: id}) }

// LentUntil implements raftgroup.Supports.
func (p *supports) LentUntil(id base.RangeID) (until base.Instant) {
	if len(p.lenders.byGroup) == 0 {
		return 0
	}
	p.lenders.mu.Lock()
	defer p.lenders.mu.Unlock()
	for _, l := range p.lenders.byGroup {
		until = max(until, l.core.LentUntil(id))
	}
	return max(until, p.lenders.oldLoansEnd)
}

// any reports whether a lease is lent to any agent.
func (all *lenders) any() bool {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, l := range all.byGroup {
		if l.core.Lends() {
			return true
		}
	}
	return false
}

// Detached implements raftgroup.Supports.
func (p *supports) Detached(group string) bool {
	p.lenders.mu.Lock()
	defer p.lenders.mu.Unlock()
	l := p.lenders.byGroup[group]
	return l != nil && !l.attached
}
