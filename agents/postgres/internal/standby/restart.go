package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// restartFacts decide when a standby applies the parameters that need a restart.
type restartFacts struct {
	useful       bool // a restart would change something now
	justAdopted  bool // the shard has not handed over since its adoption
	shardPaused  bool
	replayPaused bool
}

// when completes the warning "applied when the server restarts".
func (f restartFacts) when(shardName string) string {
	switch {
	case f.shardPaused:
		return "after cairn shard resume " + shardName
	case f.justAdopted:
		return "after the first hand-over: cairn shard transfer " + shardName
	case f.replayPaused:
		return "after you have resumed its replay"
	case !f.useful:
		return "after the primary has the lower value: set it on all nodes, and run cairn shard transfer " + shardName
	}
	return "as soon as all other standbys stream"
}

// restartWouldApply reports whether a restart would change a parameter of a standby. A limit that StandbyOptions has
// raised comes down only when the control file shows that the primary has lowered it.
func restartWouldApply(ctx context.Context, s server.Server, conn *pgx.Conn) (bool, error) {
	rows, err := session.QueryConfig[struct {
		Pending bool
		Raised  map[string]string
	}](ctx, conn, `
		select exists (select from pg_settings s where `+session.SQLStandbyNeedsRestart+`),
		       (select jsonb_object_agg(name, setting) from pg_settings
		        where source = 'command line' and `+session.SQLPrimaryNeedsRestart+`)`)
	if err != nil {
		return false, err
	}
	raised := rows[0].Raised
	if rows[0].Pending || len(raised) == 0 {
		return rows[0].Pending, nil
	}
	control, err := s.ControlData(ctx)
	if err != nil {
		return false, err
	}
	for _, limit := range conf.StandbyLimits {
		running, _ := strconv.Atoi(raised[limit.Name]) // 0 if the limit is not raised
		if needed, err := strconv.Atoi(control[limit.Control]); err == nil && needed < running {
			return true, nil
		}
	}
	return false, nil
}

// upkeep repairs settings and slots, and restarts the server if a setting, a new logical slot or an update of
// PostgreSQL requires a restart.
func (s *task) upkeep(task context.Context) error {
	ctx, cancel := context.WithTimeout(task, session.QueryTimeout)
	defer cancel()
	st, own := s.local.State(), s.session.Conn
	paused, err := s.resumeUnlessPausedByHand(ctx)
	if err != nil {
		return err
	}
	pending, err := restartWouldApply(ctx, s.local.Server(), own)
	if err != nil {
		return err
	}
	facts := restartFacts{
		useful:       pending || s.local.Server().BinaryReplaced(),
		justAdopted:  st.Adopted == s.copy.Epoch,
		shardPaused:  st.Paused,
		replayPaused: paused,
	}
	if _, err := s.watcher.InspectSettings(ctx, own, facts.when(s.local.Name())); err != nil {
		return err
	}
	leader, err := s.leader.Session.Get(ctx)
	if err == nil {
		err = s.watcher.ReadPeerFinding(ctx, leader, s.copy)
	}
	if st.Paused {
		return err
	}
	if err != nil {
		return errors.Join(err, s.local.Reconfigure())
	}
	slots, err := s.syncSlots(ctx, own, leader)
	if err != nil && !session.IsInterrupted(ctx, leader) && !own.IsClosed() {
		s.local.Warnings().Setf(local.TopicSlots, "logical slots may not survive a failover to this standby: %v: "+
			"correct that error, which %s may explain", err, s.local.Server().LogFile)
	}
	if err := s.local.Reconfigure(); err != nil {
		return err
	}
	if err := s.compareWithPrimary(ctx, own, leader); err != nil {
		s.local.Log().Debug("cannot compare the standby with the primary", "error", err)
	}
	// After an adoption, settings wait for the first hand-over. Slots cannot, because that hand-over waits for them.
	needed := facts.useful && !facts.justAdopted || len(slots) > 0 || s.mayCureLogins(ctx)
	if !needed && s.refusesSince.IsZero() {
		*s.restarts = tasks.Pacer{}
	}
	if ok, err := s.lockRestart(ctx, leader, needed && !paused && s.checkRestart(ctx)); !ok {
		return err
	}
	s.restarts.Extend()                    // in case the restart does not help
	_, unlock := s.local.Settings().Lock() // the apply that has caused the restart may still be checking the server
	s.local.MarkNotStreaming()
	unlock()
	reason := "settings, logical slots or an update need a restart"
	if !s.refusesSince.IsZero() {
		reason = "it refuses every login"
	}
	if err := s.local.Stop(task, reason); err != nil {
		return err
	}
	return s.installSlots(task, leader, slots)
}

