package primary

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/checks"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Task is the task of a copy that leads.
type Task struct {
	local       *local.Instance
	archive     *archive.Keeper
	watcher     *checks.Watcher
	replication *replication
	term        *local.Leadership
	// postmaster can be signalled without any access to the disk. It is nil if the server had no pid file.
	postmaster *os.Process

	// Used by the monitor.
	quorumAt       time.Time             // when enough standbys were last streaming
	walStall       time.Duration         // how long processes have waited for a WAL write without any flush
	stoppedSenders map[int]time.Duration // how long each WAL sender has been suspended, by pid

	// Guarded by local.Instance.Calls.
	rule         string          // the synchronous_standby_names that was written last
	commitsWait  bool            // the checkpointer is known to have loaded a rule that is not empty
	successorPID int             // pid of the WAL sender for the hand-over that was prepared last; 0: unknown
	reserved     session.Session // see reserveSession

	blockage blockage

	callWaits  atomic.Bool                     // Lead or Confirm is waiting for the standbys
	diskStalls atomic.Bool                     // a test write is slow, or has just been
	senders    tasks.Guarded[[]session.Sender] // as the monitor has last seen them
	lacksSlots atomic.Bool                     // the replication slot of some member could not be created
}

// run watches the server until one of the watchers fails, or the task is cancelled.
func (p *Task) run(task context.Context) error {
	g, ctx := errgroup.WithContext(task)
	g.Go(func() error { return p.monitor(ctx) })
	g.Go(func() error { return p.watchdog(ctx) })
	g.Go(func() error { return p.watchConnections(ctx) })
	g.Go(func() error { return p.watchStalls(ctx) })
	g.Go(func() error { return p.watchDisk(ctx) })
	g.Go(func() error { return p.watchLogins(ctx) })
	g.Go(func() error { return p.watchSpace(ctx) })
	<-ctx.Done()
	p.local.EndLeadership()
	return p.resign(task, context.Cause(ctx), g)
}

// resign waits for the watchers, and stops the server unless the task was cancelled. Both take as long as a disk hangs,
// so resign reports the cause to Cairn without waiting for them. Cairn then revokes the lease, and elects a successor.
func (p *Task) resign(task context.Context, cause error, watchers *errgroup.Group) error {
	isDeposed := task.Err() == nil || !p.term.HasLease()
	if isDeposed && p.local.Disks().Check() != nil && p.postmaster != nil { // KillPrimary reads files first
		p.local.KillPostmaster(p.postmaster)
	}
	stopped := make(chan error, 1)
	go func() {
		if errors.Is(cause, errNoLease) {
			p.local.ShutDownFenced(task, p.term)
		}
		var err error
		if task.Err() == nil {
			err = p.local.KillPrimary(task)
		}
		_ = watchers.Wait() // cause is their first error
		stopped <- err
	}()
	select {
	case err := <-stopped:
		return errors.Join(cause, err)
	case <-task.Done():
	case <-time.After(resignDelay):
		p.local.Observe(func(o *local.Observation) {
			o.Activity = ""
			o.Followers = nil
			o.Failure = cause.Error()
		})
		p.local.Warnings().Set(local.TopicProblem, cause.Error())
		p.term.Members.Load().Notify()
	}
	return errors.Join(cause, <-stopped)
}

// watchdog fails after leaseGrace plus failover_after without a lease. Until then, it freezes a server that lacks the
// module, and resumes it if the lease returns. It adds up its intervals instead of reading the clock, so that a pause
// of the agent itself is ignored.
func (p *Task) watchdog(ctx context.Context) error {
	if err := p.awaitEstablished(ctx); err != nil {
		return err
	}
	frozen, waited := false, time.Duration(0)
	for interval := firstLeaseWait; tasks.Wait(ctx, interval) == nil; {
		waited += interval
		f := p.baseFacts()
		f.withoutLease = waited
		switch v := judge(f); {
		case p.term.HasLease():
			p.term.LeasedAt.Store(new(time.Now()))
			waited = 0
			if frozen {
				frozen = false
				p.local.Server().SignalAll(server.AnyTitle, syscall.SIGCONT)
			}
		case v.action == resign:
			return v.reason
		case !p.term.HasModule.Load():
			frozen = true
			p.local.Server().SignalAll(server.AnyTitle, syscall.SIGSTOP)
		}
		interval = watchdogInterval
		if p.term.HasModule.Load() {
			interval = tasks.Aligned(tasks.Tick)
		}
	}
	return ctx.Err()
}

// awaitEstablished waits until Lead has succeeded. It fails if Cairn has interrupted Lead and does not repeat it, as
// happens on a node that is cut off.
func (p *Task) awaitEstablished(ctx context.Context) error {
	for abandoned := time.Duration(0); !p.term.Established.Load(); abandoned += watchdogInterval {
		if p.callWaits.Load() {
			abandoned = 0
		}
		f := p.baseFacts()
		f.withoutLease = abandoned
		if v := judge(f); v.action == resign {
			return v.reason
		}
		if err := tasks.Wait(ctx, watchdogInterval); err != nil {
			return err
		}
	}
	return nil
}

