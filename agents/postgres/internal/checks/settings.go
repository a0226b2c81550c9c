package checks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
)

// difference is a parameter that does not have the configured value.
type difference struct {
	Name, Value  string
	NeedsRestart bool
}

// CheckReload reloads the server, and returns an error if the server rejects a pg_hba rule or the parameter of an
// extension. checkSettings cannot detect either. If the server does not answer, the error is shard.ErrBusy.
func (w *Watcher) CheckReload(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := w.local.Dialer().ConnectReloaded(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", shard.ErrBusy, err)
	}
	defer conn.Close(ctx)
	var problem string
	if err := conn.QueryRow(ctx, `
		select coalesce((select 'pg_hba: ' || min(error) from pg_hba_file_rules),
		                (select format('parameters: invalid value for parameter "%s"', min(f.name))
		                 from pg_file_settings f join pg_settings s on lower(s.name) = f.name
		                 where error is not null and context <> 'postmaster' and f.name = any($1)
		                 having count(*) > 0), '')`,
		slices.Collect(maps.Keys(w.local.Settings().Load().Parameters))).Scan(&problem); err != nil {
		return fmt.Errorf("%w: %w", shard.ErrBusy, err)
	} else if problem != "" {
		return errors.New(problem)
	}
	return nil
}

// Verify compares a healthy server with the wanted settings, and records the differences in v.
func (w *Watcher) Verify(ctx context.Context, want *conf.Settings, v *shard.Verification) error {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := w.local.Dialer().Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	if err := session.CheckConfigFiles(ctx, conn); err != nil {
		return err
	}
	st, leads := w.local.State(), w.local.Leadership() != nil
	parameters := maps.Clone(want.Parameters)
	if libraries, ok := parameters["shared_preload_libraries"]; ok {
		parameters["shared_preload_libraries"] = w.local.Server().Programs().WithModule(libraries)
	}
	if local.RaisesWALKeepSize(st, parameters["wal_keep_size"]) {
		delete(parameters, "wal_keep_size")
	}
	for name := range w.local.Archiving().Budget.Limits(parameters) {
		delete(parameters, name)
	}
	if w.local.Machine().FencesArchive() {
		delete(parameters, "archive_command")
	}
	differences, err := queryDifferences(ctx, conn, parameters, leads)
	if err != nil {
		return err
	}
	for _, d := range differences {
		if st.Paused {
			d.Value += " (" + w.local.Name() + " is paused)"
		} else if d.NeedsRestart {
			d.Value += " (until " + w.local.Name() + " restarts)"
		}
		v.Differences["parameters."+d.Name] = d.Value
	}
	if slices.ContainsFunc(differences, func(d difference) bool { return d.NeedsRestart }) {
		switch obstacle, err := new(FileChecker).Check(ctx, w.local, conn, nil /* members */); {
		case err != nil:
			return err
		case obstacle != "":
			v.Problem = w.local.Name() + " would not start"
			v.Refusal = v.Problem + ": " + obstacle
		case leads:
			v.HandOver = append(v.HandOver, w.local.ID())
		}
	}
	return errors.Join(w.verifyRules(ctx, conn, want, v), w.verifyCertificate(ctx, want, v), w.reportSizing(v))
}

// reportSizing adds the values of "sizing: auto". If the servers of a node differ, it lists each distinct value.
func (w *Watcher) reportSizing(v *shard.Verification) error {
	texts, err := w.local.DescribeSizing()
	for name, text := range texts {
		if others := v.Computed[name]; others == "" {
			v.Computed[name] = text
		} else if !slices.Contains(strings.Split(others, ", "), text) {
			v.Computed[name] = others + ", " + text
		}
	}
	return err
}

// verifyRules checks that pg_hba.conf starts with the wanted rules. If any line is invalid, the server keeps its
// previous ones.
func (w *Watcher) verifyRules(ctx context.Context, conn *pgx.Conn, want *conf.Settings, v *shard.Verification) error {
	var rules, problem string
	err := conn.QueryRow(ctx,
		"select pg_read_file(current_setting('hba_file')), coalesce(min(error), '') from pg_hba_file_rules").
		Scan(&rules, &problem)
	if err == nil && (problem != "" || !strings.HasPrefix(rules, w.local.Machine().HBARules(want))) {
		v.Differences["pg_hba"] = "(" + cmp.Or(problem, "other rules") + ")"
	}
	return err
}

