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

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/shard"
)

// instance is the copy of one shard. Calls from Cairn run one at a time. Between them, one background task watches the
// primary or keeps the standby streaming.
type instance struct {
	agent  *Agent
	id     shard.ID
	dir    string // for the agent's files
	host   string
	port   int
	adopts bool // the data directory existed before the group, and is listed in Config.Adopt
	server server
	log    *slog.Logger
	router *router // nil without virtual IP addresses and a hook

	calls *semaphore.Weighted // serializes the calls from Cairn
	task  *task               // guarded by calls

	replacer replacer
	disks    diskWatch
	loopback loopbackCheck

	preparing *semaphore.Weighted // serializes prepareRepository
	archiving guarded[archiveState]

	reserved   session // guarded by calls; see reserveSession
	self       selfStandby
	promotion  atomic.Pointer[promotion]  // the latest one, which may have ended
	latestCopy atomic.Pointer[shard.Copy] // from the latest Follow or promotion; nil before the first

	// Used by the task, and by calls that have stopped it.
	lastStart    time.Time
	killed       bool     // the agent has killed the server, so it starts it again even if the shard is paused
	missingSlots []string // logical slots of the primary that this standby lacks

	replays map[int]replayProgress // the progress of a primary's standbys, by the pid of their WAL sender

	observerReplays sync.Map // by node: the LSN that probeObserver has last read

	clones   cloneAttempts
	restarts backoff // spaces out the restarts that settings, logical slots and updates require

	rotatedPassword atomic.Pointer[string] // the password in use, if it has changed since the agent started
	replayPaused    atomic.Bool            // an administrator had paused the replay at the last check

	state   atomic.Pointer[state]
	primary atomic.Pointer[primary] // nil unless the primary's task is running
	hungPID atomic.Int64            // pid of a postmaster that accepts no connections, or 0

	files   sync.Mutex        // orders changes of the state and of the server's settings
	role    *role             // nil until configure is first called
	written map[string]string // parameters in postgresql.auto.conf; nil: unknown

	writtenRules string // the agent's block of pg_hba.conf; guarded by files

	mu       sync.Mutex
	observed observation
	warnings map[topic]string
}

