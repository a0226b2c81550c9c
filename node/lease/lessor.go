// Package lease implements etcd's client leases (docs/design/client-leases.md). The record of a lease is stored in one
// range, its anchor range, and the lease is attached to every other range in which it has keys. The package has three
// parts:
//
//   - Leases serves this node's clients.
//   - Coordinator sequences the steps of operations that involve several ranges.
//   - Lessor tracks the leases of the ranges that this node leads. It answers what only a leader knows, such as the
//     remaining time of a lease, and revokes expired leases.
//
// The Lessor drives one state machine of meta/lessor per range. The state machine makes the decisions, and starts once
// the range has applied an entry of the leader's term. By then the store has everything that earlier leaders
// acknowledged, and reports all later changes. A revocation enters the log in the term in which it was decided, or not
// at all. Queries are answered, and leases expire, only while this node holds the range's leader lease.
//
// A range without client leases costs nothing. A range with client leases is stepped a few times a second, and does not
// hibernate, because its leader lease must be valid when a client lease expires.
package lease

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// Cluster reaches the other ranges of a lease. Leases implements it.
type Cluster interface {
	// EndLease detaches a lease that is ending from the ranges where it may hold keys, and ends it.
	EndLease(ctx context.Context, ks base.KeyspaceID, ending *kvpb.LeaseRevokeResponse) (revision int64, err error)
	// SinceCreation returns the microseconds since the cluster was created.
	SinceCreation() int64
}

// Config configures a Lessor.
type Config struct {
	Store   *store.Store
	Cluster Cluster
	Logger  *slog.Logger
	// HibernateAfter is the time after which the store hibernates idle ranges; 0: store.HibernateAfter.
	HibernateAfter time.Duration
}

// EnsureDefaults sets fields that are empty.
func (c *Config) EnsureDefaults() {
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.HibernateAfter == 0 {
		c.HibernateAfter = store.HibernateAfter
	}
}

// Lessor tracks and expires the client leases of the ranges that this node leads. It is safe for concurrent use.
type Lessor struct {
	cfg         Config
	wake        chan struct{} // capacity 1
	revokeSlots chan struct{} // semaphore for leases that are being ended in several ranges
	ctx         context.Context
	cancel      context.CancelFunc
	wg          sync.WaitGroup

	mu               sync.RWMutex
	leaderships      map[base.RangeID]*leadership // by range, for all ranges led here
	busy             map[base.RangeID]*leadership // the leaderships that have leases, or have yet to read them
	stopped          bool
	numAwaitingEntry atomic.Int64 // number of leaderships that wait for the first entry of their term

	expired, renewed atomic.Uint64
}

// NewLessor returns a Lessor. It accepts reports of changes at once; Start runs it.
func NewLessor(cfg Config) *Lessor {
	cfg.EnsureDefaults()
	ctx, cancel := context.WithCancel(context.Background())
	return &Lessor{
		cfg:         cfg,
		wake:        make(chan struct{}, 1),
		revokeSlots: make(chan struct{}, maxParallelRevokes),
		ctx:         ctx,
		cancel:      cancel,
		leaderships: make(map[base.RangeID]*leadership),
		busy:        make(map[base.RangeID]*leadership),
	}
}

// Start runs the Lessor until Stop.
func (l *Lessor) Start() { l.wg.Go(l.run) }

// Stop stops the Lessor. The next leader of a range finishes any interrupted revocation.
func (l *Lessor) Stop() {
	l.mu.Lock()
	l.stopped = true
	l.mu.Unlock()
	l.cancel()
	l.wg.Wait()
}

// spawn runs f in a goroutine that Stop waits for. It returns false if the Lessor is stopped.
func (l *Lessor) spawn(f func()) bool {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if l.stopped {
		return false
	}
	l.wg.Go(f)
	return true
}

// Counts has statistics about the client leases of the ranges led here.
type Counts struct {
	Leases           int    // current number of leases
	Expired, Renewed uint64 // since the start: expired leases, and keep-alives
}

