package postgres

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/shard"
)

// primary is the task of a copy that leads.
type primary struct {
	local       *instance
	archive     *keeper
	watcher     *watcher
	replication *replication
	term        *leadership
	// postmaster can be signalled without any access to the disk. It is nil if the server had no pid file.
	postmaster *os.Process

	// Used by the monitor.
	quorumAt       time.Time             // when enough standbys were last streaming
	walStall       time.Duration         // how long processes have waited for a WAL write without any flush
	stoppedSenders map[int]time.Duration // how long each WAL sender has been suspended, by pid

	// Guarded by instance.calls.
	rule         string  // the synchronous_standby_names that was written last
	commitsWait  bool    // the checkpointer is known to have loaded a rule that is not empty
	successorPID int     // pid of the WAL sender for the hand-over that was prepared last; 0: unknown
	reserved     session // see reserveSession

	callWaits  atomic.Bool       // Lead or Confirm is waiting for the standbys
	awaitsDisk atomic.Bool       // its disk stalls, and no copy could take over
	senders    guarded[[]sender] // as the monitor has last seen them
	lacksSlots atomic.Bool       // the replication slot of some member could not be created
}

// leadership is what the other parts of the agent know about a primary during one epoch. Only the primary changes it.
type leadership struct {
	epoch    shard.Epoch
	hasLease func() bool

	members     atomic.Pointer[shard.Copy]
	leasedAt    atomic.Pointer[time.Time] // when the watchdog last saw the lease; nil: never
	established atomic.Bool               // a quorum has the first WAL record of this epoch, so clients may be served
	hasModule   atomic.Bool               // the server has loaded the module, so it fences itself
	diskHung    atomic.Bool               // see watchDisk
}

// isEstablishedAt reports whether the copy has completed Lead at an epoch. l may be nil.
func (l *leadership) isEstablishedAt(e shard.Epoch) bool {
	return l != nil && l.epoch == e && l.established.Load()
}

// watchPrimary starts the primary's task. The task stops the server if the server hangs or stays without a lease.
func (p *promoter) watchPrimary(c shard.Copy) *primary {
	t := &primary{
		local:       p.local,
		archive:     p.archive,
		watcher:     p.watcher,
		replication: p.replication,
		term:        &leadership{epoch: c.Epoch, hasLease: c.HasLease},
		quorumAt:    time.Now(),
		rule:        quorumRule(c),
		reserved:    session{open: p.local.dialer.connectWithLockTimeout},
	}
	t.commitsWait = t.rule != ""
	if pid := p.local.server.readPIDFile().pid; pid > 0 {
		t.postmaster, _ = os.FindProcess(pid) // never fails on Unix; on Linux, the handle is immune to a reused pid
	}
	t.term.members.Store(&c)
	p.local.leadership.Store(t.term)
	p.local.observed.update(func(o *observation) { o.activity, o.Held.Position.Epoch = "leading", shard.Epoch(c.History) })
	p.reportLostSlots()
	p.watcher.startTask(c, t.run)
	p.local.calls.onStopTask(t.reserved.close)
	return t
}

// run watches the server until one of the watchers fails, or the task is cancelled.
func (p *primary) run(task context.Context) error {
	g, ctx := errgroup.WithContext(task)
	g.Go(func() error { return p.monitor(ctx) })
	g.Go(func() error { return p.watchdog(ctx) })
	g.Go(func() error { return p.watchConnections(ctx) })
	g.Go(func() error { return p.watchStalls(ctx) })
	g.Go(func() error { return p.watchDisk(ctx) })
	g.Go(func() error { return p.watchLogins(ctx) })
	<-ctx.Done()
	p.local.leadership.Store(nil)
	return p.resign(task, context.Cause(ctx), g)
}

