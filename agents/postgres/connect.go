package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
)

// Connections
//
// The agent reaches its own servers through their Unix sockets, as the superuser with the name of its operating system
// user. Other nodes use agentRole and a password, which only appears in files. The fencing module lets both kinds of
// session through, even on a primary without a lease.

const (
	agentRole       = "cairn"
	applicationName = "cairn-postgres"
)

// sessionSettings override what an administrator may set for the server, a database or a role.
var sessionSettings = []string{
	// Other values could block or end a session.
	"synchronous_commit=local", "statement_timeout=0", "lock_timeout=0", "idle_session_timeout=0",
	"idle_in_transaction_session_timeout=0", "exit_on_error=off", "role=none", "session_preload_libraries=",
	"local_preload_libraries=", "default_transaction_read_only=off", "default_transaction_isolation=read committed",
	// Other values could make a query fail or slow, or change its meaning.
	"work_mem=4MB", "temp_file_limit=-1", "jit=off", "max_parallel_workers_per_gather=0", "search_path=pg_catalog",
	"client_encoding=UTF8", "standard_conforming_strings=on", "datestyle=ISO", "intervalstyle=postgres",
	// Other values could log thousands of queries a minute.
	"log_statement=none", "log_duration=off", "log_min_duration_statement=-1",
}

// sessionOptions returns sessionSettings as a part of a connection string. A copy without data assumes that the other
// servers have the version that this node has used so far.
func (in *instance) sessionOptions() string {
	if cmp.Or(in.server.major(), in.agent.usualMajor) < 17 {
		return formatOptions(sessionSettings)
	}
	// A trigger on logins may fail.
	return formatOptions(append(slices.Clip(sessionSettings), "event_triggers=off", "transaction_timeout=0"))
}

func formatOptions(settings []string) string {
	var options []string
	for _, s := range settings {
		options = append(options, "-c", strings.ReplaceAll(s, " ", `\ `))
	}
	return "options=" + quoteOption(strings.Join(options, " "))
}

// connect opens a session on the local server. options are added to the connection string.
func (in *instance) connect(ctx context.Context, options ...string) (*pgx.Conn, error) {
	if !in.server.running() {
		return nil, in.server.exitError(startFailure)
	}
	p := in.server.readPIDFile()
	if p.socketDir == "" {
		return nil, errors.New("the server has no Unix socket yet")
	}
	extra := " " + strings.Join(options, " ")
	conn, err := in.agent.login(ctx, in.localConninfo(p)+extra)
	if errors.Is(err, syscall.ENOENT) || hasCode(err, invalidAuthorization) {
		// The socket was deleted, or the superuser may not log in. A login over TCP, as other agents use it, may still
		// work.
		if conn, err := in.agent.login(ctx, in.peerConninfo(in.agent.cfg.Listen, in.password())+extra); err == nil {
			return conn, nil
		}
	}
	return conn, err
}

// localConninfo returns the connection string for the Unix socket of a running server.
func (in *instance) localConninfo(p pidFile) string {
	return fmt.Sprintf("host=%s port=%d user=%s application_name=%s dbname=postgres %s",
		quoteOption(p.socketDir), p.port, quoteOption(in.agent.superuser), applicationName, in.sessionOptions())
}

// awaitSession waits until the local server accepts a session, or has exited.
func (in *instance) awaitSession(ctx context.Context) (conn *pgx.Conn, err error) {
	waitErr := poll(ctx, func() (bool, error) {
		conn, err = in.connect(ctx)
		return err == nil || errors.Is(err, errNotRunning), nil
	})
	if waitErr != nil {
		return nil, fmt.Errorf("the server does not accept connections yet: %w", err)
	}
	return conn, err
}

// connectReloaded reloads the local server, and returns a session that started after the postmaster had signalled all
// its children.
func (in *instance) connectReloaded(ctx context.Context) (conn *pgx.Conn, err error) {
	since := time.Now()
	in.server.signal(syscall.SIGHUP)
	err = poll(ctx, func() (loaded bool, err error) {
		if time.Since(since) > reloadTimeout {
			return false, fmt.Errorf("the server has not reloaded its settings: see %s", in.server.log)
		}
		if conn, err = in.awaitSession(ctx); err != nil {
			return false, err
		}
		if err = conn.QueryRow(ctx, "select pg_conf_load_time() >= $1", since).Scan(&loaded); !loaded {
			_ = conn.Close(ctx)
		}
		return loaded, err
	})
	return conn, err
}

// connectPeer opens a session on this shard's server on another node.
func (in *instance) connectPeer(ctx context.Context, endpoint string) (*pgx.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := in.agent.login(ctx, in.peerConninfo(endpoint, in.password()))
	if hasCode(err, invalidPassword) {
		if stored, err := readPassword(in.agent.cfg.PasswordFile); err == nil && stored != in.password() {
			if conn, err := in.agent.login(ctx, in.peerConninfo(endpoint, stored)); err == nil {
				_ = in.usePassword(stored) // after an error, the next upkeep writes the password file again
				return conn, nil
			}
		}
		return nil, fmt.Errorf(
			"%s rejects the password of role %s: password_file must have the same content on all nodes",
			endpoint, agentRole)
	}
	if e, ok := errors.AsType[*net.OpError](err); ok && e.Op == "dial" { // drop pgx's long list of attempts
		return nil, e
	}
	return conn, err
}

