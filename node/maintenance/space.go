package maintenance

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
)

// SpaceConfig configures a SpaceMonitor. All fields are required.
type SpaceConfig struct {
	Node      base.NodeID
	Engine    engine.Engine
	Reserve   *engine.Reserve
	Store     *store.Store
	Shortages *router.Shortages
	Logger    *slog.Logger
}

// SpaceMonitor measures the free space of a node's disk, refills the reserve, and reports a shortage to the leaders,
// which refuse writes. During a shortage, it also returns the space of removed data to the file system. The engine
// alone would do that only in the course of further writes.
type SpaceMonitor struct {
	cfg      SpaceConfig
	state    atomic.Pointer[SpaceState]
	applied  chan struct{} // capacity 1: the store has grown
	shortage chan struct{} // capacity 1: the disk is short of space

	// Only measure uses these fields.
	storeBytes   int64
	refillFailed bool

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// SpaceState is the result of a measurement.
type SpaceState struct {
	engine.Space
	Short        bool
	MissingBytes int64 // what must be freed to end a shortage
}

// NewSpaceMonitor returns a monitor. Start runs it.
func NewSpaceMonitor(cfg SpaceConfig) *SpaceMonitor {
	m := &SpaceMonitor{cfg: cfg, applied: make(chan struct{}, 1), shortage: make(chan struct{}, 1)}
	m.state.Store(&SpaceState{})
	m.ctx, m.cancel = context.WithCancel(context.Background())
	return m
}

// Start measures the disk, and continues to do so in the background.
func (m *SpaceMonitor) Start() {
	m.measure(true /* isPeriodic */)
	m.wg.Go(m.run)
	m.wg.Go(m.reclaim)
}

// Stop stops the monitor.
func (m *SpaceMonitor) Stop() {
	m.cancel()
	m.wg.Wait()
}

// State returns the latest measurement.
func (m *SpaceMonitor) State() SpaceState { return *m.state.Load() }

// Warnings returns the node's warning about a shortage, if there is one.
func (m *SpaceMonitor) Warnings() []*clusterpb.Warning {
	s := m.State()
	if !s.Short {
		return nil
	}
	return []*clusterpb.Warning{{
		Kind: "disk-short",
		Cause: fmt.Sprintf("the disk is short of space (%d MiB free, %d MiB in reserve): "+
			"puts are refused unless most replicas have space", s.Free>>20, s.Reserved>>20),
		Next: fmt.Sprintf("free at least %d MiB: remove other files, or delete keys and run etcdctl compact",
			s.MissingBytes>>20+1),
	}}
}

// OnApplied implements store.ApplyObserver. A disk without ample space is measured more often while it gets writes.
func (m *SpaceMonitor) OnApplied(store.Applied) {
	if !m.state.Load().IsAmple() {
		signal(m.applied)
	}
}

func (m *SpaceMonitor) run() {
	tick, applied := periodic.After(m.cfg.Node, spaceInterval), m.applied
	var paused <-chan time.Time
	for {
		select {
		case <-tick:
			m.measure(true /* isPeriodic */)
			tick = periodic.After(m.cfg.Node, spaceInterval)
		case <-applied:
			m.measure(false /* isPeriodic */)
			applied, paused = nil, time.After(busySpaceInterval)
		case <-paused:
			applied = m.applied
		case <-m.ctx.Done():
			return
		}
	}
}

func (m *SpaceMonitor) measure(isPeriodic bool) {
	space, err := m.cfg.Reserve.Refill()
	if err != nil && !m.refillFailed {
		m.refillFailed = true
		m.cfg.Logger.Warn("cannot reserve disk space; the node exits if another process fills the disk", "error", err)
	}
	if space.IsAmple() {
		m.storeBytes = 0 // does not matter, and is costly to find out
	} else if isPeriodic {
		m.storeBytes = int64(m.cfg.Engine.Metrics().DiskBytes)
	}
	wasShort := m.State().Short
	short := space.IsShort(m.storeBytes, wasShort)
	m.state.Store(&SpaceState{Space: space, Short: short, MissingBytes: space.Missing(m.storeBytes, short)})
	if isPeriodic || short != wasShort {
		m.cfg.Shortages.Update(short)
	}
	switch {
	case short && !wasShort:
		m.cfg.Logger.Warn("the disk is short of space", "free", space.Free, "reserved", space.Reserved)
	case !short && wasShort:
		m.cfg.Logger.Info("the disk has enough space again", "free", space.Free)
	case short && isPeriodic:
		signal(m.shortage)
	}
}

// reclaim compacts the engine during a shortage: once at first, and again after history or replicas were removed.
func (m *SpaceMonitor) reclaim() {
	type removals struct {
		compactions uint64
		replicas    int
	}
	all := engine.Span{Start: keys.KeyspaceSpan(0).Start, End: keys.KeyspaceSpan(math.MaxUint64).End}
	var attempted removals
	var retry <-chan time.Time
	for {
		select {
		case <-m.shortage:
		case <-retry:
			attempted = removals{replicas: -1}
			continue
		case <-m.ctx.Done():
			return
		}
		current := removals{m.cfg.Store.CompactionsFinished(), m.cfg.Store.Replicas()[m.cfg.Node]}
		if current == attempted {
			continue
		}
		attempted = current
		if err := m.cfg.Engine.Compact(m.ctx, all); err != nil && m.ctx.Err() == nil {
			m.cfg.Logger.Warn("cannot reclaim all disk space; trying again", "error", err)
			retry = time.After(reclaimRetry)
		}
	}
}

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
