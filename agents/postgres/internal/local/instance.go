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
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

// Instance is the copy of one shard: its server, its files and its state. Calls from Cairn run one at a time. Between
// them, one background task watches the primary or keeps the standby streaming.
type Instance struct {
	Machine  *Machine
	Cfg      *conf.Config       // the machine's
	Settings *conf.LiveSettings // the machine's
	Account  *session.Account   // the machine's

	ID     shard.ID
	Dir    string // for the agent's files
	Host   string
	Port   int
	Adopts bool // the data directory existed before the group, and is listed in Config.Adopt
	Log    *slog.Logger

	Server   server.Server
	WAL      wal.Dir
	Dirs     *Directories
	Dialer   *session.Dialer
	Self     session.SelfStandby // a primary starts it, and fencing stops it
	State    *supervisor.Store[State]
	Calls    *supervisor.Calls // serializes the calls from Cairn
	Disks    supervisor.DiskWatch
	Warnings *supervisor.Warnings

	LatestCopy atomic.Pointer[shard.Copy] // from the latest Follow or promotion; nil before the first
	Leadership atomic.Pointer[Leadership] // nil unless the primary's task is running
	HungPID    atomic.Int64               // pid of a postmaster that accepts no connections, or 0
	Archiving  supervisor.Guarded[ArchiveSettings]
	Observed   supervisor.Guarded[Observation]

	stamping  sync.Mutex                     // held by AdvanceStamp
	stampedAt atomic.Pointer[shard.Position] // the observed position at the last stamp; nil if a stamp is due anyway

	// Used by the task, and by calls that have stopped it.
	lastStart    time.Time
	killed       bool     // the agent has killed the server, so it starts it again even if the shard is paused
	MissingSlots []string // logical slots of the primary that this standby lacks

	files   sync.Mutex        // orders changes of the state and of the server's settings
	role    *Role             // nil until configure is first called
	written map[string]string // parameters in postgresql.auto.conf; nil: unknown

	writtenRules string // the agent's block of pg_hba.conf; guarded by files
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
		Machine:  m,
		Cfg:      m.Cfg,
		Settings: m.Settings,
		Account:  m.Account,
		ID:       id,
		Dir:      dir,
		Host:     host,
		Port:     port,
		Adopts:   m.Cfg.Adopt[id] != "",
		Log:      log,
		Server:   s,
		WAL:      wal.Of(s),
		Calls:    supervisor.NewCalls(),
		Warnings: supervisor.NewWarnings(log),
	}
	in.State, err = supervisor.OpenStore[State](dir, &in.files)
	if err != nil {
		return nil, err
	}
	in.Dialer = &session.Dialer{
		Cfg:       m.Cfg,
		Settings:  m.Settings,
		Account:   m.Account,
		ID:        id,
		Dir:       dir,
		Server:    s,
		Log:       log,
		IsForeign: in.isUpstream,
	}
	in.Dirs = &Directories{id: id, server: s, state: in.State, account: m.Account, log: log}
	in.Observed.Update(func(o *Observation) { o.HealthyAt = time.Now() })
	return in, nil
}

// ForgetServer forgets the role, the observations and the warnings of a server whose data is gone.
func (in *Instance) ForgetServer() {
	in.files.Lock()
	in.role = nil
	in.written = nil
	in.Dialer.ForgetReceiver()
	in.files.Unlock()
	in.Observed.Update(func(o *Observation) { *o = Observation{HealthyAt: time.Now()} })
	in.Warnings.ClearAll()
}

// Name returns the name of the shard, such as pg/0.
func (in *Instance) Name() string { return fmt.Sprintf("%s/%d", in.Cfg.Group, in.ID) }

// member returns the local copy's entry among the members, as of the latest Follow or promotion.
func (in *Instance) member() shard.Member {
	if c := in.LatestCopy.Load(); c != nil {
		for _, m := range c.Members {
			if m.Replica == c.Replica {
				return m
			}
		}
	}
	return shard.Member{}
}

// isUpstream reports whether an endpoint is that of the foreign primary that the copy follows, or has last followed.
func (in *Instance) isUpstream(endpoint string) bool {
	c := in.LatestCopy.Load()
	return c != nil && c.Upstream == endpoint || in.State.Load().Upstream == endpoint
}

// IsObserver reports whether the copy is a member that never leads.
func (in *Instance) IsObserver() bool { return in.member().Observer }

// CheckData verifies that the data directory is the one that the state describes. If it has disappeared, the copy is
// lost.
func (in *Instance) CheckData(ctx context.Context) error {
	st := in.State.Load()
	dir := in.inspectDirectory(st)
	switch found := classify(*st, dir); found {
	case unknownData:
		return supervisor.Refuse(
			"%s contains data that this agent has not created: move it away, or list it under adopt",
			in.Server.Data)
	case returned:
		in.Log.Info("the data directory has returned", "path", in.Server.Data)
		return errors.Join(in.State.Update(found.record), in.Disconnect(ctx))
	case goneInPause:
		return ErrPaused
	case gone:
		in.Log.Error("the data directory has disappeared", "path", in.Server.Data)
		if err := in.Server.Kill(ctx); err != nil {
			return err
		}
		return in.State.Update(found.record)
	case otherCluster:
		return supervisor.Refuse(
			"%s belongs to another cluster (system identifier %d, not %d): move it away, or run cairn shard rebuild",
			in.Server.Data, dir.systemID, st.SystemID)
	case promotedByHand:
		// Its timeline may collide with one that Cairn assigns, so the server must neither lead nor follow.
		refused := supervisor.Refuse("%s was promoted by hand, and was stopped: "+
			"run cairn shard rebuild, which keeps this data", in.Server.Data)
		return errors.Join(refused, in.Server.Stop(ctx))
	}
	return nil
}

// inspectDirectory reads only the facts that matter in a state. A copy without data must be able to accept an epoch
// even if the volume of its data directory hangs.
func (in *Instance) inspectDirectory(st *State) directoryFacts {
	dir := directoryFacts{adopts: in.Adopts}
	switch {
	case st.Phase == Absent && !in.Adopts:
		dir.empty = supervisor.IsEmpty(in.Server.Data)
	case st.HasData(), st.Phase == Lost && st.WasWhole:
		dir.systemID = in.Server.SystemID()
		dir.isStandby = supervisor.Exists(in.Server.Path("standby.signal"))
		dir.hasVersion = supervisor.Exists(in.Server.Path("PG_VERSION")) // last, in case the directory is disappearing
	}
	return dir
}

// PromotedByHand reports whether a standby has left recovery without the agent.
func (in *Instance) PromotedByHand() bool {
	st := in.State.Load()
	return st.HasData() && !st.Primary && !supervisor.Exists(in.Server.Path("standby.signal"))
}

// WantsDelay reports whether the copy should be delayed once it is whole.
func (in *Instance) WantsDelay() bool {
	return in.IsObserver() && in.Cfg.ReplayDelay > 0 && in.LatestCopy.Load().Upstream == ""
}

// VirtualIPs returns the addresses that the copy holds as the primary.
func (in *Instance) VirtualIPs() []netip.Addr { return in.Cfg.VirtualIPs[in.ID] }

// UpstreamSlot derives the name from the copy's address, because several clusters may follow one primary.
func (in *Instance) UpstreamSlot() string {
	return fmt.Sprintf("%s%08x", conf.UpstreamSlotPrefix, crc32.ChecksumIEEE([]byte(in.Cfg.Listen)))
}