// queryDifferences returns the parameters that differ from those wanted, and all that wait for a restart.
//
// It compares the text that the server reads from its files, so that units, the server's spelling of a value and the
// options of this session do not matter. The agent reloads the server after each change, so the text is in effect
// unless the server reports pending_restart.
func queryDifferences(ctx context.Context, conn *pgx.Conn, want map[string]string, leads bool) ([]difference, error) {
	needsRestart := session.SQLStandbyNeedsRestart
	if leads {
		needsRestart = session.SQLPrimaryNeedsRestart
	}
	return session.QueryAll[difference](ctx, conn, `
		with running as (select lower(name) name, current_setting(name) shown, `+needsRestart+` restart
		                 from pg_settings s),
		     file as (select distinct on (lower(name)) lower(name) name, setting
		              from pg_file_settings order by lower(name), seqno desc)
		select name, coalesce(case when restart then shown end, setting, shown, '(not set)'), restart is true
		from jsonb_each_text($1) wanted(name, value) left join file using (name) full join running using (name)
		where restart or value is not null and value is distinct from setting`, want)
}

// InspectSettings updates the warnings about the module and about what needs a restart. restartHint is appended to the
// latter warning, and tells the operator when the server will next restart.
func (w *Watcher) InspectSettings(
	ctx context.Context, conn *pgx.Conn, restartHint string,
) (hasModule bool, err error) {
	rows, err := session.QueryConfig[struct {
		HasModule bool
		Weakened  string
	}](ctx, conn, `
		select exists (select from pg_settings where name = 'cairn.lease_file'),
		       (select coalesce(min(name || ' = ' || setting), '') from pg_file_settings
		        where applied and name in ('synchronous_commit', 'fsync')
		              and lower(setting) not in ('on', 'true', 'yes', '1', 'remote_apply'))`)
	if err != nil {
		return false, err
	}
	requests, err := w.load.countRequests(ctx, conn, w.databases.hasJustLoggedIn())
	if err != nil {
		return false, err
	}
	if err := w.recordTraffic(ctx, conn); err != nil {
		return false, err
	}
	hasModule, weakened := rows[0].HasModule, rows[0].Weakened
	if weakened != "" {
		w.local.Warnings().Setf(local.TopicSettings, "%s, so a failover may lose acknowledged commits: "+
			"set it to null in the declaration, or remove it from the server's files and reload them", weakened)
	} else {
		w.local.Warnings().Clear(local.TopicSettings)
	}
	fencing := shard.FencingWatchdog
	if hasModule {
		fencing = shard.FencingModule
	}
	w.local.Observe(func(o *local.Observation) {
		o.Usage.Requests += requests
		o.Guarantees.Fencing = fencing
	})
	const risks = "without the module, a former primary can serve stale reads, " +
		"and a cancelled commit can become visible before a standby has it"
	switch programs := w.local.Server().Programs(); {
	case hasModule:
		w.local.Warnings().Clear(local.TopicModule)
	case w.local.Config().Module == "none":
		w.local.Warnings().Setf(local.TopicModule,
			risks+": remove the key module from the agent's file, and restart the agent")
	case programs.Module == "":
		w.local.Warnings().Setf(local.TopicModule,
			risks+": run cairn-postgres install-module --bin-dir %s, and restart the agent", programs.Bin)
	default:
		w.local.Warnings().Setf(local.TopicModule, risks+": it is loaded when the server restarts %s", restartHint)
	}
	pending, err := session.PendingRestart(ctx, conn)
	if w.local.Server().BinaryReplaced() {
		pending = append(pending, "an update of PostgreSQL")
	}
	if len(pending) == 0 {
		w.local.Warnings().Clear(local.TopicRestart)
	} else {
		w.local.Warnings().Setf(local.TopicRestart, "%s: applied when the server restarts %s",
			strings.Join(pending, ", "), restartHint)
	}
	return hasModule, err
}
