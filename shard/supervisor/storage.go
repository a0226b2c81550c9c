package supervisor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/pools"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// Storage runs the servers of one node through a Driver. It is an Agent, a shard.Supervisor and a shard.Keeper. To add
// further interfaces of package shard, such as shard.Configurable, embed it in a type that has their methods. It is
// safe for concurrent use.
//
// A server outlives an agent that is killed, and the next agent continues with it. So the data in its memory survives.
type Storage struct {
	cfg         Config
	opts        Options
	log         *slog.Logger
	newLauncher func(*process.Launcher) launcher
	machine     health.Machine
	traffic     health.Traffic
	meter       pools.Meter

	defersRestarts atomic.Bool

	mu     sync.Mutex
	copies map[shard.ID]*managedCopy
}

// OpenStorage returns the storage in cfg.Directory, which must exist, and which no other agent may use. It starts no
// server before Cairn calls it. If a former agent has left a primary running, the storage detaches it.
func OpenStorage(cfg Config, opts Options, log *slog.Logger) (*Storage, error) {
	return openStorage(cfg, opts, log, newOSLauncher)
}

func openStorage(
	cfg Config, opts Options, log *slog.Logger, newLauncher func(*process.Launcher) launcher,
) (*Storage, error) {
	if opts.NewDriver == nil || opts.Guarantees.Fencing == 0 {
		return nil, errors.New("the options of a storage need NewDriver and Guarantees.Fencing")
	}
	if opts.Connection == nil {
		opts.Connection = cfg.connection
	}
	ids, err := shardsIn(cfg.Directory)
	if err != nil {
		return nil, err
	}
	s := &Storage{cfg: cfg, opts: opts, log: log, newLauncher: newLauncher, copies: map[shard.ID]*managedCopy{}}
	s.machine = health.Machine{Directory: cfg.Directory, Programs: opts.Programs, OverdueAfter: cfg.UnresponsiveAfter}
	for _, id := range ids {
		m, err := s.copyOf(id)
		if err != nil {
			return nil, err
		}
		if err := m.resume(); err != nil {
			return nil, fmt.Errorf("%s: %w", m.name, err)
		}
	}
	return s, nil
}

// Close stops the servers, except the followers of paused shards. It does not kill a server that refuses to exit,
// because that server may have the only copy of its data.
func (s *Storage) Close(ctx context.Context) error {
	all := s.allCopies()
	errs := make([]error, len(all))
	var wg sync.WaitGroup
	for i, m := range all {
		wg.Go(func() { errs[i] = m.closeUnlessStalled(ctx) })
	}
	wg.Wait()
	return errors.Join(errs...)
}

// Describe implements shard.Describer.
func (s *Storage) Describe() shard.Description {
	d := s.cfg.profile.Description()
	d.Acks = s.opts.Acks
	return d
}

// Supports implements shard.Capable.
func (s *Storage) Supports(c shard.Capability) bool { return slices.Contains(s.opts.Capabilities, c) }

// DeferRestarts implements agent.RestartDeferrer. While it is set, no follower restarts for its settings, because the
// followers on all other nodes would restart at the same moment.
func (s *Storage) DeferRestarts(deferred bool) { s.defersRestarts.Store(deferred) }

// Fence implements shard.Storage. It starts the server if necessary, and waits until that has loaded its data.
func (s *Storage) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (held shard.Held, _ error) {
	err := s.call(ctx, id, e, func(m *managedCopy) (err error) {
		held, err = m.fence(ctx, e)
		return err
	})
	return held, err
}

// Follow implements shard.Storage.
func (s *Storage) Follow(ctx context.Context, c shard.Copy) error {
	return s.call(ctx, c.ID, c.Epoch, func(m *managedCopy) error { return m.follow(ctx, c) })
}

// Lead implements shard.Storage. In an asynchronous group, it does not wait for the followers, because a primary
// without a module would acknowledge writes without a lease meanwhile.
func (s *Storage) Lead(ctx context.Context, c shard.Copy) error {
	m, err := s.copyOf(c.ID)
	if err != nil {
		return err
	}
	m.runningLeads.Add(1)
	defer m.runningLeads.Add(-1)
	err = s.call(ctx, c.ID, c.Epoch, func(m *managedCopy) error { return m.lead(ctx, c) })
	if err != nil || c.Mode.Async {
		return err
	}
	return s.Confirm(ctx, c)
}