// resign waits for the watchers, and stops the server unless the task was cancelled. Both take as long as a disk hangs,
// so resign reports the cause to Cairn without waiting for them. Cairn then revokes the lease, and elects a successor.
func (p *primary) resign(task context.Context, cause error, watchers *errgroup.Group) error {
	if task.Err() == nil && p.local.disks.check() != nil && p.postmaster != nil { // killPrimary reads files first
		p.local.killPostmaster(p.postmaster)
	}
	stopped := make(chan error, 1)
	go func() {
		if errors.Is(cause, errNoLease) {
			p.local.shutDownFenced(task, p.term)
		}
		var err error
		if task.Err() == nil {
			err = p.local.killPrimary(task)
		}
		_ = watchers.Wait() // cause is their first error
		stopped <- err
	}()
	select {
	case err := <-stopped:
		return errors.Join(cause, err)
	case <-task.Done():
	case <-time.After(resignDelay):
		p.local.observed.update(func(o *observation) { o.activity, o.Followers, o.Failure = "", nil, cause.Error() })
		p.local.warnings.set(topicProblem, cause.Error())
		p.term.members.Load().Notify()
	}
	return errors.Join(cause, <-stopped)
}

// failoverAfter returns the group's failover_after: how long the other nodes wait before they replace this primary. l
// may be nil.
func (l *leadership) failoverAfter() time.Duration {
	if l == nil {
		return 0
	}
	return l.members.Load().FailoverAfter()
}

// serves reports whether clients should use the primary. It stays true for up to failover_after after the lease has
// lapsed, so that a load balancer keeps the sessions that are blocked until the lease returns.
func (l *leadership) serves() bool {
	if l == nil || !l.established.Load() {
		return false
	}
	leasedAt := l.leasedAt.Load()
	return l.hasLease() || leasedAt != nil && time.Since(*leasedAt) < l.failoverAfter()
}

var errNoLease = errors.New("the primary was stopped because it had no lease")

// watchdog fails after leaseGrace plus failover_after without a lease. Until then, it freezes a server that lacks the
// module, and resumes it if the lease returns. It adds up its intervals instead of reading the clock, so that a pause
// of the agent itself is ignored.
func (p *primary) watchdog(ctx context.Context) error {
	if err := p.awaitEstablished(ctx); err != nil {
		return err
	}
	frozen, waited := false, time.Duration(0)
	for interval := firstLeaseWait; wait(ctx, interval) == nil; {
		waited += interval
		switch {
		case p.term.hasLease():
			p.term.leasedAt.Store(new(time.Now()))
			waited = 0
			if frozen {
				frozen = false
				p.local.server.signalAll(anyTitle, syscall.SIGCONT)
			}
		case waited > leaseGrace+p.term.failoverAfter():
			return errNoLease
		case !p.term.hasModule.Load():
			frozen = true
			p.local.server.signalAll(anyTitle, syscall.SIGSTOP)
		}
		interval = watchdogInterval
		if p.term.hasModule.Load() {
			interval = tick
		}
	}
	return ctx.Err()
}

// awaitEstablished waits until Lead has succeeded. It fails if Cairn has interrupted Lead and does not repeat it, as
// happens on a node that is cut off.
func (p *primary) awaitEstablished(ctx context.Context) error {
	for abandoned := time.Duration(0); !p.term.established.Load(); abandoned += watchdogInterval {
		if p.callWaits.Load() {
			abandoned = 0
		} else if abandoned > leaseGrace+p.term.failoverAfter() {
			return errNoLease
		}
		if err := wait(ctx, watchdogInterval); err != nil {
			return err
		}
	}
	return nil
}

