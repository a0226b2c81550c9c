package standby

import (
	"context"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/checks"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
)

// Paused replay
//
// Administrators pause the replay of a standby to rescue data. Such a standby still acknowledges commits, but it cannot
// follow a new leader, and a restart or a promotion would end the pause. So the agent leaves it alone, unless the shard
// cannot commit without it.

// resumeUnlessPausedByHand resumes a replay that the server itself has paused (checks.PausedByServer). It leaves an
// administrator's pause in place, and reports whether there is such a pause.
func (s *task) resumeUnlessPausedByHand(ctx context.Context) (byHand bool, _ error) {
	cause, err := s.watcher.QueryPause(ctx, s.session.Conn)
	if cause == checks.PausedByServer && !s.local.State().Paused {
		_, err = s.session.Conn.Exec(ctx, "select pg_wal_replay_resume()")
	}
	return cause == checks.PausedByHand, err
}

// awaitResume is called when the leader is ready but the standby does not stream. It returns checks.ErrReplayPaused
// while an administrator has paused the replay. If the leader lacks a majority for too long, awaitResume resumes the
// replay. It waits longer after a hand-over, because the former primary is about to return as a standby.
func (s *task) awaitResume(ctx context.Context) error {
	// The new leader may be waiting for this standby.
	ctx, cancel := s.local.Server().WithTimeoutOrLockWait(ctx, session.QueryTimeout)
	defer cancel()
	if s.session.Conn == nil || s.session.Conn.IsClosed() {
		return nil
	}
	// If the server does not answer, the next steps report that.
	if paused, _ := s.resumeUnlessPausedByHand(ctx); !paused {
		s.neededSince = time.Time{}
		return nil
	}
	if s.copy.Mode.Upstream != "" { // no commit waits for this copy
		return checks.ErrReplayPaused
	}
	senders, err := session.QuerySenders(ctx, s.leader.Session.Conn)
	if err != nil {
		return err
	}
	leader := *s.local.LatestCopy()
	leader.Replica = leader.Leader.Replica
	maxWait := resumeReplayAfter
	if s.afterFailover {
		maxWait = local.StuckAfter
	}
	if s.local.IsObserver() || session.MajorityStreams(leader, senders, session.FindVoter) || s.neededSince.IsZero() {
		s.neededSince = time.Now()
	}
	if time.Since(s.neededSince) < maxWait {
		return checks.ErrReplayPaused
	}
	s.watcher.ReportResumed("because the primary had no majority without this standby")
	_, err = s.session.Conn.Exec(ctx, "select pg_wal_replay_resume()")
	return err
}
