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
func (in *instance) promote(ctx context.Context, c shard.Copy) (_ *pgx.Conn, err error) {
	if err := errors.Join(in.configure(role{}), in.ensureRunning(ctx)); err != nil {
		return nil, err
	}
	in.server.signalAll(anyTitle, syscall.SIGCONT) // resume any suspended process: no other copy can lead at this epoch
	local := session{open: in.connectEvictingClients}
	defer func() {
		if err != nil {
			local.close()
		}
	}()
	at, restart, err := in.inspectStandby(ctx, &local)
	if err != nil {
		return nil, err
	}
	// A server that has the history file of a timeline that it never reached would record that timeline as the
	// parent of the new one.
	if restart || in.server.newestHistory() > at.Epoch {
		local.close()
		if err := in.restartForPromotion(ctx, at.Epoch); err != nil {
			return nil, err
		}
	}
	if err := errors.Join(in.markPrimary(c), in.server.reserveTimelines(at.Epoch, shard.Epoch(c.History))); err != nil {
		return nil, err
	}
	if err := in.awaitPromotion(ctx, c, &local); err != nil {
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
func (in *instance) connectEvictingClients(ctx context.Context) (*pgx.Conn, error) {
	conn, err := in.connect(ctx)
	if hasCode(err, tooManyConnections) {
		in.log.Warn("ending the sessions of clients", "reason", "they leave no connection slot for the promotion")
		in.server.endClientSessions()
	}
	return conn, err
}

// inspectStandby returns the position of a standby, or an error if it could not lead. restart is the result of
// shouldRestart, and false if the server grants no session.
func (in *instance) inspectStandby(ctx context.Context, local *session) (at shard.Position, restart bool, err error) {
	queryCtx, cancel := in.withTimeoutOrLockWait(ctx, queryTimeout)
	defer cancel()
	_ = poll(queryCtx, func() (bool, error) {
		_, err = local.get(queryCtx)
		return err == nil || errors.Is(err, errNotRunning), nil
	})
	if err == nil {
		err = checkConfigFiles(queryCtx, local.conn)
	}
	if err == nil {
		restart, err = in.shouldRestart(queryCtx, local.conn)
	}
	if err == nil && !restart {
		err = in.checkListening(queryCtx, local.conn)
	}
	if err != nil && (local.conn == nil || local.conn.IsClosed()) && in.server.running() {
		in.log.Warn("promoting the server without a session", "reason", err)
		err = in.parseConfigFiles(ctx)
	}
	if err != nil {
		return at, false, err
	}
	end, err := in.finalPosition(ctx)
	return end.Position, restart, err
}

// shouldRestart reports whether a standby should restart before its promotion. A restart prolongs the outage, and the
// server might fail to start with new settings. So the server restarts only for settings that it could not apply as a
// standby: lowered standbyLimits, and the settings that have been pending since its adoption. Other parameters wait for
// the next hand-over.
func (in *instance) shouldRestart(ctx context.Context, conn *pgx.Conn) (bool, error) {
	st := in.state.Load()
	if pending, err := pendingRestart(ctx, conn); err != nil || len(pending) == 0 || st.Paused {
		return false, err
	}
	if obstacle, err := new(fileChecker).check(ctx, in, conn, nil /* members */); err != nil || obstacle != "" {
		in.log.Warn("promoting the server without its pending restart", "obstacle", obstacle, "error", err)
		return false, nil
	}
	if in.checkListening(ctx, conn) != nil { // the server cannot lead with its current listen_addresses
		return !conn.IsClosed(), nil
	}
	var onlyLimits bool
	err := conn.QueryRow(ctx, "select coalesce(bool_and(source = 'command line'), false) from pg_settings where "+
		sqlPrimaryNeedsRestart).Scan(&onlyLimits)
	return err == nil && (onlyLimits || st.Adopted != 0 && st.Adopted == st.Attached), err
}

// restartForPromotion applies pending parameters. Without hot standby, the server also accepts standbyLimits
// below those of its former primary.
func (in *instance) restartForPromotion(ctx context.Context, timeline shard.Epoch) error {
	if err := in.stop(ctx, "restart before the promotion"); err != nil {
		return err
	}
	if _, err := in.prepareStart(ctx); err != nil {
		return err
	}
	return in.start(ctx, "--hot_standby=off", fmt.Sprint("--recovery_target_timeline=", timeline))
}

// awaitPromotion returns when a session shows that the server has left recovery. The login may block until then,
// because only the promotion releases the locks that were replayed from the former primary.
func (in *instance) awaitPromotion(ctx context.Context, c shard.Copy, local *session) error {
	attempt, cancel := context.WithCancelCause(ctx)
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		cancel(in.drivePromotion(attempt))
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
	return os.RemoveAll(in.server.path("promote"))
}

// drivePromotion requests the promotion, and terminates client sessions that may block it. It runs until ctx ends. It
// fails if the server stays idle, so that another copy, or this one after a restart, gets the chance to lead.
//
// It signals the server directly, because pg_ctl and pg_promote look at the result only ten times a second.
func (in *instance) drivePromotion(ctx context.Context) error {
	var before process
	var idle time.Duration
	lastCheck := time.Now()
	return poll(ctx, func() (bool, error) {
		// The promotion deletes this file. Repeat the request until then, because a server that is starting ignores the
		// request.
		if exists(in.server.path("standby.signal")) {
			if err := os.WriteFile(in.server.path("promote"), nil, 0o600); err != nil {
				return false, err
			}
			in.server.signal(syscall.SIGUSR1)
		}
		if time.Since(lastCheck) < tick {
			return false, nil
		}
		now := in.server.startupProcess()
		works := func(p process) bool { return p.isActive() && (!p.isSession() || now.pid == 0) }
		if idle += tick; now.work != before.work || slices.ContainsFunc(in.server.readProcesses(), works) {
			idle = 0
		}
		before, lastCheck = now, time.Now()
		if idle == maxPromotionIdle && now.pid != 0 {
			in.log.Warn("ending the sessions of clients", "reason", "the promotion may wait for one of them")
			in.server.endClientSessions()
		}
		if limit := maxPromotionIdle + in.agent.cfg.UnresponsiveAfter; idle > limit {
			return false, fmt.Errorf("it has made no progress for %s: see %s", limit, in.server.log)
		}
		return false, nil
	})
}