// monitor returns when the server has exited or hangs.
func (p *primary) monitor(ctx context.Context) error {
	local := session{open: p.local.dialer.connectWithLockTimeout}
	defer local.close()
	var lastUpkeep time.Time
	var snapshot *timeoutSnapshot // set if the previous attempt timed out
	postmaster := p.local.server.readPIDFile().pid
	for answered := time.Now(); ctx.Err() == nil; {
		limit := p.local.unresponsiveAfter()
		attempt, cancel := context.WithTimeout(ctx, limit/2)
		conn, err := local.get(attempt)
		if err == nil {
			err = p.sample(attempt, conn)
		}
		previous := snapshot
		snapshot = nil
		if err != nil && attempt.Err() != nil {
			snapshot = p.takeTimeoutSnapshot()
		}
		cancel()
		if time.Since(lastUpkeep) >= upkeepInterval && ctx.Err() == nil {
			lastUpkeep = time.Now()
			p.upkeep(ctx, conn, err == nil)
		}
		switch {
		case err == nil:
			answered = time.Now()
			idle, cancel := context.WithTimeout(ctx, tick)
			// No notification ever arrives, but this wait ends at once if the postmaster dies.
			_, _ = conn.WaitForNotification(idle)
			cancel()
		case !p.local.server.running():
			return p.local.server.exitError(crash)
		case p.local.server.readPIDFile().pid != postmaster:
			return errors.New("the server was restarted by hand")
		case p.mayHang(): // for example, an operator may be stopping it
			_ = wait(ctx, tick)
		case errors.Is(err, errWALStalled):
			return err
		case snapshot != nil && snapshot.noProgressSince(previous):
			return fmt.Errorf("the primary was stopped because it did not answer for %s, and made no progress", limit)
		default:
			if time.Since(answered) > stuckAfter {
				p.local.warnings.setf(topicProblem, "the primary keeps running, but the agent cannot query it: %v", err)
			}
			_ = wait(ctx, pollInterval(answered))
		}
	}
	return ctx.Err()
}

// sample reads the position of the primary and of its standbys.
func (p *primary) sample(ctx context.Context, conn *pgx.Conn) error {
	senders, err := querySenders(ctx, conn)
	if err != nil {
		return err
	}
	p.senders.update(func(s *[]sender) { *s = senders })
	c := p.term.members.Load()
	name := func(replica uint64) string { return voterName(replica, c.Epoch) }
	quorate := c.Async || majorityStreams(*c, senders, name)
	if quorumRule(*c) == selfName {
		quorate = findSender(senders, selfName).Flushed > 0
	}
	if quorate {
		p.quorumAt = time.Now()
		p.local.warnings.clear(topicProblem)
	} else if time.Since(p.quorumAt) > stuckAfter {
		p.local.warnings.setf(topicProblem, "commits wait, because too few standbys stream")
	}
	if !quorate && (!p.term.established.Load() || time.Since(p.quorumAt) > stuckAfter) && !p.local.state.Load().Paused {
		if err := p.freeSenders(ctx, conn, *c, senders); err != nil {
			return err
		}
	}
	p.endStoppedSenders(senders)
	before := p.local.status().Held.Position
	if err := p.replication.reportFollowers(ctx, conn, *c, senders); err != nil {
		return err
	}
	return p.checkWAL(ctx, conn, p.local.status().Held.Position != before)
}

// freeSenders makes room under max_wal_senders for the standbys that are not connected. It terminates as few WAL
// senders of backups and other consumers as necessary. It is only called while commits wait for those standbys.
func (p *primary) freeSenders(ctx context.Context, conn *pgx.Conn, c shard.Copy, senders []sender) error {
	var limit int
	if err := conn.QueryRow(ctx, "select current_setting('max_wal_senders')::int").Scan(&limit); err != nil {
		return err
	}
	others := slices.DeleteFunc(slices.Clone(senders), func(s sender) bool {
		return strings.HasPrefix(s.Name, "cairn_") || s.Name == applicationName
	})
	slices.SortFunc(others, func(a, b sender) int { return b.PID - a.PID }) // usually the newest first
	excess := len(others) + len(c.Members) - 1 - limit
	if c.All {
		excess++ // for selfName
	}
	for _, s := range others[:min(max(excess, 0), len(others))] {
		p.local.log.Warn("ending a WAL sender, because the standbys need it: raise max_wal_senders",
			"pid", s.PID, "application", s.Name)
		readProcess(s.PID).terminate()
	}
	return nil
}

