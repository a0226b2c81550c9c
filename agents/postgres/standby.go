package postgres

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// standby is the task of a copy that follows. Each step compares the copy with the leader, and removes one difference.
type standby struct {
	local     *instance
	watcher   *watcher
	rebuilder *rebuilder
	leader    *leaderLink
	copy      shard.Copy
	session   session // on the local server
	started   time.Time

	receiver   int       // process ID of the WAL receiver at the last sample
	stuckSince time.Time // when the attached copy first failed to stream from a ready leader
	replayed   uint64    // the replayed LSN at the last sample
	replayedAt time.Time // when replayed last changed, or could not be read
	replay     replayProgress
	lastUpkeep time.Time
	restarting bool     // this standby holds the restart lock; see lockRestart
	restarts   *backoff // outlasts the task

	endObserved   bool // the status of a delayed copy has the end of its WAL
	checker       fileChecker
	afterFailover bool      // the copy was fenced for this epoch, which a hand-over does not do
	neededSince   time.Time // when the leader began to lack a majority during a pause of the replay
}

// source is the leader's server, once it is ready for this copy.
type source struct {
	SystemID uint64
	Timeline shard.Epoch
	Flushed  uint64
	History  string
	Managed  bool   // false while a running primary is being adopted
	Group    string // shard.Copy.GroupID; empty if Managed is false, or if the leader's agent is version 0.2.0
}

// inProgress is the error of a step that has not failed, but has more to do: it has changed something, or is waiting
// for an event that takes milliseconds. It causes a warning only if it persists.
type inProgress string

func (p inProgress) Error() string { return string(p) }

// follow accepts the epoch, and starts the task.
func (f *follower) follow(ctx context.Context, c shard.Copy) error {
	if old := f.local.latestCopy.Load(); !f.local.calls.taskRuns(c.Epoch) || c.Generation >= old.Generation {
		f.local.latestCopy.Store(&c)
	}
	if f.local.calls.taskRuns(c.Epoch) {
		return nil
	}
	fenced := f.local.state.Load().Epoch == c.Epoch
	if err := f.local.accept(ctx, c.Epoch); err != nil {
		return err
	}
	err := f.local.state.update(func(s *state) {
		if s.Phase == absent && c.Lost {
			s.Phase = lost
		} else if s.Phase == absent {
			s.Phase = empty
		}
		if c.Upstream != "" {
			s.Upstream, s.Superseded = c.Upstream, false
		}
	})
	if err != nil {
		return err
	}
	leader := newLeaderLink(f.local, c)
	s := &standby{
		local:         f.local,
		watcher:       f.watcher,
		rebuilder:     newRebuilder(leader, f.archive, &f.clones),
		leader:        leader,
		copy:          c,
		started:       time.Now(),
		restarts:      &f.restarts,
		afterFailover: fenced,
	}
	s.session.open = func(ctx context.Context) (*pgx.Conn, error) { return f.local.dialer.connect(ctx) }
	f.local.observed.update(func(o *observation) { o.UpstreamRunning = c.Upstream != "" })
	f.watcher.startTask(c, s.run)
	return nil
}

func (s *standby) run(ctx context.Context) error {
	defer s.session.close()
	defer s.leader.session.close()
	stopTrimming := s.trimWAL(ctx)
	defer stopTrimming()
	if s.copy.Upstream != "" {
		var watcher sync.WaitGroup
		defer watcher.Wait()
		watch, cancel := context.WithCancel(ctx)
		defer cancel()
		watcher.Go(func() { s.watchUpstream(watch, s.copy.Upstream) })
	}
	for since, previous := time.Now(), inProgress(""); ; {
		err := s.step(ctx)
		if isRefusal(err) || ctx.Err() != nil {
			return err
		}
		if current, _ := errors.AsType[inProgress](err); err == nil || current != previous {
			since, previous = time.Now(), current
		}
		interval := pollInterval(since)
		if err == nil {
			interval = tick
		} else if time.Since(since) > stuckAfter {
			s.local.warnings.setf(topicProblem, "not streaming from %s: %v", s.copy.Leader.Endpoint, err)
		}
		if err := wait(ctx, interval); err != nil {
			return err
		}
	}
}

