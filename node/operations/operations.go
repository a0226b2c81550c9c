// Package operations stores operations, policies and configuration documents as records in `sys`, and drives the
// operations. One engine (engine.go) runs four drivers: for rollouts (rollouts.go), for restores and upgrades of
// shards (replacements.go), for operations that wait for a time (scheduled.go), and for the others (moves.go). All of
// them write through ledger.go.
//
// All state is in `sys`, so the managers of all nodes can work at the same time. An operation starts or ends in one
// transaction over its record and those of its nodes (see meta/operation); if two requests change the same record, one
// of them retries. On the leader of `sys`, the manager also determines the progress of operations from the stored
// descriptors and records it. The next leader continues from the records.
package operations

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/raftgroup"
)

// Config configures a Manager.
type Config struct {
	Node    base.NodeID
	Cluster Cluster
	Store   Store
	// Founders is the number of nodes that create the cluster together, or 0 if this node does not know it.
	Founders int
	// Status returns the status of all nodes and their ranges.
	Status func(context.Context) *clusterpb.StatusResponse
	// Targets returns the last answer to this node's heartbeats, or nil.
	Targets func() *metapb.Targets
	// Perform runs a scheduled transfer, drill or apply until it is done or ctx ends, and describes the result.
	Perform func(context.Context, *metapb.Scheduled) (outcome string, _ error)
	// Settle is the wait between reserving nodes for a hold and checking that they are safe to stop. It defaults to
	// operation.SettleTime.
	Settle     time.Duration
	Events     *events.Log     // nil: events are discarded
	Tracer     *tracing.Tracer // nil: operations are not traced
	UnixMicros func() int64    // wall clock
	Logger     *slog.Logger
}

// Manager manages operations and policies. Its methods are safe for concurrent use.
type Manager struct {
	cfg      Config
	ledger   *ledger
	surveyor surveyor

	forecasting chan struct{} // a semaphore that admits one call of WhatIf at a time

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu      sync.Mutex
	changed chan struct{} // closed when `sys` has changed on this node

	moves        *moveDriver
	rollouts     *rolloutDriver
	scheduled    *scheduleDriver
	replacements sync.Map // the IDs of the operations for which a replacementDriver runs
}

// New returns a manager. Start runs its loops.
func New(cfg Config) *Manager {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	cfg.Settle = cmp.Or(cfg.Settle, operation.SettleTime)
	ctx, cancel := context.WithCancel(context.Background())
	m := &Manager{
		cfg:         cfg,
		forecasting: make(chan struct{}, 1),
		ctx:         ctx,
		cancel:      cancel,
		changed:     make(chan struct{}),
	}
	m.ledger = &ledger{cfg: &m.cfg}
	m.surveyor = surveyor{cfg: &m.cfg}
	m.moves = &moveDriver{cfg: &m.cfg, ledger: m.ledger, surveyor: m.surveyor}
	m.rollouts = &rolloutDriver{cfg: &m.cfg, ledger: m.ledger, surveyor: m.surveyor}
	m.scheduled = &scheduleDriver{cfg: &m.cfg, ledger: m.ledger, rollouts: m.rollouts, wg: &m.wg}
	return m
}

// Start starts the loops that drive operations while this node leads `sys`.
func (m *Manager) Start() {
	m.wg.Go(func() { m.loop("moves", m.moves.Step) })
	m.wg.Go(func() { m.loop("rollouts", m.rollouts.Step) })
	m.wg.Go(func() { m.loop("scheduled", m.scheduled.Step) })
	m.wg.Go(func() { m.loop("dispatch", m.dispatch) })
	m.wg.Go(func() { m.loop("promises", (&promiseKeeper{cfg: &m.cfg, ledger: m.ledger}).Step) })
}

// Stop stops the loops.
func (m *Manager) Stop() {
	m.cancel()
	m.wg.Wait()
}

// OnReplicaChanged implements store.ReplicaObserver.
func (m *Manager) OnReplicaChanged(c raftgroup.StateChange) {
	if c.Range == base.RangeSys {
		m.sysChanged()
	}
}

// OnApplied implements store.ApplyObserver.
func (m *Manager) OnApplied(a store.Applied) {
	if a.Range == base.RangeSys {
		m.sysChanged()
	}
}

// sysChanged wakes everything that waits for a change of `sys`.
func (m *Manager) sysChanged() {
	m.mu.Lock()
	close(m.changed)
	m.changed = make(chan struct{})
	m.mu.Unlock()
}

// nextChange returns a channel that is closed at the next change of `sys` on this node.
func (m *Manager) nextChange() <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.changed
}

// Watch calls send with the current state of an operation, and again after each change, until it has ended. This node
// must have a replica of `sys`.
func (m *Manager) Watch(ctx context.Context, id uint64, send func(*metapb.Operation) error) error {
	var sent *metapb.Operation
	for {
		next := m.nextChange() // before reading, so as not to miss a change
		op, err := m.Operation(ctx, id)
		if err != nil {
			return err
		}
		if op.Generation != sent.GetGeneration() || op.Waiting != sent.GetWaiting() {
			if err := send(op); err != nil {
				return err
			}
			sent = op
		}
		if !operation.Active(op) {
			return nil
		}
		if !m.cfg.Store.Has(base.RangeSys) {
			return &base.NotLeader{Range: base.RangeSys} // the replica was moved: the client asks another node
		}
		var poll <-chan time.Time
		if op.Rollout != nil { // a rollout's Waiting field changes without a write to `sys`
			poll = time.After(rolloutPoll)
		}
		select {
		case <-next:
		case <-poll:
		case <-ctx.Done():
			return ctx.Err()
		case <-m.ctx.Done():
			return base.ErrStopped
		}
	}
}
