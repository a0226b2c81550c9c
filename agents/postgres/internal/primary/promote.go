package primary

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/checks"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// promote ends the recovery of a whole copy, and returns a session on the new primary. It works even if the server
// accepts no logins before the promotion.
func (p *Promoter) promote(ctx context.Context, c shard.Copy) (_ *pgx.Conn, err error) {
	p.local.Observe(func(o *local.Observation) { o.Promotion.IsRunning = true })
	defer p.local.Observe(func(o *local.Observation) { o.Promotion = local.Promotion{} })
	if err := errors.Join(p.local.Configure(local.Role{}), p.local.EnsureRunning(ctx)); err != nil {
		return nil, err
	}
	// Resume any suspended process: no other copy can lead at this epoch.
	p.local.Server().SignalAll(server.AnyTitle, syscall.SIGCONT)
	own := session.Session{Open: p.local.Dialer().ConnectEvictingClients}
	defer func() {
		if err != nil {
			own.Close()
		}
	}()
	at, restart, err := p.inspectStandby(ctx, &own)
	if err != nil {
		return nil, err
	}
	// A server that has the history file of a timeline that it never reached would record that timeline as the
	// parent of the new one.
	if restart || p.local.WAL().NewestHistory() > at.Epoch {
		own.Close()
		if err := p.restartForPromotion(ctx, at.Epoch); err != nil {
			return nil, err
		}
	}
	timeline := shard.Epoch(c.Server.History)
	err = errors.Join(p.replication.markPrimary(c), p.local.WAL().ReserveTimelines(at.Epoch, timeline))
	if err != nil {
		return nil, err
	}
	if err := p.awaitPromotion(ctx, c, &own); err != nil {
		return nil, fmt.Errorf("promote the server: %w", err)
	}
	slots := sessionsPerCopy*len(c.Members) + 1 // one for the inspector
	if c.Mode.All {
		slots += 2 // for watchStalls and reserveSession
	}
	return own.Conn, freeConnectionSlots(ctx, own.Conn, slots)
}

// freeConnectionSlots ends just enough sessions of clients, idle ones first, to free a number of connection slots.
// Sessions outlast the promotion, and a standby whose agent cannot log in would never acknowledge a commit.
func freeConnectionSlots(ctx context.Context, conn *pgx.Conn, slots int) error {
	_, err := conn.Exec(ctx, `
		with clients as (select * from pg_stat_get_activity(null) where backend_type = 'client backend')
		select pg_terminate_backend(pid) from (
			select pid from clients where application_name <> $1 order by state = 'idle' desc, backend_start desc
			limit greatest(0, (select count(*) from clients) + $2 - current_setting('max_connections')::int)) excess`,
		session.ApplicationName, slots)
	return err
}

// inspectStandby returns the position of a standby, or an error if it could not lead. restart is the result of
// shouldRestart, and false if the server grants no session.
func (p *Promoter) inspectStandby(
	ctx context.Context, own *session.Session,
) (at shard.Position, restart bool, err error) {
	queryCtx, cancel := p.local.Server().WithTimeoutOrLockWait(ctx, session.QueryTimeout)
	defer cancel()
	_ = tasks.Poll(queryCtx, func() (bool, error) {
		_, err = own.Get(queryCtx)
		return err == nil || errors.Is(err, server.ErrNotRunning), nil
	})
	if err == nil {
		err = session.CheckConfigFiles(queryCtx, own.Conn)
	}
	if err == nil {
		restart, err = p.shouldRestart(queryCtx, own.Conn)
	}
	if err == nil && !restart {
		err = p.local.CheckListening(queryCtx, own.Conn)
	}
	if err != nil && session.IsInterrupted(queryCtx, own.Conn) && p.local.Server().Running() {
		p.local.Log().Warn("promoting the server without a session", "reason", err)
		err = p.local.ParseConfigFiles(ctx)
	}
	if err != nil {
		return at, false, err
	}
	end, err := p.local.FinalPosition(ctx)
	return end.Position, restart, err
}

// shouldRestart reports whether a standby should restart before its promotion. A restart prolongs the outage, and the
// server might fail to start with new settings. So the server restarts only for settings that it could not apply as a
// standby: lowered conf.StandbyLimits, and the settings that have been pending since its adoption. Other parameters
// wait for the next hand-over.
func (p *Promoter) shouldRestart(ctx context.Context, conn *pgx.Conn) (bool, error) {
	st := p.local.State()
	session.ForgetConfig(conn)
	if pending, err := session.PendingRestart(ctx, conn); err != nil || len(pending) == 0 || st.Paused {
		return false, err
	}
	obstacle, err := new(checks.FileChecker).Check(ctx, p.local, conn, nil /* members */)
	if err != nil || obstacle != "" {
		p.local.Log().Warn("promoting the server without its pending restart", "obstacle", obstacle, "error", err)
		return false, nil
	}
	if p.local.CheckListening(ctx, conn) != nil { // the server cannot lead with its current listen_addresses
		return !session.IsInterrupted(ctx, conn), nil
	}
	var onlyLimits bool
	err = conn.QueryRow(ctx, "select coalesce(bool_and(source = 'command line'), false) from pg_settings where "+
		session.SQLPrimaryNeedsRestart).Scan(&onlyLimits)
	return err == nil && (onlyLimits || st.Adopted != 0 && st.Adopted == st.Attached), err
}