// step takes the next action that the copy needs in order to stream. It returns nil if the copy is whole and streams
// from the leader.
func (s *standby) step(ctx context.Context) error {
	if s.local.dirs.dataIsGone() && !s.local.state.Load().Paused {
		return refuse("the data directory %s has disappeared", s.local.server.data)
	}
	if err := s.local.checkData(ctx); err != nil {
		return err
	}
	st := s.local.state.Load()
	if st.hasData() && st.Superseded {
		return s.replaceSuperseded(ctx)
	}
	if st.hasData() {
		if err := s.runServer(ctx, st); err != nil {
			return err
		}
		if s.local.isHung() {
			stopErr := s.local.stop(ctx, "it accepts no connections")
			return errors.Join(errors.New("the server accepts no connections"), stopErr)
		}
		if st.Delayed {
			return s.stepDelayed(ctx)
		}
		if s.observeStreaming(ctx) {
			return s.onStreaming(ctx)
		}
		s.local.observeLocalReplay()
	}
	if err := s.leader.inspect(ctx); err != nil {
		s.stuckSince = time.Time{}
		if time.Since(s.started) > stuckAfter { // before that, a new leader may be waiting for this copy
			s.local.observePosition(ctx)
		}
		return err
	}
	if err := s.awaitResume(ctx); err != nil {
		return err
	}
	switch {
	case !st.hasData():
		return s.create(ctx)
	case st.SystemID != s.leader.source.SystemID && st.Adopted == 0 && s.copy.Upstream == "":
		// Two copies have run initdb, and the other one has won.
		return s.rebuilder.clone(ctx, "the leader has created another database")
	case st.SystemID != s.leader.source.SystemID:
		return s.leader.refuseOtherCluster(st.SystemID)
	case st.Attached != s.copy.Epoch:
		return s.attach(ctx)
	}
	return s.diagnose(ctx)
}

// runServer gives the server its role, and starts it.
func (s *standby) runServer(ctx context.Context, st *state) error {
	var r role
	if st.Attached == s.copy.Epoch {
		r = role{primary: s.copy.Leader.Endpoint, name: nonVoterName(s.copy.Replica), slot: s.leader.slot()}
		if st.Phase == whole {
			r.name = voterName(s.copy.Replica, s.copy.Epoch)
		}
	}
	if !s.local.hasRole(r) {
		if err := s.local.configure(r); err != nil {
			return asRefusal(err)
		}
	}
	if (st.Rewinds > 0 || st.FromBackup) && !s.local.startedAt().IsZero() && !s.local.server.running() {
		s.local.log.Warn("the server has failed after a rewind or on a backup", "error", s.local.server.exitError(startFailure))
		return errors.Join(inProgress("cloning"), s.local.state.update(func(s *state) { s.Phase = partial }))
	}
	return s.local.ensureRunning(ctx)
}

