// Package postgres lets Cairn manage PostgreSQL 15 and later. Each shard is one PostgreSQL cluster, and each of its
// copies is a server on another node.
//
// Agent implements shard.Storage with PostgreSQL's own means: streaming replication with a quorum of synchronous
// standbys, promotion, pg_rewind and pg_basebackup. docs/tutorials/postgres.md is the tutorial, and
// docs/design/postgres.md has the argument for its safety. The binary is cmd/cairn-postgres.
//
// In this package, the Epoch of a shard.Position is a PostgreSQL timeline (shard.ServerInfo.History), and its Offset is
// an LSN. Do not compare it with shard.Copy.Epoch, which is Cairn's epoch.
//
// A copy is whole if it has every commit that it has acknowledged (see durable.Phase). The module is a library that the
// server loads, and that keeps clients out of a primary without a lease. A hand-over is a switchover.
//
// This package only receives Cairn's calls (agent.go; start here), connects the parts of each copy (copy.go), and
// describes the servers to the kit (report.go). The packages below internal do the work, and
// docs/explanation/architecture.md lists them. module/ has the part of fencing that runs inside the server.
package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"os"
	"os/user"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/primary"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/pools"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Agent runs the PostgreSQL servers of one node. It is a supervisor.Agent. It is safe for concurrent use.
type Agent struct {
	machine  *local.Machine
	cfg      *Config            // the machine's
	settings *conf.LiveSettings // the machine's
	log      *slog.Logger
	faults   health.Machine
	meter    pools.Meter

	stopDraining context.CancelFunc // ends drainSpools

	securing sync.Mutex // held by SetCredentials

	mu     sync.Mutex
	copies map[shard.ID]*managedCopy
}

// Open returns the agent for cfg.Directory, which must exist. No other agent may use the directory, and libpq's
// environment variables (PG*) must be unset. Open kills the primaries of a previous agent, because their epochs have
// ended. The standbys of that agent keep running, and stream until a later epoch fences them.
func Open(ctx context.Context, cfg Config, log *slog.Logger) (*Agent, error) {
	a, err := load(cfg, log)
	if err != nil {
		return nil, err
	}
	for _, m := range a.allCopies() {
		if m.local.State().Released {
			continue
		}
		if err := errors.Join(m.local.KillPrimary(ctx), m.replacer.TidyStaged(ctx)); err != nil {
			return nil, err
		}
		m.archive.RemoveScratch()
	}
	document, documentErr := a.readDocument()
	if err := errors.Join(a.inspectMachine(ctx), documentErr); err != nil {
		return nil, err
	}
	log.Info("using PostgreSQL", "bin_dir", cfg.BinDir)
	for _, path := range []string{cfg.PasswordFile, cfg.SuperuserPasswordFile} {
		// Only logged, because that is usual for a secret that is mounted into a container.
		if conf.IsPublic(path) {
			log.Warn("every account can read a password file: give it to the agent's user, with mode 600", "path", path)
		}
	}
	present, unlock := a.settings.Lock()
	*present = conf.Layers{File: cfg.Settings, Document: document}
	a.settings.Store(present.Merged())
	unlock()
	if err := a.installBackupToolsAtStart(); err != nil {
		return nil, err
	}
	if err := a.machine.Account.LoadCertificate(a.cfg); err != nil {
		log.Warn("cannot read the certificate; waiting for the node to send it again", "error", err)
	}
	ctx, a.stopDraining = context.WithCancel(context.WithoutCancel(ctx))
	go a.drainSpools(ctx)
	return a, nil
}

// Check returns the error that Open would return for the programs, files and settings in cfg. It changes nothing.
func Check(ctx context.Context, cfg Config) error {
	a, err := load(cfg, slog.New(slog.DiscardHandler))
	if err != nil {
		return err
	}
	for _, m := range a.allCopies() {
		m.stopWatching()
	}
	return a.inspectMachine(ctx)
}

// load returns an agent that has read the state of its copies.
func load(cfg Config, log *slog.Logger) (*Agent, error) {
	m := local.NewMachine(cfg)
	a := &Agent{machine: m, cfg: m.Cfg, settings: m.Settings, log: log, copies: map[shard.ID]*managedCopy{}}
	a.faults = health.Machine{Directory: cfg.Directory, Programs: a.serverPrograms, OverdueAfter: cfg.UnresponsiveAfter}
	entries, err := os.ReadDir(cfg.Directory)
	for _, e := range entries {
		if id, err := strconv.ParseUint(e.Name(), 10, 32); err == nil {
			if _, err := a.copyOf(shard.ID(id)); err != nil {
				return nil, err
			}
		}
	}
	return a, err
}