// monitor returns when the server has exited. It reports a server that does not answer, or cannot commit.
func (p *Task) monitor(ctx context.Context) error {
	own := session.Session{Open: p.local.Dialer().ConnectWithLockTimeout}
	defer own.Close()
	var lastUpkeep time.Time
	var snapshot *timeoutSnapshot // set if the previous attempt timed out
	postmaster := p.local.Server().ReadPIDFile().PID
	for answered := time.Now(); ctx.Err() == nil; {
		attempt, cancel := context.WithTimeout(ctx, max(p.local.Config().UnresponsiveAfter/2, session.QueryTimeout))
		conn, err := own.Get(attempt)
		if err == nil {
			err = p.sample(attempt, conn)
		}
		previous := snapshot
		snapshot = nil
		if err != nil && attempt.Err() != nil {
			snapshot = p.takeTimeoutSnapshot()
		}
		cancel()
		if err == nil {
			f := p.baseFacts()
			f.walStall = p.walStall
			p.reportBlockage(fromQueries, judge(f))
		}
		if time.Since(lastUpkeep) >= tasks.UpkeepInterval-tasks.Tick/2 && ctx.Err() == nil {
			lastUpkeep = time.Now()
			p.upkeep(ctx, conn, err == nil)
		}
		if err == nil {
			answered = time.Now()
			idle, cancel := context.WithTimeout(ctx, tasks.Aligned(tasks.Tick))
			// No notification ever arrives, but this wait ends at once if the postmaster dies.
			_, _ = conn.WaitForNotification(idle)
			cancel()
			continue
		}
		query := queryFacts{err: err, unanswered: time.Since(answered), snapshot: snapshot, previous: previous}
		if p.local.Server().Running() {
			query.restarted = p.local.Server().ReadPIDFile().PID != postmaster
		} else {
			query.exit = p.local.Server().ExitError(server.Crash)
		}
		f := p.baseFacts()
		f.query = query
		f.walStall = p.walStall // a failed sample does not end it
		v := judge(f)
		switch v.action {
		case resign:
			return v.reason
		case warn:
			p.local.Warnings().Set(local.TopicProblem, v.reason.Error())
			p.term.Members.Load().Notify() // see shard.Status.FollowersOutdated
		}
		p.reportBlockage(fromQueries, v)
		_ = tasks.Wait(ctx, tasks.PollInterval(answered))
	}
	return ctx.Err()
}

// sample reads the position of the primary and of its standbys.
func (p *Task) sample(ctx context.Context, conn *pgx.Conn) error {
	senders, err := session.QuerySenders(ctx, conn)
	if err != nil {
		return err
	}
	p.senders.Update(func(s *[]session.Sender) { *s = senders })
	c := p.term.Members.Load()
	p.replication.evictOtherGroups(*c, senders)
	quorate := c.Mode.Async || session.MajorityStreams(*c, senders, session.FindVoter)
	if conf.QuorumRule(*c) == conf.SelfName {
		quorate = session.FindSender(senders, conf.SelfName).Flushed > 0
	}
	if quorate {
		p.quorumAt = time.Now()
		p.local.Warnings().Clear(local.TopicProblem)
	} else if time.Since(p.quorumAt) > local.StuckAfter {
		p.local.Warnings().Set(local.TopicProblem,
			"commits wait, because too few standbys stream: start their nodes, or resolve their warnings")
	}
	if !quorate && (!p.term.Established.Load() || time.Since(p.quorumAt) > local.StuckAfter) &&
		!p.local.State().Paused {
		if err := p.freeSenders(ctx, conn, *c, senders); err != nil {
			return err
		}
	}
	p.endStoppedSenders(senders)
	before := p.local.Status().Held.Position
	if err := p.replication.reportFollowers(ctx, conn, *c, senders); err != nil {
		return err
	}
	return p.observeWAL(ctx, conn, p.local.Status().Held.Position != before)
}

// freeSenders makes room under max_wal_senders for the standbys that are not connected. It terminates as few WAL
// senders of backups and other consumers as necessary. It is only called while commits wait for those standbys.
func (p *Task) freeSenders(ctx context.Context, conn *pgx.Conn, c shard.Copy, senders []session.Sender) error {
	var limit int
	if err := conn.QueryRow(ctx, "select current_setting('max_wal_senders')::int").Scan(&limit); err != nil {
		return err
	}
	others := slices.DeleteFunc(slices.Clone(senders), func(s session.Sender) bool {
		return strings.HasPrefix(s.Name, "cairn_") || s.Name == session.ApplicationName
	})
	slices.SortFunc(others, func(a, b session.Sender) int { return b.PID - a.PID }) // usually the newest first
	excess := len(others) + len(c.Members) - 1 - limit
	if c.Mode.All {
		excess++ // for conf.SelfName
	}
	for _, s := range others[:min(max(excess, 0), len(others))] {
		p.local.Log().Warn("ending a WAL sender, because the standbys need it: raise max_wal_senders",
			"pid", s.PID, "application", s.Name)
		server.ReadProcess(s.PID).Terminate()
	}
	return nil
}

// upkeep repairs settings, slots and the agents' role. Its errors are no reason to replace the primary. It rewrites the
// configuration files even if the agent cannot query the server, because a bad setting may be the cause.
func (p *Task) upkeep(task context.Context, conn *pgx.Conn, canQuery bool) {
	ctx, cancel := context.WithTimeout(task, session.QueryTimeout)
	defer cancel()
	var err error
	paused := p.local.State().Paused
	if canQuery {
		var module bool
		module, err = p.watcher.InspectSettings(ctx, conn,
			"at its next hand-over: cairn shard transfer "+p.local.Name())
		if err == nil {
			p.term.HasModule.Store(module)
		}
		if err == nil && !paused {
			err = p.repairSlots(ctx, conn)
		}
		if !paused && !conn.IsClosed() {
			err = errors.Join(err, p.local.Dialer().RepairAgentRole(ctx, conn))
		}
	}
	if !paused && p.local.Server().Running() {
		err = errors.Join(err, p.local.Reconfigure())
	}
	if err != nil && ctx.Err() == nil {
		p.local.Log().Warn("upkeep of the primary failed", "error", err)
	}
}