// observeStreaming records the state of the server, and reports whether it streams the leader's timeline.
func (s *standby) observeStreaming(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	if s.local.state.Load().Attached != s.copy.Epoch { // a lock of the former primary lasts until the standby streams again
		ctx, cancel = s.local.server.withTimeoutOrLockWait(ctx, queryTimeout)
		defer cancel()
	}
	var r struct {
		Streaming, Silent        bool
		Timeline                 shard.Epoch
		Flushed, Replayed, Heard uint64
		Receiver                 int
		IsNonVoter               bool
	}
	conn, err := s.session.get(ctx)
	if err == nil {
		err = conn.QueryRow(ctx, `
			select coalesce(status = 'streaming' and slot_name = $1, false), coalesce(received_tli, 0),
			       coalesce(flushed_lsn - '0/0', 0)::int8,
			       coalesce(pg_last_wal_replay_lsn() - '0/0', 0)::int8, coalesce(latest_end_lsn - '0/0', 0)::int8,
			       coalesce(pid, 0), coalesce(now() - last_msg_receipt_time >
			                nullif(current_setting('wal_receiver_timeout')::interval, '0'), false),
			       coalesce(strpos(conninfo, 'application_name=' || $2) > 0, false)
			from (select) one left join pg_stat_wal_receiver on true`,
			s.leader.slot(), nonVoterName(s.copy.Replica),
		).Scan(&r.Streaming, &r.Timeline, &r.Flushed, &r.Replayed, &r.Heard, &r.Receiver, &r.Silent, &r.IsNonVoter)
	}
	// A suspended receiver cannot enforce its timeout, and says "streaming" after its leader has given up on it.
	if receiver := readProcess(r.Receiver); r.Silent && receiver.isSuspended() && !s.local.state.Load().Paused {
		s.local.log.Warn("ending the WAL receiver, which is stopped", "pid", receiver.pid)
		receiver.terminate()
	}
	if err != nil || r.Replayed != s.replayed {
		s.replayed, s.replayedAt = r.Replayed, time.Now()
	}
	streaming := err == nil && r.Streaming && !r.Silent && r.Timeline == s.leader.source.Timeline
	// A receiver says "streaming" as soon as it is connected, also if the leader is about to refuse it. So the receiver
	// counts as accepted only if it has received a message, or has survived since the previous sample.
	accepted := r.Heard > 0 || r.Receiver == s.receiver
	s.receiver = r.Receiver
	// A copy that has just become whole is about to reconnect under its voterName. Report it as streaming only after
	// the reconnection, so that its health check does not flap.
	isVoter := s.local.state.Load().Phase == whole && !r.IsNonVoter
	s.local.observed.update(func(o *observation) {
		o.activity, o.streaming = "connecting", streaming && accepted && isVoter && !s.local.wantsDelay()
		if streaming {
			o.healthyAt = time.Now()
			o.starts = 0
			o.replayedSegment = ""
			o.lag, o.stuckAt = max(0, int64(r.Heard-r.Replayed)), 0
			if s.replay.isStuck(r.Replayed, r.Flushed) {
				o.stuckAt = r.Replayed
			}
			// A receiver starts at the beginning of a segment, and reports that until the leader has sent new WAL.
			o.Held.Position = shard.Position{Epoch: r.Timeline, Offset: max(r.Flushed, r.Replayed)}
			o.Held.Heard = shard.Position{Epoch: r.Timeline, Offset: r.Heard}
		}
	})
	return streaming
}

