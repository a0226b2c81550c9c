package session

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
)

// SQLPrimaryNeedsRestart is true for a row of pg_settings that would change if the server restarted as a primary. That
// includes the conf.StandbyLimits that the agent has raised on the command line, but no other command-line option.
// Patroni repeats the configured limits there, and those would not change.
const SQLPrimaryNeedsRestart = `case when source <> 'command line' then pending_restart
	else name like 'max\_%' and (name, setting) not in (
		select distinct on (lower(f.name)) lower(f.name), f.setting from pg_file_settings f
		where f.name is not null order by lower(f.name), f.seqno desc) end`

// SQLStandbyNeedsRestart is true for a row s of pg_settings that would change if a standby restarted. A parameter that
// StandbyOptions has raised counts only if its configured value is higher still.
const SQLStandbyNeedsRestart = `pending_restart and (source <> 'command line' or exists (
	select from pg_file_settings f
	where f.name = s.name and f.sourcefile like '%/postgresql.auto.conf'
	      and substring(f.setting from '^\d+$')::numeric > substring(s.setting from '^\d+$')::numeric))`

// ReadFileSettings asks a server what its configuration files say now.
func ReadFileSettings(ctx context.Context, conn *pgx.Conn) (conf.FileSettings, error) {
	rows, err := QueryConfig[struct{ Name, Value, Error string }](ctx, conn, `
		select coalesce(lower(name), ''), coalesce(setting, ''), coalesce(error, '')
		from pg_file_settings order by seqno`)
	f := conf.FileSettings{Values: map[string]string{}}
	for _, r := range rows {
		f.Values[r.Name] = r.Value
		if r.Error != "" {
			f.Errors += fmt.Sprintln(r)
		}
		if r.Name == "recovery_min_apply_delay" && strings.ContainsAny(r.Value, "123456789") {
			f.OverriddenDelay = true
		}
	}
	return f, err
}

// CheckRules returns why the server would reject its pg_hba.conf, or "". A row of pg_hba_file_rules that has both an
// error and a type is ignored: such a rule never matches, but the server starts with it.
func CheckRules(ctx context.Context, conn *pgx.Conn) (problem string, err error) {
	err = conn.QueryRow(ctx, `
		select coalesce(min(format('%s in %s, line %s', error, current_setting('hba_file'), line_number)), '')
		from pg_hba_file_rules where error is not null and type is null`).Scan(&problem)
	if e, ok := errors.AsType[*pgconn.PgError](err); ok && (e.Code == NoPermission || e.Code == undefinedFile) {
		problem, err = e.Message, nil
	}
	if problem != "" {
		problem = "the server would not start: " + problem
	}
	return problem, err
}

// CheckConfigFiles returns an error if the configuration files have a mistake that makes the server ignore all of them
// at a reload.
func CheckConfigFiles(ctx context.Context, conn *pgx.Conn) error {
	var problem *string
	if err := conn.QueryRow(ctx, `
		select min(error || coalesce(' in ' || sourcefile || ', line ' || sourceline, '')) from pg_file_settings
		where error ~ 'syntax error|unrecognized|could not open'`).Scan(&problem); err != nil || problem == nil {
		return err
	}
	return fmt.Errorf("PostgreSQL cannot reload its configuration: %s", *problem)
}

// PendingRestart returns the names of the parameters that would change if the server restarted as a primary.
func PendingRestart(ctx context.Context, conn *pgx.Conn) (names []string, err error) {
	rows, err := QueryConfig[struct{ Name string }](ctx, conn,
		"select name from pg_settings where "+SQLPrimaryNeedsRestart+" order by name")
	for _, r := range rows {
		names = append(names, r.Name)
	}
	return names, err
}