// inspectMachine checks the programs, files and settings that the configuration names.
func (a *Agent) inspectMachine(ctx context.Context) error {
	if runtime.GOOS != "linux" { // without /proc, the agent would not find the processes that it must fence
		return errors.New("the PostgreSQL agent runs only on Linux: use a container or a virtual machine")
	}
	versions, err := a.programsInUse(ctx)
	if err != nil {
		return err
	}
	a.machine.Account.UsualMajor = versions[0].Major
	host, _, _ := net.SplitHostPort(a.cfg.Listen)
	l, err := a.machine.Account.Hosts.Listen(ctx, net.JoinHostPort(host, "0"))
	if err != nil {
		return fmt.Errorf("listen: %s is not an address of this machine: %w", host, err)
	}
	_ = l.Close()                                        // it has no connections
	self, err := user.LookupId(fmt.Sprint(os.Geteuid())) // user.Current is cached from before a switch of users
	if err != nil {
		return err
	}
	var volume syscall.Statfs_t
	if err := syscall.Statfs(cmp.Or(a.cfg.WALDirectory, a.cfg.Directory), &volume); err != nil {
		return fmt.Errorf("%s: %w", cmp.Or(a.cfg.WALDirectory, a.cfg.Directory), err)
	}
	a.machine.Account.Superuser = self.Username
	a.machine.DiskBytes = volume.Blocks * uint64(volume.Bsize)
	if a.cfg.PasswordFile != "" {
		a.machine.Account.Password, err = conf.ReadPassword(a.cfg.PasswordFile)
	}
	if err != nil {
		return fmt.Errorf("password_file, read as user %s: %w", a.machine.Account.Superuser, err)
	}
	return a.checkSettings(ctx, &a.cfg.Settings)
}