type task struct {
	epoch  shard.Epoch
	cancel context.CancelFunc
	done   chan struct{}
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

// topic identifies a warning, so that a later warning on the same topic replaces it.
type topic int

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

func refuse(format string, args ...any) error { return refusal{fmt.Errorf(format, args...)} }

var errPaused = errors.New("the shard is paused, so the agent leaves the server alone")

func newInstance(a *Agent, id shard.ID) (*instance, error) {
	dir := filepath.Join(a.cfg.Directory, fmt.Sprint(id))
	host, port, err := address(a.cfg.Listen, id)
	if err != nil {
		return nil, err
	}
	st, err := readState(dir)
	if err != nil {
		return nil, err
	}
	in := &instance{
		agent: a, id: id, dir: dir, host: host, port: port, adopts: a.cfg.Adopt[id] != "", log: a.log.With("shard", id),
		server: server{
			installed: a.installed,
			bin:       a.cfg.BinDir,
			data:      cmp.Or(a.cfg.Adopt[id], filepath.Join(dir, "data")),
			log:       filepath.Join(dir, "server.log"),
		},
		calls: semaphore.NewWeighted(1), warnings: map[topic]string{}, observed: observation{healthyAt: time.Now()},
	}
	in.state.Store(st)
	in.preparing = semaphore.NewWeighted(1)
	in.reserved.open = in.connectWithLockTimeout
	return in, nil
}

// name returns the name of the shard, such as pg/0.
func (in *instance) name() string { return fmt.Sprintf("%s/%d", in.agent.cfg.Group, in.id) }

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

// runExclusive runs f when no other call for the copy is running. It does not run f if ctx has already ended.
func (in *instance) runExclusive(ctx context.Context, f func() error) error {
	if err := in.calls.Acquire(ctx, 1); err != nil {
		return err
	}
	defer in.calls.Release(1)
	return f()
}

// startTask runs f in the background. If f returns before it is cancelled, its error is reported to Cairn as the copy's
// failure.
func (in *instance) startTask(c shard.Copy, f func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	t := &task{epoch: c.Epoch, cancel: cancel, done: make(chan struct{})}
	in.task = t
	in.updateObserved(func(o *observation) { o.Failure = "" })
	go in.inspectRegularly(ctx, c)
	go in.keepArchive(ctx, c)
	go in.measure(ctx)
	go in.watchPostmaster(ctx)
	go loginProbe{in}.run(ctx, c)
	go in.loopback.run(ctx, in)
	go func() {
		err := f(ctx)
		failed := ctx.Err() == nil
		cancel()
		in.updateObserved(func(o *observation) {
			o.activity, o.streaming, o.Followers, o.stalled, o.logins = "", false, nil, nil, loginResult{}
			if failed {
				o.Failure = err.Error()
			}
		})
		close(t.done)
		if failed {
			in.warn(topicProblem, "%v", err)
			c.Notify()
		}
	}()
}

// taskRuns reports whether the copy leads or follows at an epoch.
func (in *instance) taskRuns(e shard.Epoch) bool {
	if in.task == nil || in.task.epoch != e {
		return false
	}
	select {
	case <-in.task.done:
		return false
	default:
		return true
	}
}

func (in *instance) stopTask() {
	in.reserved.close()
	if in.task != nil {
		in.task.cancel()
		<-in.task.done
		in.task = nil
	}
}

// checkData verifies that the data directory is the one that the state describes. If it has disappeared, the copy is
// lost.
func (in *instance) checkData(ctx context.Context) error {
	switch st := in.state.Load(); {
	case st.Phase == absent && !in.adopts && !isEmpty(in.server.data):
		return refuse("%s contains data that this agent has not created: move it away, or list it under adopt",
			in.server.data)
	case st.Phase == lost && st.WasWhole && in.server.systemID() == st.SystemID && exists(in.server.path("PG_VERSION")):
		in.log.Info("the data directory has returned", "path", in.server.data)
		return errors.Join(in.update(func(s *state) { s.Phase, s.WasWhole = whole, false }), in.disconnect(ctx))
	case !st.hasData():
		return nil
	case in.dataIsGone() && st.Paused:
		return errPaused
	case in.dataIsGone():
		in.log.Error("the data directory has disappeared", "path", in.server.data)
		if err := in.server.kill(ctx); err != nil {
			return err
		}
		return in.update(func(s *state) { s.Phase, s.WasWhole, s.Attached, s.Rewinds = lost, s.Phase == whole, 0, 0 })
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

func (in *instance) dataIsGone() bool {
	return in.state.Load().hasData() && !exists(in.server.path("PG_VERSION"))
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
		return refusal{in.server.exitError(startFailure)}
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
	if err := in.checkVersion(); err != nil {
		return nil, err
	}
	if control, err = in.server.controlData(ctx); err != nil {
		return nil, err
	}
	if err := in.server.kill(ctx); err != nil {
		return nil, err
	}
	return control, errors.Join(in.checkPort(), in.server.linkIncoming(), in.server.trimHistories(), in.reconfigure())
}

func (in *instance) checkVersion() error {
	if _, err := os.ReadFile(in.server.path("PG_VERSION")); err != nil {
		return err
	}
	if _, err := in.agent.installed.find(in.server.major()); err != nil {
		return refuse("%s has data of PostgreSQL %d, but %w", in.server.data, in.server.major(), err)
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
		if _, set := in.agent.settings.Load().Parameters[limit.name]; !set && needed <= limit.byDefault {
			continue
		}
		out, err := in.server.run(ctx, "postgres",
			append([]string{"-C", limit.name, "-D", in.server.data}, in.configOption()...)...)
		if err != nil {
			return nil, refusal{err}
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
	in.updateObserved(func(o *observation) { o.starts++ })
	if err := in.server.start(ctx, append(in.configOption(), options...)); err != nil {
		return refusal{err}
	}
	return nil
}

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
	in.updateObserved(func(o *observation) { o.starts = 0 })
	// The time of a planned shutdown does not count towards unhealthyAfter.
	defer in.updateObserved(func(o *observation) { o.healthyAt = o.healthyAt.Add(time.Since(start)) })
	return in.server.stop(ctx)
}

// close stops the copy because the agent exits.
func (in *instance) close(ctx context.Context) error {
	in.stopTask()
	_ = in.replacer.reset(ctx) // if a step does not end, the next agent cleans up after it
	if st := in.state.Load(); !st.hasData() || st.Released || st.Paused && !st.Primary {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, stopTimeout+queryTimeout)
	defer cancel()
	return errors.Join(in.server.stop(ctx), in.killPrimary(ctx))
}

func (in *instance) drop(ctx context.Context) error {
	in.stopTask()
	defer in.self.stop()
	if err := in.replacer.reset(ctx); err != nil {
		return err
	}
	if in.state.Load().Staged.Replacement != 0 {
		if err := in.removeStaged(ctx); err != nil {
			return err
		}
	}
	if st := in.state.Load(); !st.Released && (st.hasData() || st.Phase == partial) {
		if err := in.deleteData(ctx, st); err != nil {
			return err
		}
	}
	if st := in.state.Load(); st.Upstream != "" && !st.Released {
		in.dropUpstreamSlot(ctx, st.Upstream)
	}
	if err := errors.Join(in.removeNewData(), os.RemoveAll(filepath.Join(in.dir, "state.json"))); err != nil {
		return err
	}
	in.files.Lock()
	in.role, in.written = nil, nil
	in.state.Store(&state{})
	in.files.Unlock()
	in.mu.Lock()
	defer in.mu.Unlock()
	in.observed, in.warnings = observation{healthyAt: time.Now()}, map[topic]string{}
	return nil
}

// deleteData stops the server, and deletes its data directory. A directory that may have commits that no other copy has
// is renamed instead. That is the case if it holds another database cluster, if the server was promoted by hand, if a
// recovery has superseded it, or if it was an asynchronous primary.
func (in *instance) deleteData(ctx context.Context, st *state) error {
	if err := in.server.stop(ctx); err != nil {
		return err
	}
	dir, id := in.server.realPath(), in.server.systemID()
	if id != 0 &&
		(id != st.SystemID || in.promotedByHand() || st.Superseded || st.Async && st.Unverified && !st.Primary) {
		suffix := keptSuffix()
		in.log.Warn("keeping the data of a dropped copy, because it may have commits that no other copy has",
			"path", dir+suffix)
		if err := in.vacateTablespaces(suffix); err != nil {
			return err
		}
		if err := os.Rename(dir, dir+suffix); err != nil {
			return err
		}
	} else if err := in.spoolBeforeDrop(); err != nil {
		in.log.Warn("cannot keep the unarchived WAL of a dropped copy", "error", err)
	}
	in.log.Info("deleting the copy", "path", dir)
	if err := in.update(func(s *state) { s.Phase, s.Primary = partial, false }); err != nil {
		return err
	}
	return errors.Join(in.vacateTablespaces(keepNothing), os.RemoveAll(dir),
		in.removeOldData(), os.RemoveAll(in.passfile()),
		os.RemoveAll(in.toolPassfile()))
}

// lastObserved returns a copy of the current observation.
func (in *instance) lastObserved() observation {
	in.mu.Lock()
	defer in.mu.Unlock()
	return in.observed
}

// updateObserved changes the observation under the lock.
func (in *instance) updateObserved(change func(*observation)) {
	in.mu.Lock()
	defer in.mu.Unlock()
	change(&in.observed)
}

// warn sets the warning about a topic, and logs it if it is new. If the formatted text is empty, it clears the warning.
func (in *instance) warn(t topic, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	in.mu.Lock()
	defer in.mu.Unlock()
	if text != "" && text != in.warnings[t] {
		in.log.Warn("the copy needs attention", "reason", text)
	}
	if in.warnings[t] = text; text == "" {
		delete(in.warnings, t)
	}
}

// setWarning replaces the warning about a topic with the result of a check, which is empty if the check has passed.
func (in *instance) setWarning(t topic, text string) { in.warn(t, "%s", text) }

func (in *instance) clearWarning(t topic) { in.setWarning(t, "") }

// warnTemporarily sets a warning about a past event, and clears it after eventWarningTTL.
func (in *instance) warnTemporarily(t topic, text string) {
	in.setWarning(t, text)
	time.AfterFunc(eventWarningTTL, func() { in.clearWarning(t) })
}
