package standby

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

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
func (f restartFacts) when() string {
	switch {
	case f.shardPaused:
		return "after cairn shard resume"
	case f.justAdopted:
		return "after the first hand-over: cairn shard transfer SHARD --to NODE"
	case f.replayPaused:
		return "after you have resumed its replay"
	case !f.useful:
		return "after the primary has the lower value: " +
			"set it on all nodes, and run cairn shard transfer SHARD --to NODE"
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
	if _, err := s.watcher.InspectSettings(ctx, own, facts.when()); err != nil || st.Paused {
		return err
	}
	leader, err := s.leader.Session.Get(ctx)
	if err != nil {
		return errors.Join(err, s.local.Reconfigure())
	}
	slots, err := s.syncSlots(ctx, own, leader)
	if err != nil && !leader.IsClosed() && !own.IsClosed() && task.Err() == nil {
		s.local.Warnings().Setf(local.TopicSlots, "logical slots may not survive a failover to this standby: %v", err)
	}
	if err := s.local.Reconfigure(); err != nil {
		return err
	}
	if err := s.compareWithPrimary(ctx, own, leader); err != nil {
		s.local.Log().Debug("cannot compare the standby with the primary", "error", err)
	}
	needed := facts.useful || len(slots) > 0
	if !needed {
		*s.restarts = tasks.Pacer{}
	}
	if ok, err := s.lockRestart(ctx, leader, needed && !facts.justAdopted && !paused && s.checkRestart(ctx)); !ok {
		return err
	}
	s.restarts.Extend()                    // in case the restart does not help
	_, unlock := s.local.Settings().Lock() // the apply that has caused the restart may still be checking the server
	s.local.MarkNotStreaming()
	unlock()
	if err := s.local.Stop(task, "settings, logical slots or an update need a restart"); err != nil {
		return err
	}
	return s.installSlots(task, leader, slots)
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

// compareWithPrimary warns about the primary's settings and physical slots that a failover to this standby would lose.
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
	var risks []string
	for _, name := range differences {
		risks = append(risks, fmt.Sprintf("a failover to this standby would change %s from %q to %q: "+
			"configure all nodes alike",
			name, theirs.Get(name), ours.Get(name)))
	}
	for _, name := range missing {
		risks = append(risks, fmt.Sprintf("the physical slot %s would not survive a failover to this standby: "+
			"run select pg_create_physical_replication_slot('%[1]s', true) here too, or drop the slot", name))
	}
	s.local.Warnings().Set(local.TopicDifferences, strings.Join(risks, "; "))
	return nil
}
