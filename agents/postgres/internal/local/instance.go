// Package local has the copy of a shard on this node (Instance), whatever its role: its durable state, its
// directories, the settings of its server, and its fencing. classify.go decides what its data is worth.
package local

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"net/netip"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Instance is the copy of one shard: its server, its files and its state. Calls from Cairn run one at a time. Between
// them, one background task watches the primary or keeps the standby streaming.
type Instance struct {
	// These fields never change after New.
	machine  *Machine
	id       shard.ID
	dir      string
	host     string
	port     int
	adopts   bool
	log      *slog.Logger
	server   server.Server
	wal      wal.Dir
	dirs     *Directories
	dialer   *session.Dialer
	calls    *tasks.Calls
	warnings *health.Warnings
	recorder *recorder

	self       session.SelfStandby // a primary starts it, and fencing stops it
	disks      disk.Watch
	latestCopy atomic.Pointer[shard.Copy]
	leadership atomic.Pointer[Leadership]
	verified   atomic.Int64 // see VerifiedBytes
	hang       tasks.Guarded[Hang]
	archiving  tasks.Guarded[ArchiveSettings]
	observed   tasks.Guarded[Observation]

	stamping  sync.Mutex                     // held by AdvanceStamp
	stampedAt atomic.Pointer[shard.Position] // the observed position at the last stamp; nil if a stamp is due anyway

	// Used by the task, and by calls that have stopped it.
	lastStart time.Time
	killed    bool // the agent has killed the server, so it starts it again even if the shard is paused

	files   sync.Mutex        // orders changes of the state and of the server's settings
	role    *Role             // nil until configure is first called
	written map[string]string // parameters in postgresql.auto.conf; nil: unknown

	writtenRules string      // the agent's block of pg_hba.conf; guarded by files
	replacedHBA  replacedHBA // guarded by files
}

// ErrPaused is returned instead of starting, stopping or rebuilding the server of a paused shard.
var ErrPaused = errors.New("the shard is paused, so the agent leaves the server alone")

// New reads the state of a shard's copy, which may be absent. It changes nothing.
func New(m *Machine, id shard.ID, log *slog.Logger) (*Instance, error) {
	dir := filepath.Join(m.Cfg.Directory, fmt.Sprint(id))
	host, port, err := supervisor.Address(m.Cfg.Listen, id)
	if err != nil {
		return nil, err
	}
	log = log.With("shard", id)
	s := server.Server{
		Installed: m.Installed,
		Bin:       m.Cfg.BinDir,
		Data:      cmp.Or(m.Cfg.Adopt[id], filepath.Join(dir, "data")),
		LogFile:   filepath.Join(dir, "server.log"),
	}
	in := &Instance{
		machine: m,
		id:      id,
		dir:     dir,
		host:    host,
		port:    port,
		adopts:  m.Cfg.Adopt[id] != "",
		log:     log,
		server:  s,
		wal:     wal.Of(s),
		calls:   tasks.NewCalls(),
	}
	in.warnings = health.NewWarnings(log, in.Notify)
	store, err := disk.OpenStore[durable.State](dir, &in.files)
	if err != nil {
		return nil, err
	}
	in.recorder = &recorder{store: store, stamp: stampFile(s.Path(stampPath)), log: log}
	in.dialer = &session.Dialer{
		Cfg:       m.Cfg,
		Settings:  m.Settings,
		Account:   m.Account,
		ID:        id,
		Dir:       dir,
		Server:    s,
		Log:       log,
		IsForeign: in.isUpstream,
	}
	in.dirs = &Directories{id: id, server: s, stateDir: dir, recorder: in.recorder, account: m.Account, log: log}
	in.dirs.data = in.dirs.openData()
	in.Observe(func(o *Observation) { o.HealthyAt = time.Now() })
	return in, nil
}

// ForgetServer forgets the role, the observations and the warnings of a server whose data is gone.
func (in *Instance) ForgetServer() {
	in.files.Lock()
	in.role = nil
	in.written = nil
	in.dialer.ForgetReceiver()
	in.files.Unlock()
	in.Observe(func(o *Observation) { *o = Observation{HealthyAt: time.Now()} })
	in.warnings.ClearAll()
}

// Name returns the name of the shard, such as pg/0.
func (in *Instance) Name() string { return fmt.Sprintf("%s/%d", in.machine.Cfg.Group, in.id) }

// LatestCopy returns the argument of the latest Follow or promotion, or nil before the first.
func (in *Instance) LatestCopy() *shard.Copy { return in.latestCopy.Load() }

// SetLatestCopy records the argument of a Follow or a promotion.
func (in *Instance) SetLatestCopy(c shard.Copy) { in.latestCopy.Store(&c) }