// Close stops all servers except the standbys of paused shards. Call it after agent.Serve has returned.
func (a *Agent) Close(ctx context.Context) error {
	a.stopDraining()
	all := a.allCopies()
	errs := make([]error, len(all))
	var wg sync.WaitGroup
	for i, m := range all {
		m.promoter.InterruptPromotion(primary.AfterAllEpochs)
		wg.Go(func() {
			errs[i] = m.local.Calls().RunExclusive(ctx, func() error { return m.close(ctx) })
			m.router.Close()
			m.stopWatching()
			m.local.Disks().Stop()
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// Describe implements shard.Describer.
func (a *Agent) Describe() shard.Description {
	d := Profile().Description()
	d.Acks = []shard.Acks{shard.AcksMajority, shard.AcksAsync}
	return d
}

// Supports implements shard.Capable.
func (a *Agent) Supports(c shard.Capability) bool {
	return c == shard.InSync || c == shard.Upstream || c == shard.Recovery
}

// Fence implements shard.Storage. To find its position, a copy may have to start its server and replay WAL. If the call
// times out, the server continues, and a later call gets the answer.
func (a *Agent) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	var held shard.Held
	err := a.call(ctx, id, e, func(ctx context.Context, m *managedCopy) (err error) {
		held, err = m.local.Fence(ctx, e)
		// If only the disk of the WAL hangs, the copy answers, but cannot lead.
		return cmp.Or(err, m.local.Disks().Check())
	})
	if err != nil {
		return shard.Held{}, err
	}
	return held, nil
}

// Follow implements shard.Storage.
func (a *Agent) Follow(ctx context.Context, c shard.Copy) error {
	if c.Mode.Upstream != "" {
		c.Leader.Endpoint = c.Mode.Upstream
	} else if c.Server.History == 0 {
		return errors.New("PostgreSQL does not elect its leaders: create the group with --storage postgres")
	}
	return a.call(ctx, c.ID, c.Epoch, func(ctx context.Context, m *managedCopy) error {
		return m.follower.Follow(ctx, c)
	})
}

// Lead implements shard.Storage.
func (a *Agent) Lead(ctx context.Context, c shard.Copy) error {
	if err := a.machine.CheckLogin(a.settings.Load()); err != nil {
		return err
	}
	return a.call(ctx, c.ID, c.Epoch, func(ctx context.Context, m *managedCopy) error {
		return m.promoter.Lead(ctx, c)
	})
}

// Confirm implements shard.Storage.
func (a *Agent) Confirm(ctx context.Context, c shard.Copy) error {
	return a.callPrimary(ctx, c.ID, c.Epoch, func(ctx context.Context, p *primary.Task) error {
		return p.Confirm(ctx, c)
	})
}

// PrepareYield implements shard.Supervisor.
func (a *Agent) PrepareYield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) error {
	m, err := a.copyOf(id)
	if err != nil {
		return err
	}
	// Give up sooner than other calls, because a forced transfer waits for this error.
	err = m.local.Disks().AbandonAfter(ctx, a.cfg.UnresponsiveAfter, func(ctx context.Context) error {
		return a.callPrimary(ctx, id, e, func(ctx context.Context, p *primary.Task) error {
			return p.PrepareYield(ctx, to)
		})
	})
	if err == nil {
		m.router.AnnounceSwitchover(ctx) // outside callPrimary, so that Fence does not wait for the hook
	}
	return err
}

// Yield implements shard.Storage. It shuts the server down, so the hand-over cannot be cancelled: if Yield fails, the
// next Lead fails too, and the epoch ends.
func (a *Agent) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	var at shard.Position
	err := a.callPrimary(ctx, id, e, func(ctx context.Context, p *primary.Task) (err error) {
		at, err = p.Yield(ctx, to)
		return err
	})
	if err != nil {
		return shard.Position{}, err
	}
	return at, nil
}

// SetPaused implements shard.Supervisor.
func (a *Agent) SetPaused(_ context.Context, id shard.ID, paused bool) error {
	m, err := a.copyOf(id)
	if err != nil || m.local.State().Paused == paused { // update would wait for any write that hangs
		return err
	}
	return m.local.Record(durable.PauseSet{Paused: paused})
}

// Drop implements shard.Storage. It deletes only data that the agent has created or adopted, and has not released.
func (a *Agent) Drop(ctx context.Context, id shard.ID) error {
	m, err := a.copyOf(id)
	if err != nil {
		return err
	}
	m.promoter.InterruptPromotion(primary.AfterAllEpochs)
	return m.local.Calls().RunExclusive(ctx, func() error { return m.drop(ctx) })
}

// Status implements shard.Storage. It includes a missing copy that has something to report: warnings, or the followers
// of a primary that is being adopted.
func (a *Agent) Status(_ context.Context, ids ...shard.ID) (all []shard.Status, _ error) {
	for _, m := range a.allCopies() {
		if st := m.local.Status(); (len(ids) == 0 || slices.Contains(ids, m.local.ID())) &&
			(!st.Held.Missing || len(st.Conditions)+len(st.Followers) > 0) {
			st.Archive = m.archive.Status()
			all = append(all, st)
		}
	}
	return all, nil
}

// Check implements shard.Checker.
func (a *Agent) Check(ctx context.Context, id shard.ID) (shard.Conditions, error) {
	m, err := a.copyOf(id)
	if err != nil {
		return nil, err
	}
	var found shard.Conditions
	err = m.local.Disks().AbandonAfter(ctx, 0 /* limit */, func(ctx context.Context) (err error) {
		found, err = m.watcher.Check(ctx, m.follower.CheckSlots)
		return err
	})
	if hung, ok := errors.AsType[disk.HungError](err); ok { // so a primary whose disk hangs too keeps its role
		return shard.Conditions{{Kind: local.KindDiskHung, Text: hung.Error(), Effect: shard.Blocked, Busy: true}}, nil
	} else if err != nil {
		return nil, err
	}
	return append(found, a.faults.Conditions()...), nil
}

// AdvanceStamps implements shard.Stamper. The agent reports a disk that hangs as a condition (see
// primary/judge.go), so this call does not wait for such a disk.
func (a *Agent) AdvanceStamps(context.Context) (map[shard.ID]shard.Stamp, error) {
	type result struct {
		id    shard.ID
		stamp shard.Stamp
	}
	copies := a.allCopies()
	results := make(chan result, len(copies))
	for _, m := range copies {
		go func() { results <- result{m.local.ID(), m.local.AdvanceStamp()} }()
	}
	stamps, timeout := map[shard.ID]shard.Stamp{}, time.After(stampWait)
	for range copies {
		select {
		case r := <-results:
			if r.stamp != 0 {
				stamps[r.id] = r.stamp
			}
		case <-timeout:
			return stamps, nil
		}
	}
	return stamps, nil
}

// LimitCopying implements shard.Throttler. The limit also applies to the clones that are running.
func (a *Agent) LimitCopying(_ context.Context, rates shard.CopyRates) error {
	return a.machine.Throttle.SetLimit(rates.Receive)
}

// call runs f, serialized with all other calls for the copy. It fails if the copy was released, or has accepted an
// epoch after e. If the disk hangs, it fails while f is still running: see AbandonAfter.
func (a *Agent) call(
	ctx context.Context, id shard.ID, e shard.Epoch, f func(context.Context, *managedCopy) error,
) error {
	m, err := a.copyOf(id)
	if err != nil {
		return err
	}
	m.local.WatchDisks()
	m.promoter.InterruptPromotion(e)
	patience := local.DiskPatience(a.cfg, m.local.Leadership())
	return m.local.Disks().AbandonAfter(ctx, patience, func(ctx context.Context) error {
		return m.local.Calls().RunExclusive(ctx, func() error {
			switch st := m.local.State(); {
			case st.Released:
				return local.ErrReleased
			case e < st.Epoch:
				return fmt.Errorf("epoch %d has ended: %s has accepted epoch %d", e, m.local.Dir(), st.Epoch)
			}
			return f(ctx, m)
		})
	})
}

func (a *Agent) callPrimary(
	ctx context.Context, id shard.ID, e shard.Epoch, f func(context.Context, *primary.Task) error,
) error {
	return a.call(ctx, id, e, func(ctx context.Context, m *managedCopy) error {
		p, err := m.promoter.LeadingAt(e)
		if err != nil {
			return err
		}
		return f(ctx, p)
	})
}

// copyOf returns the copy of a shard, which may be absent.
func (a *Agent) copyOf(id shard.ID) (*managedCopy, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.copies[id] == nil {
		in, err := local.New(a.machine, id, a.log)
		if err != nil {
			return nil, err
		}
		a.copies[id] = manage(in)
	}
	return a.copies[id], nil
}

// allCopies returns the copies in the order of their shards.
func (a *Agent) allCopies() []*managedCopy {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.SortedFunc(maps.Values(a.copies), func(x, y *managedCopy) int {
		return cmp.Compare(x.local.ID(), y.local.ID())
	})
}

// Release hands the servers of this node back to the operator, without a restart. Replication continues as it is, but
// nothing fences or fails over any more, and dropping the group deletes no data. All shards must be paused.
func (a *Agent) Release(ctx context.Context) error {
	if a.settings.TLS() != conf.TLSOff {
		return errors.New("the certificates of released servers would expire: apply tls: off first")
	}
	pausing, cancel := context.WithTimeout(ctx, pauseArrival)
	defer cancel()
	for _, m := range a.allCopies() {
		mayRelease := func() (bool, error) {
			st := m.local.State()
			return st.Phase == durable.Absent || st.Paused, nil
		}
		if tasks.Poll(pausing, mayRelease) != nil {
			return fmt.Errorf("shard %d is not paused: run cairn shard pause %s/%[1]d", m.local.ID(), a.cfg.Group)
		}
	}
	for _, m := range a.allCopies() {
		if err := m.local.Calls().RunExclusive(ctx, func() error { return m.local.Release() }); err != nil {
			return fmt.Errorf("shard %d: %w", m.local.ID(), err)
		}
	}
	return nil
}

// programsInUse returns the versions that run this node's copies, or the version in bin_dir if there is no copy. The
// settings must suit only those versions, and the others may be uninstalled.
func (a *Agent) programsInUse(ctx context.Context) ([]server.Programs, error) {
	var used []server.Programs
	for _, m := range a.allCopies() {
		if p := m.local.Server().Programs(); p.Major != 0 && !slices.Contains(used, p) {
			used = append(used, p)
		}
	}
	if len(used) > 0 {
		return used, nil
	}
	p, err := a.machine.Installed.Inspect(ctx, a.cfg.BinDir)
	return []server.Programs{p}, err
}

// serverPrograms returns the server's program of each version that a copy may use.
func (a *Agent) serverPrograms() (paths []string) {
	for _, dir := range append([]string{a.cfg.BinDir}, server.BinDirs()...) {
		paths = append(paths, filepath.Join(dir, "postgres"))
	}
	return paths
}
