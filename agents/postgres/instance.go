package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/shard"
)

// instance is the copy of one shard: its server, its files and its state. Calls from Cairn run one at a time. Between
// them, one background task watches the primary or keeps the standby streaming.
type instance struct {
	machine  *machine
	cfg      *Config       // the machine's
	settings *liveSettings // the machine's
	account  *account      // the machine's

	id     shard.ID
	dir    string // for the agent's files
	host   string
	port   int
	adopts bool // the data directory existed before the group, and is listed in Config.Adopt
	log    *slog.Logger

	server   server
	wal      walDir
	dirs     *directories
	dialer   *dialer
	self     selfStandby // a primary starts it, and fencing stops it
	state    *store[state]
	calls    *calls // serializes the calls from Cairn
	disks    diskWatch
	warnings *warnings

	latestCopy atomic.Pointer[shard.Copy] // from the latest Follow or promotion; nil before the first
	leadership atomic.Pointer[leadership] // nil unless the primary's task is running
	hungPID    atomic.Int64               // pid of a postmaster that accepts no connections, or 0
	archiving  guarded[archiveSettings]
	observed   guarded[observation]

	// Used by the task, and by calls that have stopped it.
	lastStart    time.Time
	killed       bool     // the agent has killed the server, so it starts it again even if the shard is paused
	missingSlots []string // logical slots of the primary that this standby lacks

	files   sync.Mutex        // orders changes of the state and of the server's settings
	role    *role             // nil until configure is first called
	written map[string]string // parameters in postgresql.auto.conf; nil: unknown

	writtenRules string // the agent's block of pg_hba.conf; guarded by files
}

// observation is what the agent has last seen of a copy.
type observation struct {
	shard.Status
	activity  string   // what the agent does, such as "cloning"
	streaming bool     // it is a standby that receives the WAL of the leader
	lag       int64    // bytes that such a standby has not replayed
	stuckAt   uint64   // the LSN at which replay is stuck (see replayProgress), or 0
	stalled   []uint64 // the replicas that hold up the commits of a primary

	logins      loginResult
	setAsideDir string // the directory that Status.SetAside names

	shutDownAt uint64 // the LSN at which the shutdown record of a foreign primary ends, or 0

	replayedSegment string // the newest WAL segment that the server has opened since it last streamed

	healthyAt time.Time // when the copy last led, streamed, or advanced in the replay of its local WAL
	starts    int       // the server's starts since healthyAt; a planned stop or new settings reset the count
}

const (
	topicProblem topic = iota // why the copy neither leads nor streams
	topicLoopback
	topicObstacle
	topicVirtualIP
	topicVirtualIPSetup
	topicHook
	topicDisk
	topicModule
	topicRestart
	topicSettings
	topicDrift
	topicSlots
	topicUnreadable
	topicPassword
	topicArchive
	topicBackupOptions
	topicRetention
	topicSecrets
	topicSubscriptions
	topicUnchecked
	topicPeers
	topicDifferences
	topicDelay
	topicResumed
	topicRules
	topicStopped
)

// refusal wraps an error that ends a standby's task. The task retries after all other errors. Cairn records the
// refusal, and then calls Follow again or places the copy elsewhere.
type refusal struct{ error }

// refuse formats a refusal.
func refuse(format string, args ...any) error { return refusal{fmt.Errorf(format, args...)} }

// asRefusal turns an error into a refusal.
func asRefusal(err error) error { return refusal{err} }

// isRefusal reports whether err is or wraps a refusal.
func isRefusal(err error) bool {
	_, refused := errors.AsType[refusal](err)
	return refused
}

var errPaused = errors.New("the shard is paused, so the agent leaves the server alone")

// newInstance reads the state of a shard's copy, which may be absent. It changes nothing.
func newInstance(m *machine, id shard.ID, log *slog.Logger) (*instance, error) {
	dir := filepath.Join(m.cfg.Directory, fmt.Sprint(id))
	host, port, err := address(m.cfg.Listen, id)
	if err != nil {
		return nil, err
	}
	log = log.With("shard", id)
	s := server{
		installed: m.installed,
		bin:       m.cfg.BinDir,
		data:      cmp.Or(m.cfg.Adopt[id], filepath.Join(dir, "data")),
		log:       filepath.Join(dir, "server.log"),
	}
	in := &instance{
		machine:  m,
		cfg:      m.cfg,
		settings: m.settings,
		account:  m.account,
		id:       id,
		dir:      dir,
		host:     host,
		port:     port,
		adopts:   m.cfg.Adopt[id] != "",
		log:      log,
		server:   s,
		wal:      walOf(s),
		dialer:   &dialer{cfg: m.cfg, account: m.account, id: id, dir: dir, server: s, log: log},
		calls:    newCalls(),
		warnings: newWarnings(log),
	}
	in.state, err = openStore[state](dir, &in.files)
	if err != nil {
		return nil, err
	}
	in.dirs = &directories{id: id, server: s, state: in.state, account: m.account, log: log}
	in.observed.update(func(o *observation) { o.healthyAt = time.Now() })
	return in, nil
}

