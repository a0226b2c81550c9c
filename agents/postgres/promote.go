package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// promote ends the recovery of a whole copy, and returns a session on the new primary. It works even if the server
// accepts no logins before the promotion.
func (p *promoter) promote(ctx context.Context, c shard.Copy) (_ *pgx.Conn, err error) {
	if err := errors.Join(p.local.configure(role{}), p.local.ensureRunning(ctx)); err != nil {
		return nil, err
	}
	p.local.server.signalAll(anyTitle, syscall.SIGCONT) // resume any suspended process: no other copy can lead at this epoch
	local := session{open: p.local.dialer.connectEvictingClients}
	defer func() {
		if err != nil {
			local.close()
		}
	}()
	at, restart, err := p.inspectStandby(ctx, &local)
	if err != nil {
		return nil, err
	}
	// A server that has the history file of a timeline that it never reached would record that timeline as the
	// parent of the new one.
	if restart || p.local.wal.newestHistory() > at.Epoch {
		local.close()
		if err := p.restartForPromotion(ctx, at.Epoch); err != nil {
			return nil, err
		}
	}
	if err := errors.Join(p.replication.markPrimary(c), p.local.wal.reserveTimelines(at.Epoch, shard.Epoch(c.History))); err != nil {
		return nil, err
	}
	if err := p.awaitPromotion(ctx, c, &local); err != nil {
		return nil, fmt.Errorf("promote the server: %w", err)
	}
	slots := sessionsPerCopy*len(c.Members) + 1 // one for the inspector
	if c.All {
		slots += 2 // for watchStalls and reserveSession
	}
	return local.conn, freeConnectionSlots(ctx, local.conn, slots)
}

// freeConnectionSlots ends just enough sessions of clients, idle ones first, to free a number of connection slots.
// Sessions outlast the promotion, and a standby whose agent cannot log in would never acknowledge a commit.
func freeConnectionSlots(ctx context.Context, conn *pgx.Conn, slots int) error {
	_, err := conn.Exec(ctx, `
		with clients as (select * from pg_stat_get_activity(null) where backend_type = 'client backend')
		select pg_terminate_backend(pid) from (
			select pid from clients where application_name <> $1 order by state = 'idle' desc, backend_start desc
			limit greatest(0, (select count(*) from clients) + $2 - current_setting('max_connections')::int)) excess`,
		applicationName, slots)
	return err
}

// connectEvictingClients opens a session on a server that is about to lead. If clients have taken all connection slots,
// it ends their sessions: the agent and the standbys must get in before any client can commit.
func (d *dialer) connectEvictingClients(ctx context.Context) (*pgx.Conn, error) {
	conn, err := d.connect(ctx)
	if hasCode(err, tooManyConnections) {
		d.log.Warn("ending the sessions of clients", "reason", "they leave no connection slot for the promotion")
		d.server.endClientSessions()
	}
	return conn, err
}

// inspectStandby returns the position of a standby, or an error if it could not lead. restart is the result of
// shouldRestart, and false if the server grants no session.
func (p *promoter) inspectStandby(ctx context.Context, local *session) (at shard.Position, restart bool, err error) {
	queryCtx, cancel := p.local.server.withTimeoutOrLockWait(ctx, queryTimeout)
	defer cancel()
	_ = poll(queryCtx, func() (bool, error) {
		_, err = local.get(queryCtx)
		return err == nil || errors.Is(err, errNotRunning), nil
	})
	if err == nil {
		err = checkConfigFiles(queryCtx, local.conn)
	}
	if err == nil {
		restart, err = p.shouldRestart(queryCtx, local.conn)
	}
	if err == nil && !restart {
		err = p.local.checkListening(queryCtx, local.conn)
	}
	if err != nil && (local.conn == nil || local.conn.IsClosed()) && p.local.server.running() {
		p.local.log.Warn("promoting the server without a session", "reason", err)
		err = p.local.parseConfigFiles(ctx)
	}
	if err != nil {
		return at, false, err
	}
	end, err := p.local.finalPosition(ctx)
	return end.Position, restart, err
}

