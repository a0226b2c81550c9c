package postgres

import (
	"context"
	"errors"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"
)

// Paused replay
//
// Administrators pause the replay of a standby to rescue data. Such a standby still acknowledges commits, but it cannot
// follow a new leader, and a restart or a promotion would end the pause. So the agent leaves it alone, unless the shard
// cannot commit without it.

var errReplayPaused = errors.New("replay is paused: when you are done, run select pg_wal_replay_resume() there")

// pauseCause tells who has paused the replay.
type pauseCause int

const (
	notPaused pauseCause = iota
	pausedByHand
	// The primary has raised one of standbyLimits above the standby's value. When resumed, the server exits, and
	// standbyOptions raises the value.
	pausedByServer
)

// queryPause returns why the replay is paused. A server that pauses itself first writes the primary's standbyLimits to
// its control file, so comparing those with the running values tells the two causes apart.
func (w *watcher) queryPause(ctx context.Context, conn *pgx.Conn) (pauseCause, error) {
	var paused bool
	err := conn.QueryRow(ctx, `
		select case when pg_is_in_recovery() then pg_is_wal_replay_paused() else false end`).Scan(&paused)
	if err != nil || !paused {
		return notPaused, err
	}
	control, err := w.local.server.controlData(ctx)
	if err != nil {
		return notPaused, err
	}
	for _, limit := range standbyLimits {
		var running int
		if err := conn.QueryRow(ctx, "select current_setting($1)::int", limit.name).Scan(&running); err != nil {
			return notPaused, err
		}
		if needed, _ := strconv.Atoi(control[limit.control]); running < needed {
			return pausedByServer, nil
		}
	}
	return pausedByHand, nil
}

// checkReplay returns an obstacle to a takeover if an administrator has paused the replay. At its first call, it also
// warns if a pause has ended since the copy's previous task, for example through a failover.
func (i *inspector) checkReplay(ctx context.Context, conn *pgx.Conn) (string, error) {
	cause, err := i.watcher.queryPause(ctx, conn)
	if err != nil {
		return "", err
	}
	paused, first := cause == pausedByHand, !i.replayChecked
	i.replayChecked = true
	if i.watcher.replayPaused.Swap(paused) && !paused && first {
		i.watcher.reportResumed()
	}
	if paused {
		return errReplayPaused.Error(), nil
	}
	return "", nil
}

func (w *watcher) reportResumed() {
	w.local.warnings.setTemporarily(topicResumed, "the paused replay was resumed, because the shard needed this copy")
}

// resumeUnlessPausedByHand resumes a replay that the server itself has paused (pausedByServer). It leaves an
// administrator's pause in place, and reports whether there is such a pause.
func (s *standby) resumeUnlessPausedByHand(ctx context.Context) (byHand bool, _ error) {
	cause, err := s.watcher.queryPause(ctx, s.session.conn)
	if cause == pausedByServer && !s.local.state.Load().Paused {
		_, err = s.session.conn.Exec(ctx, "select pg_wal_replay_resume()")
	}
	return cause == pausedByHand, err
}

// awaitResume is called when the leader is ready but the standby does not stream. It returns errReplayPaused while an
// administrator has paused the replay. If the leader lacks a majority for too long, awaitResume resumes the replay. It
// waits longer after a hand-over, because the former primary is about to return as a standby.
func (s *standby) awaitResume(ctx context.Context) error {
	ctx, cancel := s.local.server.withTimeoutOrLockWait(ctx, queryTimeout) // the new leader may be waiting for this standby
	defer cancel()
	if s.session.conn == nil || s.session.conn.IsClosed() {
		return nil
	}
	// If the server does not answer, the next steps report that.
	if paused, _ := s.resumeUnlessPausedByHand(ctx); !paused {
		s.neededSince = time.Time{}
		return nil
	}
	if s.copy.Upstream != "" { // no commit waits for this copy
		return errReplayPaused
	}
	senders, err := querySenders(ctx, s.leader.session.conn)
	if err != nil {
		return err
	}
	leader := *s.local.latestCopy.Load()
	leader.Replica = leader.Leader.Replica
	name := func(replica uint64) string { return voterName(replica, leader.Epoch) }
	maxWait := resumeReplayAfter
	if s.afterFailover {
		maxWait = stuckAfter
	}
	if s.local.isObserver() || majorityStreams(leader, senders, name) || s.neededSince.IsZero() {
		s.neededSince = time.Now()
	}
	if time.Since(s.neededSince) < maxWait {
		return errReplayPaused
	}
	s.watcher.reportResumed()
	_, err = s.session.conn.Exec(ctx, "select pg_wal_replay_resume()")
	return err
}