// inspect returns an error unless the leader's server is ready for this copy.
func (l *leaderLink) inspect(ctx context.Context) error {
	conn, err := l.session.get(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	foreign := l.copy.Upstream != ""
	if foreign {
		if err := l.prepareUpstream(ctx, conn); err != nil {
			return err
		}
	}
	// "offset 0" keeps the subquery separate, so that its functions, which fail during recovery, run only on a primary.
	l.source, err = queryOne[source](ctx, conn, `
		select system_identifier, timeline, flushed,
		       coalesce(pg_read_file('pg_wal/' || upper(lpad(to_hex(timeline), 8, '0')) || '.history',
		                             0, 1 << 24, true), ''),
		       epoch <> '' or $3,
		       coalesce(current_setting('`+groupParameter+`', true), '')
		from pg_control_system(), coalesce(current_setting('cairn.epoch', true), '') epoch,
		     (select `+sqlTimeline+` timeline, `+sqlFlushed+` flushed where not pg_is_in_recovery() offset 0) position
		where (epoch in ($1, '') or $3) and exists (select from pg_replication_slots where slot_name = $2)`,
		fmt.Sprint(l.copy.Epoch), l.slot(), foreign)
	if errors.Is(err, pgx.ErrNoRows) {
		return inProgress("the leader is not ready")
	}
	if !foreign && l.source.Group != "" && l.source.Group != fmt.Sprint(l.copy.GroupID) {
		l.source = source{}
		return errors.New("the group of this copy was dropped, and that server belongs to a new one: " +
			"start this machine's Cairn node, which deletes the copy")
	}
	return err
}

// create provides the data of a copy that has none, by adopting a running standby or by cloning the leader.
func (s *standby) create(ctx context.Context) error {
	if st := s.local.state.Load(); st.SystemID == 0 && st.Phase != partial && s.local.adopts && !isEmpty(s.local.server.data) {
		return s.rebuilder.adoptStandby(ctx)
	}
	return s.rebuilder.clone(ctx, "the copy is "+string(s.local.state.Load().Phase))
}

// attach lets a fenced standby stream, unless it has WAL that the leader lacks. Such a standby must not even connect:
// it would report its own LSNs as flushed. A recovering copy is not checked: it may need the stream before it accepts
// sessions, and it streams under its nonVoterName, which cannot acknowledge commits. diagnose finds out if it has
// diverged.
func (s *standby) attach(ctx context.Context) error {
	if !s.local.state.Load().Paused {
		s.local.server.signalAll(anyTitle, syscall.SIGCONT) // the new leader may need this standby for its first commit
	}
	if s.local.state.Load().Phase == whole {
		end, err := s.localPosition(ctx)
		if err != nil {
			return err
		}
		at := end.Position
		// WAL beyond the fork that was not replayed may be only part of a record. After a restart, the server reports
		// only complete records, so one restart may make the rewind unnecessary.
		if s.leader.diverged(at) && !s.leader.diverged(shard.Position{Epoch: at.Epoch, Offset: s.replayed}) &&
			s.local.startedAt().Before(s.started) {
			return errors.Join(inProgress("restarting"), s.local.stop(ctx, "its WAL may end within a record"))
		} else if s.leader.diverged(at) {
			return s.rebuilder.rewind(ctx, at)
		}
	}
	return errors.Join(inProgress("connecting"), s.local.state.update(func(st *state) { st.Attached = s.copy.Epoch }))
}

// localPosition returns the end of the standby's WAL. If the WAL has diverged, it fails until the server has replayed
// all local files: pg_rewind undoes only what the server is known to have replayed.
func (s *standby) localPosition(ctx context.Context) (walEnd, error) {
	if s.local.state.Load().Phase != whole { // its files may have gaps
		ctx, cancel := context.WithTimeout(ctx, queryTimeout)
		defer cancel()
		return s.local.dialer.queryEnd(ctx)
	}
	end, err := s.local.finalPosition(ctx)
	if err != nil || end.noSession == nil || !s.leader.diverged(end.Position) {
		return end, err
	}
	s.replayed = end.replayed
	if end.replayed >= end.Offset {
		return end, nil
	}
	before := s.local.server.startupProcess()
	if err := wait(ctx, tick); err != nil {
		return end, err
	}
	if now := s.local.server.startupProcess(); now.pid == 0 || now.isActive() || now.work != before.work {
		return end, inProgress("replaying its local WAL")
	}
	return end, errors.Join(inProgress("restarting"), s.local.stop(ctx, "only a shutdown records how far it has replayed"))
}

// diverged reports whether a position lies beyond the point at which the leader's history left its timeline.
func (l *leaderLink) diverged(at shard.Position) bool { return at.Offset > l.forkOf(at.Epoch) }

// forkOf returns the forkLSN of a timeline in the leader's history.
func (l *leaderLink) forkOf(timeline shard.Epoch) uint64 {
	return forkLSN(l.source.History, l.source.Timeline, timeline)
}

// diagnose finds out why an attached standby does not stream from a leader that is ready. PostgreSQL would retry
// indefinitely.
func (s *standby) diagnose(ctx context.Context) error {
	if s.stuckSince.IsZero() || s.rebuilder.hasRebuiltSince(s.stuckSince) {
		s.stuckSince = time.Now()
	}
	if time.Since(s.stuckSince) < stuckAfter {
		return inProgress("connecting")
	}
	end, err := s.localPosition(ctx)
	switch at := end.Position; {
	case err != nil && s.local.state.Load().Rewinds > 0 && s.cannotCompleteRewind(ctx):
		return s.rebuilder.clone(ctx, "the leader does not have the WAL that completes the rewind")
	case err != nil && s.local.state.Load().FromBackup:
		return s.rebuilder.awaitConsistency(ctx, err)
	case err != nil:
		return err
	case s.leader.diverged(at):
		return s.rebuilder.rewind(ctx, at)
	case s.leader.lacksWAL(ctx, at.Offset):
		return s.rebuilder.catchUp(ctx, at.Offset)
	case end.noSession != nil:
		return fmt.Errorf("the agent cannot query the server: %w", end.noSession)
	case time.Since(s.replayedAt) < stuckAfter:
		return inProgress("replaying its local WAL")
	case time.Since(s.replayedAt) > restartAfter && time.Since(s.stuckSince) > restartAfter ||
		s.local.wal.newestHistory() > at.Epoch+1 && at.Epoch < s.leader.source.Timeline:
		// A standby keeps its target timeline until it restarts, even if the leader is on another branch. Such an
		// outdated target is likely if there is a timeline between the standby's own and the newest.
		s.stuckSince = time.Time{}
		return errors.Join(inProgress("restarting"), s.local.stop(ctx, "it does not stream"))
	}
	s.leader.session.close() // force a new login at the next step, which reveals whether the password has changed
	return fmt.Errorf("the WAL receiver does not connect: see %s", s.local.server.log)
}

// cannotCompleteRewind reports whether a server that accepts no connections yet can never become consistent. It may
// have been rewound to an earlier leader.
func (s *standby) cannotCompleteRewind(ctx context.Context) bool {
	needed, err := s.local.wal.minRecoveryPoint(ctx)
	return err == nil && (s.leader.diverged(needed) || s.leader.lacksWAL(ctx, needed.Offset))
}

// lacksWAL reports whether the leader has removed the WAL that follows an LSN.
func (l *leaderLink) lacksWAL(ctx context.Context, lsn uint64) (gone bool) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	// At the start of a segment, pg_walfile_name names the previous segment before PostgreSQL 17. An odd LSN has the
	// same meaning in all versions.
	inSegment := lsn | 1
	err := l.session.conn.QueryRow(ctx, `
		select $1::pg_lsn < pg_current_wal_flush_lsn() and
		       not exists (select from pg_ls_waldir()
		                   where substr(name, 9) = substr(pg_walfile_name($2), 9))`,
		formatLSN(lsn), formatLSN(inSegment)).Scan(&gone)
	return err == nil && gone
}