// reportFollowers updates the status of a primary. A standby has caught up if it has flushed all WAL that the primary
// had at the previous call, and its replay is not stuck. An observer's replay may stand still on purpose.
func (r *replication) reportFollowers(ctx context.Context, conn *pgx.Conn, c shard.Copy, senders []sender) error {
	var at shard.Position
	if err := conn.QueryRow(ctx, "select "+sqlTimeline+", "+sqlFlushed).Scan(&at.Epoch, &at.Offset); err != nil {
		return err
	}
	before := r.local.observed.load()
	var followers []shard.Follower
	replays := map[int]replayProgress{}
	for _, m := range c.Members {
		f := shard.Follower{Replica: m.Replica}
		if s := findSender(senders, voterName(m.Replica, c.Epoch)); s.PID != 0 {
			f.CaughtUp = s.Streaming && s.Flushed >= min(before.Held.Position.Offset, at.Offset)
			f.BytesLeft = max(0, int64(at.Offset-s.Flushed))
			if lsn, ok := r.watcher.observerReplay(m); ok && m.Observer && s.Replayed == 0 {
				s.Replayed = lsn
			}
			if replay := r.replays[s.PID]; s.Replayed > 0 {
				stuck := replay.isStuck(s.Replayed, s.Flushed) && !m.Observer
				f.CaughtUp, f.BytesUnapplied = f.CaughtUp && !stuck, max(0, int64(s.Flushed-s.Replayed))
				replays[s.PID] = replay
			}
		} else if s := findSender(senders, nonVoterName(m.Replica)); s.PID == 0 {
			continue
		} else if s.Replayed > 0 { // a clone or a rewind has ended, and the server catches up
			f.BytesLeft = max(0, int64(at.Offset-s.Replayed))
		} else if err := conn.QueryRow(ctx, `
			select coalesce(max(coalesce(backup_total - backup_streamed, $2)), 0)
			from pg_stat_progress_basebackup join pg_stat_activity using (pid)
			where application_name = $1`, nonVoterName(m.Replica), before.Bytes).Scan(&f.BytesLeft); err != nil {
			return err
		}
		followers = append(followers, f)
	}
	r.replays = replays
	r.local.observed.update(func(o *observation) {
		o.Held.Position = at
		o.Followers = followers
		o.healthyAt = time.Now()
		o.starts = 0
	})
	sameState := func(a, b shard.Follower) bool { return a.Replica == b.Replica && a.CaughtUp == b.CaughtUp }
	if !slices.EqualFunc(before.Followers, followers, sameState) {
		c.Notify()
	}
	return nil
}

// upkeep repairs settings and slots. Its errors are no reason to replace the primary. It rewrites the configuration
// files even if the agent cannot query the server, because a bad setting may be the cause.
func (p *primary) upkeep(task context.Context, conn *pgx.Conn, canQuery bool) {
	ctx, cancel := context.WithTimeout(task, queryTimeout)
	defer cancel()
	var err error
	paused := p.local.state.Load().Paused
	if canQuery {
		var module bool
		module, err = p.watcher.inspectSettings(ctx, conn,
			"at its next hand-over: cairn shard transfer SHARD --to NODE")
		if err == nil {
			p.term.hasModule.Store(module)
		}
		if err == nil && !paused {
			err = p.repairSlots(ctx, conn)
		}
	}
	if !paused && p.local.server.running() {
		err = errors.Join(err, p.local.reconfigure())
	}
	if err != nil && ctx.Err() == nil {
		p.local.log.Warn("upkeep of the primary failed", "error", err)
	}
}

