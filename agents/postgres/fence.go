package postgres

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// fence refuses all epochs below e, and returns what the copy holds.
func (in *instance) fence(ctx context.Context, e shard.Epoch) (shard.Held, error) {
	if in.taskRuns(e) { // a late call must not stop the task that already runs at this epoch
		return shard.Held{}, fmt.Errorf("epoch %d has a leader already", e)
	}
	if err := in.accept(ctx, e); err != nil {
		return shard.Held{}, err
	}
	held, err := in.held(ctx)
	if err == nil {
		in.observe(func(o *observation) { held.Heard, o.Failure, o.Held.Position = o.Held.Heard, "", held.Position })
	}
	return held, err
}

// accept ends the replication of earlier epochs, in both directions, and then records the epoch.
func (in *instance) accept(ctx context.Context, e shard.Epoch) error {
	in.stopTask()
	if err := in.killPrimary(ctx); err != nil {
		return err
	}
	if err := in.checkData(ctx); err != nil {
		return err
	}
	if st := in.state.Load(); st.hasData() && st.Attached != e {
		if err := in.disconnect(ctx); err != nil {
			return err
		}
	}
	return in.update(func(s *state) { s.Epoch = e })
}

// disconnect returns when a standby receives no WAL, and cannot connect again. The empty role empties the receiver's password file, which takes effect
// without a reload (see writePassfile).
func (in *instance) disconnect(ctx context.Context) error {
	if err := in.configure(role{}); err != nil {
		return err
	}
	if err := poll(ctx, func() (bool, error) { return in.server.signalAll("walreceiver", syscall.SIGTERM) == 0, nil }); err != nil {
		return fmt.Errorf("stop the WAL receiver: %w", err)
	}
	return nil
}

// killPrimary kills the server if it may be a primary. A shutdown would wait for sessions and standbys.
func (in *instance) killPrimary(ctx context.Context) error {
	switch st := in.state.Load(); {
	case !st.Primary:
		return nil
	case st.Paused && !exists(in.server.path("postmaster.pid")) && exists(in.server.path("standby.signal")): // an operator has stopped it, and may be starting it
		return in.update(func(s *state) { s.Primary = false })
	}
	if in.server.running() {
		in.log.Info("killing the primary", "reason", "its epoch has ended")
		in.killed = true
	}
	if err := in.server.kill(ctx); err != nil {
		return err
	}
	in.lastStart = time.Time{}
	if in.server.systemID() == in.state.Load().SystemID {
		if err := in.server.markStandby(); err != nil {
			return err
		}
	}
	return in.update(func(s *state) { s.Primary = false })
}

// markStandby makes the next start of the server that of a standby. PostgreSQL reads the file only at a start, so lead also marks a running primary:
// after a crash or a restart by hand, that server does not accept writes.
func (s server) markStandby() error {
	_, err := writeFile(s.path("standby.signal"), "")
	return err
}

// held returns what a fenced copy holds.
func (in *instance) held(ctx context.Context) (shard.Held, error) {
	switch st := in.state.Load(); st.Phase {
	case absent, empty:
		if held, ok, err := in.foreignPrimary(ctx); ok || err != nil {
			return held, err
		}
		// An empty copy has everything up to the zero position, so it may become the first leader and run initdb, unless there is data to adopt.
		return shard.Held{Missing: st.Phase == absent, CannotCreate: in.adopts, Whole: st.Phase == empty && !in.adopts}, nil
	case lost:
		return shard.Held{}, errors.New("the copy has lost its data, and has not reached a leader since")
	case partial, recovering:
		return shard.Held{Position: st.Floor, History: uint64(st.Floor.Epoch)}, nil
	}
	if err := in.ensureRunning(ctx); err != nil {
		return shard.Held{}, err
	}
	conn, err := in.awaitSession(ctx)
	if err != nil {
		return shard.Held{}, err
	}
	defer conn.Close(ctx)
	at, err := in.finalPosition(ctx, conn)
	return shard.Held{Position: at, Whole: true, History: uint64(at.Epoch)}, err
}

// finalPosition returns the end of the WAL of a standby that receives none.
//
// The server reports only what it has replayed, or received since it started on the timeline that it replays. It asks for a stream only after it has replayed all
// local files. So the answer is final if it covers the received WAL, or if the server has received nothing and waits for more.
func (in *instance) finalPosition(ctx context.Context, conn *pgx.Conn) (at shard.Position, err error) {
	err = poll(ctx, func() (bool, error) {
		var received *uint64
		var idle bool
		err := conn.QueryRow(ctx, `
			select (pg_last_wal_receive_lsn() - '0/0')::int8,
			       exists (select from pg_stat_activity where backend_type = 'startup' and wait_event = 'RecoveryRetrieveRetryInterval')`).Scan(&received, &idle)
		if err != nil {
			return false, err
		}
		if received != nil || idle {
			if at, err = in.position(ctx); err != nil || received == nil || at.Offset >= *received {
				return true, err
			}
		}
		return false, unblockReplay(ctx, conn)
	})
	if err != nil {
		return at, fmt.Errorf("the server has not replayed its WAL: %w", err)
	}
	return at, nil
}

// position returns the timeline that the server replays, and the end of the WAL that it has of that timeline.
func (in *instance) position(ctx context.Context) (shard.Position, error) {
	conn, err := in.connect(ctx, "replication=true")
	if err != nil {
		return shard.Position{}, err
	}
	defer conn.Close(ctx)
	results, err := conn.PgConn().Exec(ctx, "IDENTIFY_SYSTEM").ReadAll()
	if err != nil {
		return shard.Position{}, err
	}
	row := results[0].Rows[0]
	timeline, err := strconv.ParseUint(string(row[1]), 10, 32)
	return shard.Position{Epoch: shard.Epoch(timeline), Offset: parseLSN(string(row[2]))}, err
}

// unblockReplay resumes a paused replay, and ends the clients' sessions if replay waits for one of them. A failover must not wait for a long query.
func unblockReplay(ctx context.Context, conn *pgx.Conn) error {
	_, err := conn.Exec(ctx, `
		select case when s.wait_event = 'RecoveryPause' then pg_wal_replay_resume() is null else pg_terminate_backend(c.pid) end
		from pg_stat_activity s, pg_stat_activity c
		where s.backend_type = 'startup' and c.backend_type = 'client backend' and
		      (s.wait_event = 'RecoveryPause' or
		       c.application_name <> $1 and (s.wait_event_type in ('Lock', 'BufferPin') or s.wait_event like 'RecoveryConflict%'))`, applicationName)
	return err
}
