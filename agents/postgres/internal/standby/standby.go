package standby

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/checks"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/rebuild"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// task is the task of a copy that follows. Each step compares the copy with the leader, and removes one difference.
type task struct {
	local     *local.Instance
	watcher   *checks.Watcher
	rebuilder *rebuild.Rebuilder
	leader    *rebuild.Leader
	copy      shard.Copy
	session   session.Session // on the local server
	started   time.Time

	receiver   int       // process ID of the WAL receiver at the last sample
	stuckSince time.Time // when the attached copy first failed to stream from a ready leader
	replayed   uint64    // the replayed LSN at the last sample
	replayedAt time.Time // when replayed last changed, or could not be read
	replay     local.ReplayProgress
	lastUpkeep time.Time
	restarting bool         // this standby holds the restart lock; see lockRestart
	restarts   *tasks.Pacer // outlasts the task

	clients      recentClients
	refusesSince time.Time // when the server began to refuse every login

	endObserved   bool // the status of a delayed copy has the end of its WAL
	checker       checks.FileChecker
	afterFailover bool      // the copy was fenced for this epoch, which a hand-over does not do
	neededSince   time.Time // when the leader began to lack a majority during a pause of the replay
}

func (s *task) run(ctx context.Context) error {
	defer s.session.Close()
	defer s.leader.Session.Close()
	stopTrimming := s.trimWAL(ctx)
	defer stopTrimming()
	if s.copy.Mode.Upstream != "" {
		var watcher sync.WaitGroup
		defer watcher.Wait()
		watch, cancel := context.WithCancel(ctx)
		defer cancel()
		watcher.Go(func() { s.watchUpstream(watch, s.copy.Mode.Upstream) })
	}
	refusedSince := time.Now()
	for since, previous := time.Now(), rebuild.InProgress(""); ; {
		err := s.step(ctx)
		if tasks.IsRefusal(err) || ctx.Err() != nil {
			return err
		}
		if current, _ := errors.AsType[rebuild.InProgress](err); err == nil || current != previous {
			since, previous = time.Now(), current
		}
		interval := tasks.PollInterval(since)
		if err == nil {
			interval = tasks.Aligned(tasks.Tick)
		} else if time.Since(since) > local.StuckAfter {
			s.reportNotStreaming(err)
		}
		if !s.isRefusedByUpstream(err) {
			refusedSince = time.Now()
		}
		if err := tasks.Wait(ctx, max(interval, upstreamPause(refusedSince))); err != nil {
			return err
		}
	}
}

func (s *task) reportNotStreaming(cause error) {
	text := fmt.Sprintf("not streaming from %s: %v", s.copy.Leader.Endpoint, cause)
	if errors.Is(cause, local.ErrPaused) {
		text += ": when your work is done, run cairn shard resume " + s.local.Name()
	}
	s.local.Warnings().Set(local.TopicProblem, text)
}

// step takes the next action that the copy needs in order to stream. It returns nil if the copy is whole and streams
// from the leader.
func (s *task) step(ctx context.Context) error {
	if s.local.Dirs().DataIsGone() && !s.local.State().Paused {
		return tasks.Refuse("the data directory %s has disappeared", s.local.Server().Data)
	}
	if err := s.local.CheckData(ctx); err != nil {
		return err
	}
	st := s.local.State()
	if st.HasData() && st.Superseded {
		return s.replaceSuperseded(ctx)
	}
	if st.HasData() {
		if err := s.runServer(ctx, st); err != nil {
			return err
		}
		if s.local.IsHung() {
			stopErr := s.local.Stop(ctx, "it accepts no connections")
			return errors.Join(errors.New("the server accepts no connections"), stopErr)
		}
		if st.Delayed {
			return s.stepDelayed(ctx)
		}
		if s.observeStreaming(ctx) {
			return s.onStreaming(ctx)
		}
		s.local.ObserveLocalReplay()
	}
	err := s.leader.Inspect(ctx)
	if ctx.Err() == nil {
		s.local.Observe(func(o *local.Observation) { o.LacksLeader = err != nil })
	}
	if err != nil {
		s.stuckSince = time.Time{}
		if time.Since(s.started) > local.StuckAfter { // before that, a new leader may be waiting for this copy
			s.local.ObservePosition(ctx)
		}
		return err
	}
	if err := s.awaitResume(ctx); err != nil {
		return err
	}
	return s.repair(ctx)
}

// runServer gives the server its role, and starts it.
func (s *task) runServer(ctx context.Context, st durable.State) error {
	var r local.Role
	if st.Attached == s.copy.Epoch {
		r = local.Role{Primary: s.copy.Leader.Endpoint, Name: conf.NonVoterName(s.copy.Replica), Slot: s.leader.Slot()}
		r.Addresses = s.local.Dialer().AddressOptions(r.Primary)
		if st.Phase == durable.Whole {
			r.Name = conf.WholeName(s.copy, s.copy.Replica)
		}
	}
	if !s.local.HasRole(r) {
		if err := s.local.Configure(r); err != nil {
			return tasks.AsRefusal(err)
		}
	}
	if (st.Rewinds > 0 || st.Origin != durable.FromLeader) &&
		!s.local.StartedAt().IsZero() && !s.local.Server().Running() {
		s.local.Log().Warn("the server has failed after a rewind, or on the files of a backup or a standby",
			"error", s.local.Server().ExitError(server.StartFailure))
		err := s.local.Record(durable.RepairFailed{})
		return errors.Join(rebuild.InProgress("cloning"), err)
	}
	return s.local.EnsureRunning(ctx)
}