// shouldRestart reports whether a standby should restart before its promotion. A restart prolongs the outage, and the
// server might fail to start with new settings. So the server restarts only for settings that it could not apply as a
// standby: lowered standbyLimits, and the settings that have been pending since its adoption. Other parameters wait for
// the next hand-over.
func (p *promoter) shouldRestart(ctx context.Context, conn *pgx.Conn) (bool, error) {
	st := p.local.state.Load()
	if pending, err := pendingRestart(ctx, conn); err != nil || len(pending) == 0 || st.Paused {
		return false, err
	}
	if obstacle, err := new(fileChecker).check(ctx, p.local, conn, nil /* members */); err != nil || obstacle != "" {
		p.local.log.Warn("promoting the server without its pending restart", "obstacle", obstacle, "error", err)
		return false, nil
	}
	if p.local.checkListening(ctx, conn) != nil { // the server cannot lead with its current listen_addresses
		return !conn.IsClosed(), nil
	}
	var onlyLimits bool
	err := conn.QueryRow(ctx, "select coalesce(bool_and(source = 'command line'), false) from pg_settings where "+
		sqlPrimaryNeedsRestart).Scan(&onlyLimits)
	return err == nil && (onlyLimits || st.Adopted != 0 && st.Adopted == st.Attached), err
}

// restartForPromotion applies pending parameters. Without hot standby, the server also accepts standbyLimits
// below those of its former primary.
func (p *promoter) restartForPromotion(ctx context.Context, timeline shard.Epoch) error {
	if err := p.local.stop(ctx, "restart before the promotion"); err != nil {
		return err
	}
	if _, err := p.local.prepareStart(ctx); err != nil {
		return err
	}
	return p.local.start(ctx, "--hot_standby=off", fmt.Sprint("--recovery_target_timeline=", timeline))
}

// awaitPromotion returns when a session shows that the server has left recovery. The login may block until then,
// because only the promotion releases the locks that were replayed from the former primary.
func (p *promoter) awaitPromotion(ctx context.Context, c shard.Copy, local *session) error {
	attempt, cancel := context.WithCancelCause(ctx)
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		cancel(p.drivePromotion(attempt))
	}()
	var timeline uint64
	err := poll(attempt, func() (bool, error) {
		conn, err := local.get(attempt)
		if errors.Is(err, errNotRunning) {
			return false, err
		} else if err != nil {
			return false, nil
		}
		standby := true
		if err = conn.QueryRow(attempt, "select pg_is_in_recovery()").Scan(&standby); err == nil && standby {
			err = unblockReplay(attempt, conn)
		} else if err == nil {
			err = conn.QueryRow(attempt, "select "+sqlTimeline).Scan(&timeline)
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
	if timeline != c.History {
		return fmt.Errorf("it chose timeline %d instead of %d", timeline, c.History)
	}
	return os.RemoveAll(p.local.server.path("promote"))
}

// drivePromotion requests the promotion, and terminates client sessions that may block it. It runs until ctx ends. It
// fails if the server stays idle, so that another copy, or this one after a restart, gets the chance to lead.
//
// It signals the server directly, because pg_ctl and pg_promote look at the result only ten times a second.
func (p *promoter) drivePromotion(ctx context.Context) error {
	var before process
	var idle time.Duration
	lastCheck := time.Now()
	return poll(ctx, func() (bool, error) {
		// The promotion deletes this file. Repeat the request until then, because a server that is starting ignores the
		// request.
		if exists(p.local.server.path("standby.signal")) {
			if err := os.WriteFile(p.local.server.path("promote"), nil, 0o600); err != nil {
				return false, err
			}
			p.local.server.signal(syscall.SIGUSR1)
		}
		if time.Since(lastCheck) < tick {
			return false, nil
		}
		now := p.local.server.startupProcess()
		works := func(p process) bool { return p.isActive() && (!p.isSession() || now.pid == 0) }
		idle += tick
		if now.work != before.work || slices.ContainsFunc(p.local.server.readProcesses(), works) {
			idle = 0
		}
		before, lastCheck = now, time.Now()
		if idle == maxPromotionIdle && now.pid != 0 {
			p.local.log.Warn("ending the sessions of clients", "reason", "the promotion may wait for one of them")
			p.local.server.endClientSessions()
		}
		if limit := maxPromotionIdle + p.local.cfg.UnresponsiveAfter; idle > limit {
			return false, fmt.Errorf("it has made no progress for %s: see %s", limit, p.local.server.log)
		}
		return false, nil
	})
}