// Counts returns the current statistics.
func (l *Lessor) Counts() Counts {
	c := Counts{Expired: l.expired.Load(), Renewed: l.renewed.Load()}
	for _, h := range l.busyLeaderships() {
		c.Leases += h.len()
	}
	return c
}

// busyLeaderships returns the leaderships that have to be stepped, by range ID.
func (l *Lessor) busyLeaderships() []*leadership {
	l.mu.RLock()
	defer l.mu.RUnlock()
	leaderships := make([]*leadership, 0, len(l.busy))
	for _, h := range l.busy {
		leaderships = append(leaderships, h)
	}
	slices.SortFunc(leaderships, func(a, b *leadership) int { return cmp.Compare(a.id, b.id) })
	return leaderships
}

// markBusy adds a leadership to those that are stepped.
func (l *Lessor) markBusy(h *leadership) {
	l.mu.Lock()
	if l.leaderships[h.id] == h {
		l.busy[h.id] = h
	}
	l.mu.Unlock()
	l.signal()
}

// markIdle removes a leadership from those that are stepped, unless it has something to do again.
func (l *Lessor) markIdle(h *leadership) {
	l.mu.Lock()
	defer l.mu.Unlock()
	assert.Debug(l.busy[h.id] == nil || l.busy[h.id] == l.leaderships[h.id],
		"a leadership that has ended is still stepped")
	if l.busy[h.id] == h && h.idle() {
		delete(l.busy, h.id)
	}
}

func (l *Lessor) leadership(id base.RangeID) *leadership {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.leaderships[id]
}

// OnReplicaChanged implements store.ReplicaObserver.
func (l *Lessor) OnReplicaChanged(c raftgroup.StateChange) {
	leads := c.Role == raftgroup.Leader && !c.Destroyed
	l.mu.Lock()
	defer l.mu.Unlock()
	h := l.leaderships[c.Range]
	if h != nil && leads && h.term == c.Term {
		return
	}
	if h != nil {
		assert.Debug(c.Destroyed || c.Term >= h.term, "a leadership is ended by a report from an earlier term")
		if h.finish() == elected {
			l.numAwaitingEntry.Add(-1)
		}
		delete(l.leaderships, c.Range)
		delete(l.busy, c.Range)
	}
	if leads && base.KeyspaceID(c.Descriptor.GetKeyspaceId()) >= base.KeyspaceDefault {
		h = &leadership{id: c.Range, keyspace: base.KeyspaceID(c.Descriptor.GetKeyspaceId()), term: c.Term}
		l.leaderships[h.id], l.busy[h.id] = h, h
		l.numAwaitingEntry.Add(1)
		l.signal()
	}
}

// OnApplied implements store.ApplyObserver. The entry may be the first of a leader's term, and it may have changed
// leases.
func (l *Lessor) OnApplied(a store.Applied) {
	changed := len(a.Leases) > 0 || a.LeasesMoved
	if !changed && l.numAwaitingEntry.Load() == 0 {
		return // nearly always
	}
	h := l.leadership(a.Range)
	switch {
	case h == nil: // this node does not lead the range, and would read the leases after an election
	case changed && h.onChanges(a.Leases, a.LeasesMoved, l.cfg.Store.Now()):
		l.markBusy(h)
	case h.state.Load() == elected:
		l.signal()
	}
}

func (l *Lessor) signal() {
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// step does the work that is due for all leaderships. It returns the time of the next step, unless a change is reported
// earlier.
func (l *Lessor) step() base.Instant {
	next := base.Never
	for _, h := range l.busyLeaderships() {
		next = min(next, l.stepLeadership(h))
	}
	return next
}

// run steps the leaderships when they are due.
func (l *Lessor) run() {
	timer := time.NewTimer(time.Hour)
	defer timer.Stop()
	for {
		next := l.step()
		if next == base.Never {
			timer.Stop() // until a change is reported
		} else {
			timer.Reset(max(0, next.Sub(l.cfg.Store.Now())))
		}
		select {
		case <-l.ctx.Done():
			return
		case <-l.wake:
		case <-timer.C:
		}
	}
}