// connectWithLockTimeout opens a local session whose queries fail if a catalog stays locked. Cancelling such a query
// through its context would close the session, and the lock may prevent the next login.
func (in *instance) connectWithLockTimeout(ctx context.Context) (*pgx.Conn, error) {
	return in.connect(ctx, fmt.Sprint("lock_timeout=", lockTimeout.Milliseconds()))
}

// peerConninfo returns the connection string for the agent's own sessions as agentRole.
func (in *instance) peerConninfo(endpoint, password string) string {
	return in.conninfo(endpoint, applicationName, os.DevNull) + " password=" + quoteOption(password) +
		" dbname=postgres " + in.sessionOptions()
}

// conninfo returns the connection string for this shard's server on another node.
func (in *instance) conninfo(endpoint, name, passfile string) string {
	host, port, _ := address(endpoint, in.id) // the other node has validated its endpoint
	s := fmt.Sprintf("host=%s port=%d user=%s passfile=%s application_name=%s connect_timeout=%.0f",
		quoteOption(host), port, agentRole, quoteOption(passfile), name, queryTimeout.Seconds())
	if in.agent.cfg.RequireTLS {
		s += " sslmode=require"
	}
	return s
}

func quoteOption(value string) string {
	return "'" + strings.NewReplacer(`'`, `\'`, `\`, `\\`).Replace(value) + "'"
}

// toolPassfile returns the path of the password file for pg_basebackup and pg_rewind.
func (in *instance) toolPassfile() string { return filepath.Join(in.dir, "pgpass-tools") }

// passfile returns the path of the password file for the server's WAL receiver.
func (in *instance) passfile() string { return filepath.Join(in.dir, "pgpass") }

// writePassfile gives the WAL receiver the password for the given primary only, or no password if primary is empty. A
// reload takes effect after an unknown delay, but each new connection reads this file. So after writePassfile returns,
// only existing connections can reach a former primary.
func (in *instance) writePassfile(primary string) error {
	content := ""
	if primary != "" {
		host, port, _ := address(primary, in.id)
		content = passfileLine(host, fmt.Sprint(port), in.password())
	}
	_, err := writeFile(in.passfile(), content)
	if err != nil {
		_ = os.Remove(in.passfile()) // revokes the old password even if the disk is full
	}
	return err
}

func passfileLine(host, port, password string) string {
	escape := strings.NewReplacer(`:`, `\:`, `\`, `\\`).Replace
	return fmt.Sprintf("%s:%s:*:%s:%s\n", escape(host), port, agentRole, escape(password))
}

// ensureAgentRole creates the role of the agents. It keeps an existing password, so that one node with a wrong file
// does not lock out the others, unless that password comes from a backup.
func (in *instance) ensureAgentRole(ctx context.Context, conn *pgx.Conn) error {
	var found bool
	if err := conn.QueryRow(ctx, "select exists (select from pg_roles where rolname = $1)",
		agentRole).Scan(&found); err != nil || found && !in.state.Load().Restored {
		return err
	}
	statement := "create role %s login superuser replication password '%s'"
	if found {
		statement = "alter role %s login superuser replication password '%s' valid until 'infinity'"
	}
	verifier, err := scramVerifier(in.password()) // keeps the plain password out of the server's log
	if err == nil {
		_, err = conn.Exec(ctx, fmt.Sprintf(statement, agentRole, verifier))
	}
	return err
}

// session is a connection that is opened again after an error.
type session struct {
	open func(context.Context) (*pgx.Conn, error)
	conn *pgx.Conn
}

func (s *session) get(ctx context.Context) (_ *pgx.Conn, err error) {
	if s.conn == nil || s.conn.IsClosed() {
		s.conn, err = s.open(ctx)
	}
	return s.conn, err
}

func (s *session) close() {
	if s.conn != nil {
		_ = s.conn.Close(context.Background()) // needs no timeout, because Close writes only a few bytes
	}
}

// queryAll returns the rows of a query as structs, whose exported fields are in the order of the columns.
func queryAll[T any](ctx context.Context, conn *pgx.Conn, sql string, args ...any) ([]T, error) {
	rows, _ := conn.Query(ctx, sql, args...) // CollectRows returns the error
	return pgx.CollectRows(rows, pgx.RowToStructByPos[T])
}

// queryOne is queryAll for a single row.
func queryOne[T any](ctx context.Context, conn *pgx.Conn, sql string, args ...any) (T, error) {
	rows, _ := conn.Query(ctx, sql, args...)
	return pgx.CollectOneRow(rows, pgx.RowToStructByPos[T])
}