// Confirm implements shard.Storage.
func (s *Storage) Confirm(ctx context.Context, c shard.Copy) error {
	m, err := s.copyOf(c.ID)
	if err != nil {
		return err
	}
	if err := s.call(ctx, c.ID, c.Epoch, func(m *managedCopy) error { return m.setMembers(c) }); err != nil {
		return err
	}
	return m.awaitCommit(ctx, c) // outside the call, so that Fence need not wait for a follower
}

// PrepareYield implements shard.Supervisor. It fails if the successor does not answer, or lags. Otherwise it runs
// the hook, and calls a Drainer.
func (s *Storage) PrepareYield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) error {
	m, err := s.copyOf(id)
	if err != nil {
		return err
	}
	if err := s.call(ctx, id, e, func(m *managedCopy) error { return m.checkSuccessor(ctx, e, to) }); err != nil {
		return err
	}
	m.router.AnnounceSwitchover(ctx) // outside the call, so that Fence need not wait for the hook
	if driver, ok := m.view.Load().driver.(Drainer); ok {
		if err := driver.Drain(ctx); err != nil {
			m.log.Warn("cannot prepare the clients for the switchover", "error", err)
		}
	}
	return nil
}

// Yield implements shard.Storage. Once it has detached the server, the hand-over cannot be cancelled: if Yield then
// fails, the next Lead fails too, and the epoch ends.
func (s *Storage) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (at shard.Position, _ error) {
	err := s.call(ctx, id, e, func(m *managedCopy) (err error) {
		at, err = m.yield(ctx, e, to)
		return err
	})
	return at, err
}

// SetPaused implements shard.Supervisor.
func (s *Storage) SetPaused(_ context.Context, id shard.ID, paused bool) error {
	m, err := s.copyOf(id)
	if err != nil || m.view.Load().ledger.Paused == paused { // a write would wait for a disk that hangs
		return err
	}
	return m.record(func(l *ledger) { l.Paused = paused })
}

// Drop implements shard.Storage. Data that is not known to be redundant is set aside instead: see package datadir.
func (s *Storage) Drop(ctx context.Context, id shard.ID) error {
	return s.call(ctx, id, anyEpoch, func(m *managedCopy) error { return m.drop(ctx) })
}

// Status implements shard.Storage.
func (s *Storage) Status(_ context.Context, ids ...shard.ID) (all []shard.Status, _ error) {
	for _, m := range s.existingCopies() {
		if len(ids) == 0 || slices.Contains(ids, m.id) {
			all = append(all, m.status())
		}
	}
	return all, nil
}

// Reports implements Agent.
func (s *Storage) Reports() (all []health.Report) {
	for _, m := range s.existingCopies() {
		all = append(all, m.report())
	}
	return all
}

// Routes returns what the copies on this node know about their shards, in the order of the shards.
func (s *Storage) Routes() (all []Route) {
	for _, m := range s.existingCopies() {
		all = append(all, m.route())
	}
	return all
}

// anyEpoch is the epoch of a call that no accepted epoch refuses.
const anyEpoch = ^shard.Epoch(0)

// call runs f when no other call for the copy is running. It fails if the copy has accepted an epoch after e.
func (s *Storage) call(ctx context.Context, id shard.ID, e shard.Epoch, f func(*managedCopy) error) error {
	m, err := s.copyOf(id)
	if err != nil {
		return err
	}
	return m.calls.RunExclusive(ctx, func() error {
		if accepted := m.view.Load().ledger.Epoch; e < accepted {
			return fmt.Errorf("epoch %d has ended: %s has accepted epoch %d", e, m.name, accepted)
		}
		return f(m)
	})
}

// copyOf returns the copy of a shard, which need not exist.
func (s *Storage) copyOf(id shard.ID) (*managedCopy, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.copies[id] == nil {
		m, err := s.openCopy(id)
		if err != nil {
			return nil, err
		}
		s.copies[id] = m
	}
	return s.copies[id], nil
}

func (s *Storage) allCopies() []*managedCopy {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.SortedFunc(maps.Values(s.copies), func(x, y *managedCopy) int { return cmp.Compare(x.id, y.id) })
}

func (s *Storage) existingCopies() []*managedCopy {
	return slices.DeleteFunc(s.allCopies(), func(m *managedCopy) bool { return !m.view.Load().ledger.Exists })
}