// onStreaming completes a recovering copy, and does the upkeep of a whole one.
func (s *standby) onStreaming(ctx context.Context) error {
	s.stuckSince = time.Time{}
	if st := s.local.state.Load(); st.Phase == recovering {
		at, err := s.local.dialer.position(ctx)
		if err == nil && !s.leader.source.Managed { // nothing fences an unmanaged primary, so this copy must not become whole
			err = s.leader.inspect(ctx)
		}
		if err != nil {
			return err
		}
		// The offset of a Floor on an earlier timeline does not matter: a copy on the leader's timeline has all of the
		// leader's earlier WAL.
		if !s.leader.source.Managed || at.Epoch != s.leader.source.Timeline ||
			at.Epoch == st.Floor.Epoch && at.Offset < st.Floor.Offset {
			return inProgress("catching up")
		}
		s.local.log.Info("the copy is complete")
		s.rebuilder.forgetAttempts()
		s.rebuilder.followArchive(ctx)
		defer s.copy.Notify()
		err = s.local.state.update(func(s *state) {
			s.Phase = whole
			s.Floor = shard.Position{}
			s.Rewinds = 0
			s.FromBackup = false
		})
		return errors.Join(inProgress("connecting"), err, s.local.dirs.removeOldData())
	}
	s.local.warnings.clear(topicProblem)
	if st := s.local.state.Load(); st.Unverified || st.Upstream != s.copy.Upstream {
		err := s.local.state.update(func(st *state) { st.Unverified, st.Upstream = false, s.copy.Upstream })
		if err := errors.Join(err, s.local.reconfigure()); err != nil {
			return asRefusal(err)
		}
	}
	if s.local.wantsDelay() && !s.local.state.Load().Delayed {
		return s.startDelay(ctx)
	}
	if time.Since(s.lastUpkeep) >= upkeepInterval {
		s.lastUpkeep = time.Now()
		s.rebuilder.followArchive(ctx)
		if err := s.upkeep(ctx); err != nil && ctx.Err() == nil {
			s.local.log.Debug("upkeep of the standby failed", "error", err)
		}
	}
	return nil
}