// restartForPromotion applies pending parameters. Without hot standby, the server also accepts conf.StandbyLimits
// below those of its former primary.
func (p *Promoter) restartForPromotion(ctx context.Context, timeline shard.Epoch) error {
	if err := p.local.Stop(ctx, "restart before the promotion"); err != nil {
		return err
	}
	if _, err := p.local.PrepareStart(ctx); err != nil {
		return err
	}
	return p.local.Start(ctx, "--hot_standby=off", fmt.Sprint("--recovery_target_timeline=", timeline))
}

// awaitPromotion returns when a session shows that the server has left recovery. The login may block until then,
// because only the promotion releases the locks that were replayed from the former primary.
func (p *Promoter) awaitPromotion(ctx context.Context, c shard.Copy, own *session.Session) error {
	attempt, cancel := context.WithCancelCause(ctx)
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		cancel(p.drivePromotion(attempt))
	}()
	var timeline uint64
	err := tasks.Poll(attempt, func() (bool, error) {
		conn, err := own.Get(attempt)
		if errors.Is(err, server.ErrNotRunning) {
			return false, err
		} else if err != nil {
			return false, nil
		}
		standby := true
		var replayed uint64
		const sql = "select pg_is_in_recovery(), coalesce(pg_last_wal_replay_lsn() - '0/0', 0)::int8"
		if err = conn.QueryRow(attempt, sql).Scan(&standby, &replayed); err == nil && standby {
			p.local.Observe(func(o *local.Observation) { o.Promotion.LSN = replayed })
			err = session.UnblockReplay(attempt, conn)
		} else if err == nil {
			err = conn.QueryRow(attempt, "select "+session.SQLTimeline).Scan(&timeline)
		}
		if conn.IsClosed() { // replay ends sessions that are in its way
			return false, nil
		}
		return !standby, err
	})
	cancel(err)
	<-stopped
	if err != nil {
		return context.Cause(attempt)
	}
	if timeline != c.Server.History {
		return fmt.Errorf("it chose timeline %d instead of %d", timeline, c.Server.History)
	}
	return disk.RemoveFile(p.local.Server().Path("promote"))
}

// drivePromotion requests the promotion, and terminates client sessions that may block it. It runs until ctx ends. It
// fails if the server stays idle, so that another copy, or this one after a restart, gets the chance to lead.
//
// It signals the server directly, because pg_ctl and pg_promote look at the result only ten times a second.
func (p *Promoter) drivePromotion(ctx context.Context) error {
	var before server.Process
	var effortBefore server.Effort
	var idle time.Duration
	lastCheck := time.Now()
	return tasks.Poll(ctx, func() (bool, error) {
		// The promotion deletes this file. Repeat the request until then, because a server that is starting ignores the
		// request.
		if disk.Exists(p.local.Server().Path("standby.signal")) {
			if err := os.WriteFile(p.local.Server().Path("promote"), nil, 0o600); err != nil {
				return false, err
			}
			p.local.Server().Signal(syscall.SIGUSR1)
		}
		if time.Since(lastCheck) < tasks.Tick {
			return false, nil
		}
		now := p.local.Server().StartupProcess()
		works := func(p server.Process) bool { return p.IsActive() && (!p.IsSession() || now.PID == 0) }
		idle += tasks.Tick
		effort := server.ReadEffort(now.PID)
		if now.Work != before.Work || effort.WaitsSince(effortBefore) > 0 ||
			slices.ContainsFunc(p.local.Server().ReadProcesses(), works) {
			idle = 0
		}
		before, effortBefore, lastCheck = now, effort, time.Now()
		if idle == maxPromotionIdle && now.PID != 0 {
			p.local.Log().Warn("ending the sessions of clients", "reason", "the promotion may wait for one of them")
			p.local.Server().EndClientSessions()
		}
		if limit := maxPromotionIdle + p.local.Config().UnresponsiveAfter; idle > limit {
			return false, fmt.Errorf("it has made no progress for %s: see %s", limit, p.local.Server().LogFile)
		}
		return false, nil
	})
}