// observeStreaming records the state of the server, and reports whether it streams the leader's timeline.
func (s *task) observeStreaming(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	// A lock of the former primary lasts until the standby streams again.
	if s.local.State().Attached != s.copy.Epoch {
		ctx, cancel = s.local.Server().WithTimeoutOrLockWait(ctx, session.QueryTimeout)
		defer cancel()
	}
	var r struct {
		Streaming, Silent        bool
		Timeline                 shard.Epoch
		Flushed, Replayed, Heard uint64
		Receiver                 int
		IsNonVoter               bool
	}
	conn, err := s.session.Get(ctx)
	if err == nil {
		err = conn.QueryRow(ctx, `
			select coalesce(status = 'streaming' and slot_name = $1, false), coalesce(received_tli, 0),
			       coalesce(flushed_lsn - '0/0', 0)::int8,
			       coalesce(pg_last_wal_replay_lsn() - '0/0', 0)::int8, coalesce(latest_end_lsn - '0/0', 0)::int8,
			       coalesce(pid, 0), coalesce(now() - last_msg_receipt_time >
			                nullif(current_setting('wal_receiver_timeout')::interval, '0'), false),
			       coalesce(strpos(conninfo, 'application_name=' || $2) > 0, false)
			from (select) one left join pg_stat_wal_receiver on true`,
			s.leader.Slot(), conf.NonVoterName(s.copy.Replica),
		).Scan(&r.Streaming, &r.Timeline, &r.Flushed, &r.Replayed, &r.Heard, &r.Receiver, &r.Silent, &r.IsNonVoter)
	}
	// A suspended receiver cannot enforce its timeout, and says "streaming" after its leader has given up on it.
	if r.Silent && !s.local.State().Paused {
		if receiver := server.ReadProcess(r.Receiver); receiver.IsSuspended() {
			s.local.Log().Warn("ending the WAL receiver, which is stopped", "pid", receiver.PID)
			receiver.Terminate()
		}
	}
	if err != nil || r.Replayed != s.replayed {
		s.replayed = r.Replayed
		s.replayedAt = time.Now()
	}
	streaming := err == nil && r.Streaming && !r.Silent && r.Timeline == s.leader.Source.Timeline
	// A receiver says "streaming" as soon as it is connected, also if the leader is about to refuse it. So the receiver
	// counts as accepted only if it has received a message, or has survived since the previous sample.
	accepted := r.Heard > 0 || r.Receiver == s.receiver
	s.receiver = r.Receiver
	// A copy that has just become whole is about to reconnect under its conf.VoterName. Report it as streaming only
	// after the reconnection, so that its health check does not flap.
	isVoter := s.local.State().Phase == durable.Whole && !r.IsNonVoter
	s.local.Observe(func(o *local.Observation) {
		o.Activity = "connecting"
		o.Streaming = streaming && accepted && isVoter && !s.local.WantsDelay()
		if streaming {
			o.HealthyAt = time.Now()
			o.Starts = 0
			o.ReplayedSegment = ""
			o.Lag = max(0, int64(r.Heard-r.Replayed))
			o.StuckAt = 0
			if stuck := s.replay.Observe(r.Replayed, r.Flushed); stuck {
				o.StuckAt = r.Replayed
			}
			// A receiver starts at the beginning of a segment, and reports that until the leader has sent new WAL.
			o.Held.Position = shard.Position{Epoch: r.Timeline, Offset: max(r.Flushed, r.Replayed)}
			o.Held.Async.Heard = shard.Position{Epoch: r.Timeline, Offset: r.Heard}
		}
	})
	return streaming
}

// onStreaming completes a recovering copy, and does the upkeep of a whole one.
func (s *task) onStreaming(ctx context.Context) error {
	s.stuckSince = time.Time{}
	if st := s.local.State(); st.Phase == durable.Recovering {
		at, err := s.local.Dialer().Position(ctx)
		// Nothing fences an unmanaged primary, so this copy must not become whole.
		if err == nil && !s.leader.Source.Managed {
			err = s.leader.Inspect(ctx)
		}
		if err != nil {
			return err
		}
		// The offset of a Floor on an earlier timeline does not matter: a copy on the leader's timeline has all of the
		// leader's earlier WAL.
		if !s.leader.Source.Managed || at.Epoch != s.leader.Source.Timeline ||
			at.Epoch == st.Floor.Epoch && at.Offset < st.Floor.Offset {
			return rebuild.InProgress("catching up")
		}
		s.rebuilder.FollowArchive(ctx)
		if err := s.local.Record(durable.CaughtUp{}); err != nil {
			return err
		}
		s.local.Log().Info("the copy is complete")
		s.rebuilder.ForgetAttempts()
		defer s.copy.Notify()
		return errors.Join(rebuild.InProgress("connecting"), s.local.Dirs().RemoveOldData())
	}
	s.local.Warnings().Clear(local.TopicProblem)
	if st := s.local.State(); st.IsUnverified() || st.Upstream != s.copy.Mode.Upstream {
		err := s.local.Record(durable.Streamed{Upstream: s.copy.Mode.Upstream})
		if err := errors.Join(err, s.local.Reconfigure()); err != nil {
			return tasks.AsRefusal(err)
		}
	}
	if s.local.WantsDelay() && !s.local.State().Delayed {
		return s.startDelay(ctx)
	}
	if time.Since(s.lastUpkeep) >= tasks.UpkeepInterval-tasks.Tick/2 {
		s.lastUpkeep = time.Now()
		s.local.LabelRedundant()
		s.rebuilder.FollowArchive(ctx)
		if err := s.upkeep(ctx); err != nil && ctx.Err() == nil {
			s.local.Log().Debug("upkeep of the standby failed", "error", err)
		}
	}
	return nil
}
