package session

import (
	"context"
	"fmt"
	"strconv"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// SQL expressions for the position of a primary.
const (
	SQLTimeline = `('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int8`
	SQLFlushed  = `(pg_current_wal_flush_lsn() - '0/0')::int8`
)

// QueryEnd asks the server for the end of its WAL.
//
// The server reports only the WAL that it has replayed, and the WAL of its current timeline that it has received since
// it started. Local files may contain more. However, the server asks for a stream only after it has replayed all local
// files. So the result of Position is final once it has reached pg_last_wal_receive_lsn(), or if the server has
// received nothing and is idle, waiting for WAL.
func (d *Dialer) QueryEnd(ctx context.Context) (end wal.End, err error) {
	conn, err := d.AwaitSession(ctx)
	if err != nil {
		return end, err
	}
	defer conn.Close(ctx)
	err = tasks.Poll(ctx, func() (bool, error) {
		var received *uint64
		var idle bool
		err := conn.QueryRow(ctx, `
			select (pg_last_wal_receive_lsn() - '0/0')::int8, coalesce(pg_last_wal_replay_lsn() - '0/0', 0)::int8,
			       exists (select from pg_stat_activity
			               where backend_type = 'startup' and wait_event = 'RecoveryRetrieveRetryInterval')`,
		).Scan(&received, &end.Replayed, &idle)
		if err != nil {
			return false, err
		}
		if received != nil || idle {
			end.Position, err = d.Position(ctx)
			if err != nil || received == nil || end.Offset >= *received {
				return true, err
			}
		}
		return false, UnblockReplay(ctx, conn)
	})
	if err != nil {
		return end, fmt.Errorf("the server has not replayed its WAL: %w", err)
	}
	end.CannotLoad = CheckConfigFiles(ctx, conn) != nil && !IsInterrupted(ctx, conn)
	return end, nil
}

// Position returns the timeline that the server replays, and the end of the WAL that it has of that timeline.
func (d *Dialer) Position(ctx context.Context) (shard.Position, error) {
	conn, err := d.Connect(ctx, "replication=true")
	if err != nil {
		return shard.Position{}, err
	}
	defer conn.Close(ctx)
	return identifySystem(ctx, conn)
}

// identifySystem returns the position of the server at the other end of a replication connection.
func identifySystem(ctx context.Context, conn *pgx.Conn) (shard.Position, error) {
	results, err := conn.PgConn().Exec(ctx, "IDENTIFY_SYSTEM").ReadAll()
	if err != nil {
		return shard.Position{}, err
	}
	row := results[0].Rows[0]
	timeline, err := strconv.ParseUint(string(row[1]), 10, 32)
	return shard.Position{Epoch: shard.Epoch(timeline), Offset: wal.ParseLSN(string(row[2]))}, err
}

// UnblockReplay resumes a paused replay, and ends the clients' sessions if replay waits for one of them. A failover
// must not wait for a long query.
func UnblockReplay(ctx context.Context, conn *pgx.Conn) error {
	_, err := conn.Exec(ctx, `
		select case when s.wait_event = 'RecoveryPause' then pg_wal_replay_resume() is null
		            else pg_terminate_backend(c.pid) end
		from pg_stat_activity s, pg_stat_activity c
		where s.backend_type = 'startup' and c.backend_type = 'client backend' and
		      (s.wait_event = 'RecoveryPause' or
		       c.application_name <> $1 and
		       (s.wait_event_type in ('Lock', 'BufferPin') or s.wait_event like 'RecoveryConflict%'))`, ApplicationName)
	return err
}

// QueryReplayed returns the LSN up to which a standby has replayed.
func QueryReplayed(ctx context.Context, conn *pgx.Conn) (lsn uint64, err error) {
	err = conn.QueryRow(ctx, "select (pg_last_wal_replay_lsn() - '0/0')::int8").Scan(&lsn)
	return lsn, err
}

// CheckpointAfterPromotion forces a checkpoint if the primary's control file does not have the new timeline yet.
// Without it, pg_rewind would find nothing to do.
func CheckpointAfterPromotion(ctx context.Context, conn *pgx.Conn) error {
	var current bool
	if err := conn.QueryRow(ctx, "select timeline_id = "+SQLTimeline+" from pg_control_checkpoint()").
		Scan(&current); err != nil || current {
		return err
	}
	_, err := conn.Exec(ctx, "checkpoint")
	return err
}