// sqlStandbyNeedsRestart is true for a row s of pg_settings that would change if a standby restarted. A parameter that
// standbyOptions has raised counts only if its configured value is higher still.
const sqlStandbyNeedsRestart = `pending_restart and (source <> 'command line' or exists (
	select from pg_file_settings f
	where f.name = s.name and f.sourcefile like '%/postgresql.auto.conf'
	      and substring(f.setting from '^\d+$')::numeric > substring(s.setting from '^\d+$')::numeric))`

// upkeep repairs settings and slots, and restarts the server if a setting, a new logical slot or an update of
// PostgreSQL requires a restart.
func (s *standby) upkeep(task context.Context) error {
	ctx, cancel := context.WithTimeout(task, queryTimeout)
	defer cancel()
	st, local := s.local.state.Load(), s.session.conn
	paused, err := s.resumeUnlessPausedByHand(ctx)
	if err != nil {
		return err
	}
	pending, err := restartWouldApply(ctx, s.local.server, local)
	if err != nil {
		return err
	}
	facts := restartFacts{
		useful:       pending || s.local.server.binaryReplaced(),
		justAdopted:  st.Adopted == s.copy.Epoch,
		shardPaused:  st.Paused,
		replayPaused: paused,
	}
	if _, err := s.watcher.inspectSettings(ctx, local, facts.when()); err != nil || st.Paused {
		return err
	}
	leader, err := s.leader.session.get(ctx)
	if err != nil {
		return errors.Join(err, s.local.reconfigure())
	}
	slots, err := s.syncSlots(ctx, local, leader)
	if err != nil && !leader.IsClosed() && !local.IsClosed() && task.Err() == nil {
		s.local.warnings.setf(topicSlots, "logical slots may not survive a failover to this standby: %v", err)
	}
	if err := s.local.reconfigure(); err != nil {
		return err
	}
	if err := s.compareWithPrimary(ctx, local, leader); err != nil {
		s.local.log.Debug("cannot compare the standby with the primary", "error", err)
	}
	needed := facts.useful || len(slots) > 0
	if !needed {
		*s.restarts = backoff{}
	}
	if ok, err := s.lockRestart(ctx, leader, needed && !facts.justAdopted && !paused && s.canRestart(ctx)); !ok {
		return err
	}
	s.restarts.extend()                  // in case the restart does not help
	_, unlock := s.local.settings.lock() // the apply that has caused the restart may still be checking the server
	s.local.observed.update(func(o *observation) { o.streaming = false })
	unlock()
	if err := s.local.stop(task, "settings, logical slots or an update need a restart"); err != nil {
		return err
	}
	return s.installSlots(slots)
}

// canRestart reports whether a restart is worth the loss of a standby: the server must be able to start again.
func (s *standby) canRestart(ctx context.Context) bool {
	if s.restarts.isWaiting() {
		return false
	}
	obstacle, err := s.checker.check(ctx, s.local, s.session.conn, s.copy.Members)
	if obstacle != "" { // a session keeps pending_restart for a line that it has read, even after the line was removed
		s.session.close()
	}
	return obstacle == "" && err == nil
}

// lockRestart tries to take the restart lock if wanted is set, and reports whether this standby may restart now. An
// advisory lock on the primary lets one standby restart at a time, and only while all of them stream. The standby
// releases the lock at its next upkeep, when it streams again. Observers neither wait nor are waited for.
func (s *standby) lockRestart(ctx context.Context, leader *pgx.Conn, wanted bool) (ok bool, err error) {
	if s.restarting {
		s.restarting = false
		_, err = leader.Exec(ctx, "select pg_advisory_unlock_all()")
		return false, err
	}
	if !wanted || s.local.isObserver() || s.copy.Upstream != "" { // no commit of a foreign primary waits for this standby
		return wanted, nil
	}
	if err := leader.QueryRow(ctx, "select pg_try_advisory_lock(hashtext('cairn-postgres restart'))").
		Scan(&s.restarting); err != nil || !s.restarting {
		return false, err
	}
	err = leader.QueryRow(ctx, `
		select bool_and(coalesce(state = 'streaming', false))
		from pg_replication_slots left join pg_stat_replication on pid = active_pid
		where slot_name ~ $1 and slot_name <> all(string_to_array(coalesce(current_setting($2, true), ''), ','))`,
		slotPattern, observersParameter).Scan(&ok)
	return ok, err
}