// member returns the local copy's entry among the members, as of the latest Follow or promotion.
func (in *Instance) member() shard.Member {
	if c := in.LatestCopy(); c != nil {
		for _, m := range c.Members {
			if m.Replica == c.Replica {
				return m
			}
		}
	}
	return shard.Member{}
}

// Node returns the copy's node as the commands of cairn accept it, or a placeholder if Cairn has not named it yet.
func (in *Instance) Node() string {
	if node := in.member().Node; node != 0 {
		return fmt.Sprint("n", node)
	}
	return "NODE"
}

// RebuildCommand returns the command with which an operator replaces this copy.
func (in *Instance) RebuildCommand() string {
	return fmt.Sprintf("cairn shard rebuild %s --node %s", in.Name(), in.Node())
}

// isUpstream reports whether an endpoint is that of the foreign primary that the copy follows, or has last followed.
func (in *Instance) isUpstream(endpoint string) bool {
	c := in.LatestCopy()
	return c != nil && c.Mode.Upstream == endpoint || in.State().Upstream == endpoint
}

// IsObserver reports whether the copy is a member that never leads.
func (in *Instance) IsObserver() bool { return in.member().Observer }

// CheckData verifies that the data directory is the one that the state describes. If it has disappeared, the copy is
// lost.
func (in *Instance) CheckData(ctx context.Context) error {
	st := in.State()
	dir := in.inspectDirectory(st)
	switch classify(st, dir) {
	case unknownData:
		return tasks.Refuse(
			"%s contains data that this agent has not created: move it away, or list it under adopt",
			in.server.Data)
	case returned:
		in.log.Info("the data directory has returned", "path", in.server.Data)
		return errors.Join(in.Record(durable.DataReturned{}), in.Disconnect(ctx))
	case beforeRecovery:
		in.log.Warn("the data directory is from before a recovery", "path", in.server.Data)
		return errors.Join(in.Record(durable.DataSuperseded{}), in.Disconnect(ctx))
	case goneInPause:
		return ErrPaused
	case gone:
		in.log.Error("the data directory has disappeared", "path", in.server.Data)
		if err := in.server.Kill(ctx); err != nil {
			return err
		}
		return in.Record(durable.DataVanished{})
	case otherCluster:
		return tasks.Refuse(
			"%s belongs to another cluster (system identifier %d, not %d): move it away, or run %s",
			in.server.Data, dir.systemID, st.SystemID, in.RebuildCommand())
	case promotedByHand:
		// Its timeline may collide with one that Cairn assigns, so the server must neither lead nor follow.
		refused := tasks.Refuse("%s was promoted by hand, and was stopped: run %s, which keeps this data",
			in.server.Data, in.RebuildCommand())
		return errors.Join(refused, in.server.Stop(ctx))
	}
	return nil
}

// inspectDirectory reads only the facts that matter in a state. A copy without data must be able to accept an epoch
// even if the volume of its data directory hangs.
func (in *Instance) inspectDirectory(st durable.State) directoryFacts {
	dir := directoryFacts{adopts: in.adopts}
	switch {
	case st.Phase == durable.Absent && !in.adopts:
		dir.empty = disk.IsEmpty(in.server.Data)
	case st.HasData(), st.Phase == durable.Lost && st.WasWhole:
		dir.systemID = in.server.SystemID()
		dir.labelledAt = in.Data().Label().Epoch
		dir.isStandby = disk.Exists(in.server.Path("standby.signal"))
		dir.hasVersion = disk.Exists(in.server.Path("PG_VERSION")) // last, in case the directory is disappearing
	}
	return dir
}

// PromotedByHand reports whether a standby has left recovery without the agent.
func (in *Instance) PromotedByHand() bool {
	st := in.State()
	return st.HasData() && !st.IsPrimary() && !disk.Exists(in.server.Path("standby.signal"))
}

// WantsDelay reports whether the copy should be delayed once it is whole.
func (in *Instance) WantsDelay() bool {
	return in.IsObserver() && in.machine.Cfg.ReplayDelay > 0 && in.LatestCopy().Mode.Upstream == ""
}

// VirtualIPs returns the addresses that the copy holds as the primary.
func (in *Instance) VirtualIPs() []netip.Addr { return in.machine.Cfg.VirtualIPs[in.id] }

// UpstreamSlot derives the name from the copy's address, because several clusters may follow one primary.
func (in *Instance) UpstreamSlot() string {
	return fmt.Sprintf("%s%08x", conf.UpstreamSlotPrefix, crc32.ChecksumIEEE([]byte(in.machine.Cfg.Listen)))
}