// forgetServer forgets the role, the observations and the warnings of a server whose data is gone.
func (in *instance) forgetServer() {
	in.files.Lock()
	in.role, in.written = nil, nil
	in.dialer.forgetPassfile()
	in.files.Unlock()
	in.observed.update(func(o *observation) { *o = observation{healthyAt: time.Now()} })
	in.warnings.clearAll()
}

// name returns the name of the shard, such as pg/0.
func (in *instance) name() string { return fmt.Sprintf("%s/%d", in.cfg.Group, in.id) }

// member returns the local copy's entry among the members, as of the latest Follow or promotion.
func (in *instance) member() shard.Member {
	if c := in.latestCopy.Load(); c != nil {
		for _, m := range c.Members {
			if m.Replica == c.Replica {
				return m
			}
		}
	}
	return shard.Member{}
}

func (in *instance) isObserver() bool { return in.member().Observer }

// checkData verifies that the data directory is the one that the state describes. If it has disappeared, the copy is
// lost.
func (in *instance) checkData(ctx context.Context) error {
	switch st := in.state.Load(); {
	case st.Phase == absent && !in.adopts && !isEmpty(in.server.data):
		return refuse("%s contains data that this agent has not created: move it away, or list it under adopt",
			in.server.data)
	case st.Phase == lost && st.WasWhole && in.server.systemID() == st.SystemID && exists(in.server.path("PG_VERSION")):
		in.log.Info("the data directory has returned", "path", in.server.data)
		return errors.Join(in.state.update(func(s *state) { s.Phase, s.WasWhole = whole, false }), in.disconnect(ctx))
	case !st.hasData():
		return nil
	case in.dirs.dataIsGone() && st.Paused:
		return errPaused
	case in.dirs.dataIsGone():
		in.log.Error("the data directory has disappeared", "path", in.server.data)
		if err := in.server.kill(ctx); err != nil {
			return err
		}
		return in.state.update(func(s *state) { s.Phase, s.WasWhole, s.Attached, s.Rewinds = lost, s.Phase == whole, 0, 0 })
	case in.server.systemID() != st.SystemID:
		return refuse("%s belongs to another cluster (system identifier %d, not %d): move it away",
			in.server.data, in.server.systemID(), st.SystemID)
	case in.promotedByHand():
		// Its timeline may collide with one that Cairn assigns, so the server must neither lead nor follow.
		refused := refuse("%s was promoted by hand, and was stopped: "+
			"save what you need, then delete the directory to have it copied again", in.server.data)
		return errors.Join(refused, in.server.stop(ctx))
	}
	return nil
}

func (d *directories) dataIsGone() bool {
	return d.state.Load().hasData() && !exists(d.server.path("PG_VERSION"))
}

func (in *instance) promotedByHand() bool {
	st := in.state.Load()
	return st.hasData() && !st.Primary && !exists(in.server.path("standby.signal"))
}

// ensureRunning starts the server as a standby, unless it is already running.
func (in *instance) ensureRunning(ctx context.Context) error {
	if in.server.running() {
		return nil
	}
	if time.Since(in.lastStart) < startInterval {
		return asRefusal(in.server.exitError(startFailure))
	}
	control, err := in.prepareStart(ctx)
	if err != nil {
		return err
	}
	options, err := in.standbyOptions(ctx, control)
	if err != nil {
		return err
	}
	return in.start(ctx, options...)
}

// prepareStart checks a stopped server, and returns its control data.
func (in *instance) prepareStart(ctx context.Context) (control map[string]string, err error) {
	if in.state.Load().Paused && !in.killed {
		return nil, errPaused
	}
	if err := in.server.checkVersion(); err != nil {
		return nil, err
	}
	if control, err = in.server.controlData(ctx); err != nil {
		return nil, err
	}
	if err := in.server.kill(ctx); err != nil {
		return nil, err
	}
	return control, errors.Join(in.checkPort(), in.wal.linkIncoming(), in.wal.trimHistories(), in.reconfigure())
}

func (s server) checkVersion() error {
	if _, err := os.ReadFile(s.path("PG_VERSION")); err != nil {
		return err
	}
	if _, err := s.installed.find(s.major()); err != nil {
		return refuse("%s has data of PostgreSQL %d, but %w", s.data, s.major(), err)
	}
	return nil
}

func (in *instance) checkPort() error {
	l, err := net.Listen("tcp", net.JoinHostPort(in.host, fmt.Sprint(in.port)))
	if err != nil {
		return refuse("%w: stop the process that uses the port, or change listen", err)
	}
	return l.Close()
}

// standbyLimits are the parameters that must not be lower on a standby than on its primary, with their defaults and
// their names in the control data.
var standbyLimits = []struct {
	name, control string
	byDefault     int
}{
	{"max_connections", "max_connections setting", 100},
	{"max_locks_per_transaction", "max_locks_per_xact setting", 64},
	{"max_prepared_transactions", "max_prepared_xacts setting", 0},
	{"max_wal_senders", "max_wal_senders setting", 10},
	{"max_worker_processes", "max_worker_processes setting", 8},
}