// mayCureLogins reports whether the standby should try a restart because it refuses every login. That helps if the
// cause is in the postmaster, such as a limit or an outdated library. If the primary has the same fault, the standby
// would not get its stream back.
func (s *task) mayCureLogins(ctx context.Context) bool {
	if !s.local.Observed().Logins.RefusesAll {
		s.refusesSince = time.Time{}
		return false
	}
	s.refusesSince = cmp.Or(s.refusesSince, time.Now())
	return time.Since(s.refusesSince) > restartForLoginsAfter && !s.restarts.IsWaiting() &&
		s.local.Dialer().LoginAsFollower(ctx, s.copy.Leader.Endpoint) == nil
}

// checkRestart reports whether a restart is worth the loss of a standby: the server must be able to start again.
func (s *task) checkRestart(ctx context.Context) bool {
	if s.restarts.IsWaiting() {
		return false
	}
	session.ForgetConfig(s.session.Conn)
	obstacle, err := s.checker.Check(ctx, s.local, s.session.Conn, s.copy.Members)
	if obstacle != "" { // a session keeps pending_restart for a line that it has read, even after the line was removed
		s.session.Close()
	}
	return obstacle == "" && err == nil
}

// lockRestart tries to take the restart lock if wanted is set, and reports whether this standby may restart now. An
// advisory lock on the primary lets one standby restart at a time, and only while all of them stream. The standby
// releases the lock at its next upkeep, when it streams again. Observers neither wait nor are waited for.
func (s *task) lockRestart(ctx context.Context, leader *pgx.Conn, wanted bool) (ok bool, err error) {
	if s.restarting {
		s.restarting = false
		_, err = leader.Exec(ctx, "select pg_advisory_unlock_all()")
		return false, err
	}
	// No commit of a foreign primary waits for this standby.
	if !wanted || s.local.IsObserver() || s.copy.Mode.Upstream != "" {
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
		conf.SlotPattern, conf.ObserversParameter).Scan(&ok)
	return ok, err
}

// compareWithPrimary reports the settings, physical slots and clients that a failover to this standby would lose.
func (s *task) compareWithPrimary(ctx context.Context, own, leader *pgx.Conn) error {
	if s.local.IsObserver() {
		return nil
	}
	ours, err := session.ReadFileSettings(ctx, own)
	if err != nil {
		return err
	}
	theirs, err := session.ReadFileSettings(ctx, leader)
	if err != nil {
		return err
	}
	missing, err := followPhysicalSlots(ctx, own, leader)
	if err != nil {
		return err
	}
	document, ok := s.local.Settings().TryDocument()
	if !ok {
		return nil
	}
	differences := slices.DeleteFunc(ours.Shortfalls(theirs), func(name string) bool {
		_, rolledOut := document.Parameters[name] // a rollout reaches the primary last
		return rolledOut || name == "archive_command" && s.local.Machine().FencesArchive()
	})
	// A rollout changes the standbys first, and could not reach the primary if they were unable to take over.
	isRollout := document.Checksum() != s.local.Observed().PrimaryDocument
	var risks, losses []string
	for _, name := range differences {
		text := fmt.Sprintf("a failover to this standby would change %s from %q to %q: "+
			"configure all nodes alike, for example in the declaration",
			name, theirs.Get(name), ours.Get(name))
		if isRollout || name == "max_connections" { // the clients may need fewer connections
			risks = append(risks, text)
		} else {
			losses = append(losses, text)
		}
	}
	for _, name := range missing {
		losses = append(losses, fmt.Sprintf("the physical slot %s would not survive a failover to this standby: "+
			"drop the slot, or run this on the standby's machine: "+
			`cairn-postgres psql -c "select pg_create_physical_replication_slot('%[1]s', true)"`, name))
	}
	// The slots and settings of a foreign or newly adopted primary may be those of its former replication.
	if s.copy.Mode.Upstream != "" || s.local.State().Adopted == s.copy.Epoch {
		risks, losses = append(risks, losses...), nil
	} else if refused, err := s.clients.findRefused(ctx, own, leader); err != nil {
		return err
	} else if refused != "" && !isRollout {
		losses = append(losses, "pg_hba.conf of this standby refuses "+refused+": configure all nodes alike")
	}
	s.local.Warnings().Set(local.TopicDifferences, strings.Join(risks, "; "))
	s.local.Warnings().Set(local.TopicShortfalls, strings.Join(losses, "; "))
	return nil
}