// inspectSettings updates the warnings about the module and about what needs a restart. restartHint is appended to the
// latter warning, and tells the operator when the server will next restart.
func (w *watcher) inspectSettings(
	ctx context.Context, conn *pgx.Conn, restartHint string,
) (hasModule bool, err error) {
	var requests uint64
	var weakened string
	if err := conn.QueryRow(ctx, `
		select exists (select from pg_settings where name = 'cairn.lease_file'),
		       (select coalesce(sum(xact_commit + xact_rollback), 0)::int8 from pg_stat_database),
		       (select coalesce(min(name || ' = ' || setting), '') from pg_file_settings
		        where applied and name in ('synchronous_commit', 'fsync')
		              and lower(setting) not in ('on', 'true', 'yes', '1', 'remote_apply'))`,
	).Scan(&hasModule, &requests, &weakened); err != nil {
		return false, err
	}
	if weakened != "" {
		w.local.warnings.setf(topicSettings, "%s, so a failover may lose acknowledged commits", weakened)
	} else {
		w.local.warnings.clear(topicSettings)
	}
	w.local.observed.update(func(o *observation) { o.Requests = requests })
	const risks = "without the module, a former primary can serve stale reads, " +
		"and a cancelled commit can become visible before a standby has it"
	switch {
	case hasModule:
		w.local.warnings.clear(topicModule)
	case w.local.server.programs().module == "":
		w.local.warnings.setf(topicModule, risks+": run cairn-postgres install-module, and restart the agent")
	default:
		w.local.warnings.setf(topicModule, risks+": it is loaded at the next restart")
	}
	pending, err := pendingRestart(ctx, conn)
	if w.local.server.binaryReplaced() {
		pending = append(pending, "an update of PostgreSQL")
	}
	if len(pending) == 0 {
		w.local.warnings.clear(topicRestart)
	} else {
		w.local.warnings.setf(topicRestart, "%s: applied when the server restarts %s", strings.Join(pending, ", "), restartHint)
	}
	return hasModule, err
}

// sqlPrimaryNeedsRestart is true for a row of pg_settings that would change if the server restarted as a primary. That
// includes the standbyLimits that the agent has raised on the command line, but no other command-line option. Patroni
// repeats the configured limits there, and those would not change.
const sqlPrimaryNeedsRestart = `case when source <> 'command line' then pending_restart
	else name like 'max\_%' and (name, setting) not in (
		select distinct on (lower(f.name)) lower(f.name), f.setting from pg_file_settings f
		where f.name is not null order by lower(f.name), f.seqno desc) end`

// pendingRestart returns the names of the parameters that would change if the server restarted as a primary.
func pendingRestart(ctx context.Context, conn *pgx.Conn) (names []string, err error) {
	err = conn.QueryRow(ctx,
		"select array_agg(name order by name) from pg_settings where "+sqlPrimaryNeedsRestart).Scan(&names)
	return names, err
}

// checkConfigFiles returns an error if the configuration files have a mistake that makes the server ignore all of them
// at a reload.
func checkConfigFiles(ctx context.Context, conn *pgx.Conn) error {
	var problem *string
	if err := conn.QueryRow(ctx, `
		select min(error || coalesce(' in ' || sourcefile || ', line ' || sourceline, '')) from pg_file_settings
		where error ~ 'syntax error|unrecognized|could not open'`).Scan(&problem); err != nil || problem == nil {
		return err
	}
	return fmt.Errorf("PostgreSQL cannot reload its configuration: %s", *problem)
}

// checkListening returns an error if the server refuses connections at the address of its node. As a primary, it would
// wait for its standbys in vain.
func (in *instance) checkListening(ctx context.Context, conn *pgx.Conn) error {
	var addresses string
	if err := conn.QueryRow(ctx, "show listen_addresses").Scan(&addresses); err != nil ||
		addresses == in.host || addresses == "*" {
		return err
	}
	probe, err := (&net.Dialer{Timeout: tick}).DialContext(ctx, "tcp", net.JoinHostPort(in.host, fmt.Sprint(in.port)))
	if errors.Is(err, syscall.ECONNREFUSED) {
		return fmt.Errorf("the server does not listen on %s, but on %q: correct listen_addresses", in.host, addresses)
	} else if err == nil {
		_ = probe.Close()
	}
	return nil // other errors, such as a slow resolver, must not prevent a failover
}