// standbyOptions returns the options that raise standbyLimits to the primary's values. If an operator lowers one of
// these limits, a standby thus keeps the higher value until the primary has the lower value.
func (in *instance) standbyOptions(ctx context.Context, control map[string]string) (options []string, err error) {
	for _, limit := range standbyLimits {
		needed, _ := strconv.Atoi(control[limit.control])
		if _, set := in.settings.Load().Parameters[limit.name]; !set && needed <= limit.byDefault {
			continue
		}
		out, err := in.server.run(ctx, "postgres",
			append([]string{"-C", limit.name, "-D", in.server.data}, in.configOption()...)...)
		if err != nil {
			return nil, asRefusal(err)
		}
		if configured, _ := strconv.Atoi(strings.TrimSpace(out)); configured < needed {
			options = append(options, fmt.Sprintf("--%s=%d", limit.name, needed))
		}
	}
	return options, nil
}

func (in *instance) configOption() []string {
	if file := in.state.Load().ConfigFile; file != "" {
		return []string{"--config-file=" + file}
	}
	return nil
}

// start starts the server. The caller has called prepareStart.
func (in *instance) start(ctx context.Context, options ...string) error {
	in.log.Info("starting the server", "options", options)
	in.lastStart, in.killed = time.Now(), false
	in.observed.update(func(o *observation) { o.starts++ })
	if err := in.server.start(ctx, append(in.configOption(), options...)); err != nil {
		return asRefusal(err)
	}
	return nil
}

// startedAt returns when the agent has last started the server, or the zero time if it has stopped it on purpose since.
func (in *instance) startedAt() time.Time { return in.lastStart }

// expectRestart records that the server was stopped on purpose, so that its next start need not wait.
func (in *instance) expectRestart() { in.lastStart = time.Time{} }

// stop shuts down a standby.
func (in *instance) stop(ctx context.Context, reason string) error {
	if in.state.Load().Paused {
		return errPaused
	}
	if in.server.running() {
		in.log.Info("stopping the server", "reason", reason)
	}
	in.lastStart = time.Time{}
	start := time.Now()
	in.observed.update(func(o *observation) { o.starts = 0 })
	// The time of a planned shutdown does not count towards unhealthyAfter.
	defer in.observed.update(func(o *observation) { o.healthyAt = o.healthyAt.Add(time.Since(start)) })
	return in.server.stop(ctx)
}

// close stops the copy because the agent exits.
func (m *managedCopy) close(ctx context.Context) error {
	m.local.calls.stopTask()
	_ = m.replacer.reset(ctx) // if a step does not end, the next agent cleans up after it
	if st := m.local.state.Load(); !st.hasData() || st.Released || st.Paused && !st.Primary {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, stopTimeout+queryTimeout)
	defer cancel()
	return errors.Join(m.local.server.stop(ctx), m.local.killPrimary(ctx))
}

func (m *managedCopy) drop(ctx context.Context) error {
	m.local.calls.stopTask()
	defer m.local.self.stop()
	if err := m.replacer.drop(ctx); err != nil {
		return err
	}
	if st := m.local.state.Load(); !st.Released && (st.hasData() || st.Phase == partial) {
		if err := m.deleteData(ctx, st); err != nil {
			return err
		}
	}
	if st := m.local.state.Load(); st.Upstream != "" && !st.Released {
		m.follower.dropUpstreamSlot(ctx, st.Upstream)
	}
	if err := errors.Join(m.local.dirs.removeNewData(), m.local.state.removeFile()); err != nil {
		return err
	}
	m.local.forgetServer()
	m.local.state.reset()
	return nil
}

// deleteData stops the server, and deletes its data directory. A directory that may have commits that no other copy has
// is renamed instead. That is the case if it holds another database cluster, if the server was promoted by hand, if a
// recovery has superseded it, or if it was an asynchronous primary.
func (m *managedCopy) deleteData(ctx context.Context, st *state) error {
	if err := m.local.server.stop(ctx); err != nil {
		return err
	}
	dir, id := m.local.server.realPath(), m.local.server.systemID()
	if id != 0 &&
		(id != st.SystemID || m.local.promotedByHand() || st.Superseded || st.Async && st.Unverified && !st.Primary) {
		suffix := keptSuffix()
		m.local.log.Warn("keeping the data of a dropped copy, because it may have commits that no other copy has",
			"path", dir+suffix)
		if err := m.local.dirs.vacateTablespaces(suffix); err != nil {
			return err
		}
		if err := os.Rename(dir, dir+suffix); err != nil {
			return err
		}
	} else if err := m.archive.spoolBeforeDrop(); err != nil {
		m.local.log.Warn("cannot keep the unarchived WAL of a dropped copy", "error", err)
	}
	m.local.log.Info("deleting the copy", "path", dir)
	if err := m.local.state.update(func(s *state) { s.Phase, s.Primary = partial, false }); err != nil {
		return err
	}
	return errors.Join(m.local.dirs.vacateTablespaces(keepNothing), os.RemoveAll(dir),
		m.local.dirs.removeOldData(), os.RemoveAll(m.local.dialer.passfile()),
		os.RemoveAll(m.local.dialer.toolPassfile()))
}
