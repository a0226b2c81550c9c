package checks

import (
	"context"
	"errors"
	"strconv"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
)

// ErrReplayPaused reports that an administrator has paused the replay of a standby.
var ErrReplayPaused = errors.New(
	"replay is paused: when you are done, run this on its machine: " +
		"cairn-postgres psql -c 'select pg_wal_replay_resume()'")

// PauseCause tells who has paused the replay.
type PauseCause int

// The causes of a pause.
const (
	NotPaused PauseCause = iota
	PausedByHand
	// The primary has raised one of conf.StandbyLimits above the standby's value. When resumed, the server exits, and
	// StandbyOptions raises the value.
	PausedByServer
)

// QueryPause returns why the replay is paused. A server that pauses itself first writes the primary's
// conf.StandbyLimits to its control file, so comparing those with the running values tells the two causes apart.
func (w *Watcher) QueryPause(ctx context.Context, conn *pgx.Conn) (PauseCause, error) {
	var paused bool
	err := conn.QueryRow(ctx, `
		select case when pg_is_in_recovery() then pg_is_wal_replay_paused() else false end`).Scan(&paused)
	if err != nil || !paused {
		return NotPaused, err
	}
	control, err := w.local.Server().ControlData(ctx)
	if err != nil {
		return NotPaused, err
	}
	for _, limit := range conf.StandbyLimits {
		var running int
		if err := conn.QueryRow(ctx, "select current_setting($1)::int", limit.Name).Scan(&running); err != nil {
			return NotPaused, err
		}
		if needed, _ := strconv.Atoi(control[limit.Control]); running < needed {
			return PausedByServer, nil
		}
	}
	return PausedByHand, nil
}

// checkReplay returns an obstacle to a takeover if an administrator has paused the replay. At its first call, it also
// warns if a pause has ended since the copy's previous task, for example through a failover.
func (i *inspector) checkReplay(ctx context.Context, conn *pgx.Conn) (string, error) {
	cause, err := i.watcher.QueryPause(ctx, conn)
	if err != nil {
		return "", err
	}
	paused, first := cause == PausedByHand, !i.replayChecked
	i.replayChecked = true
	if i.watcher.replayPaused.Swap(paused) && !paused && first {
		i.watcher.ReportResumed("when this copy changed its role or its primary")
	}
	if paused {
		return ErrReplayPaused.Error(), nil
	}
	return "", nil
}

// ReportResumed warns that a pause of the replay has ended. occasion completes the sentence.
func (w *Watcher) ReportResumed(occasion string) {
	w.local.WarnOfEvent(local.TopicResumed, "the paused replay was resumed "+occasion+
		": to protect the next pause, also run cairn shard pause "+w.local.Name())
}
