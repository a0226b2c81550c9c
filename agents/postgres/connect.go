package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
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

// dialer opens sessions on the servers of one shard, and keeps the password files of the local copy. It is safe for
// concurrent use.
type dialer struct {
	cfg     *Config
	account *account
	id      shard.ID
	dir     string // for the password files
	server  server // the local one
	log     *slog.Logger

	rotatedPassword atomic.Pointer[string] // the password in use, if it has changed since the agent started

	mu      sync.Mutex // orders the writes of the WAL receiver's password file
	primary *string    // the argument of the last writePassfile; nil if the server has no role
}

// sessionOptions returns sessionSettings as a part of a connection string. A copy without data assumes that the other
// servers have the version that this node has used so far.
func (d *dialer) sessionOptions() string {
	if cmp.Or(d.server.major(), d.account.usualMajor) < 17 {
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
func (d *dialer) connect(ctx context.Context, options ...string) (*pgx.Conn, error) {
	if !d.server.running() {
		return nil, d.server.exitError(startFailure)
	}
	p := d.server.readPIDFile()
	if p.socketDir == "" {
		return nil, errors.New("the server has no Unix socket yet")
	}
	extra := " " + strings.Join(options, " ")
	conn, err := d.account.login(ctx, d.localConninfo(p)+extra)
	if errors.Is(err, syscall.ENOENT) || hasCode(err, invalidAuthorization) {
		// The socket was deleted, or the superuser may not log in. A login over TCP, as other agents use it, may still
		// work.
		if conn, err := d.account.login(ctx, d.peerConninfo(d.cfg.Listen, d.password())+extra); err == nil {
			return conn, nil
		}
	}
	return conn, err
}

// localConninfo returns the connection string for the Unix socket of a running server.
func (d *dialer) localConninfo(p pidFile) string {
	return fmt.Sprintf("host=%s port=%d user=%s application_name=%s dbname=postgres %s",
		quoteOption(p.socketDir), p.port, quoteOption(d.account.superuser), applicationName, d.sessionOptions())
}

// awaitSession waits until the local server accepts a session, or has exited.
func (d *dialer) awaitSession(ctx context.Context) (conn *pgx.Conn, err error) {
	waitErr := poll(ctx, func() (bool, error) {
		conn, err = d.connect(ctx)
		return err == nil || errors.Is(err, errNotRunning), nil
	})
	if waitErr != nil {
		return nil, fmt.Errorf("the server does not accept connections yet: %w", err)
	}
	return conn, err
}

// connectReloaded reloads the local server, and returns a session that started after the postmaster had signalled all
// its children.
func (d *dialer) connectReloaded(ctx context.Context) (conn *pgx.Conn, err error) {
	since := time.Now()
	d.server.signal(syscall.SIGHUP)
	err = poll(ctx, func() (loaded bool, err error) {
		if time.Since(since) > reloadTimeout {
			return false, fmt.Errorf("the server has not reloaded its settings: see %s", d.server.log)
		}
		if conn, err = d.awaitSession(ctx); err != nil {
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
func (d *dialer) connectPeer(ctx context.Context, endpoint string) (*pgx.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := d.account.login(ctx, d.peerConninfo(endpoint, d.password()))
	if hasCode(err, invalidPassword) {
		if stored, err := readPassword(d.cfg.PasswordFile); err == nil && stored != d.password() {
			if conn, err := d.account.login(ctx, d.peerConninfo(endpoint, stored)); err == nil {
				_ = d.usePassword(stored) // after an error, the next upkeep writes the password file again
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
func (d *dialer) connectWithLockTimeout(ctx context.Context) (*pgx.Conn, error) {
	return d.connect(ctx, fmt.Sprint("lock_timeout=", lockTimeout.Milliseconds()))
}

// peerConninfo returns the connection string for the agent's own sessions as agentRole.
func (d *dialer) peerConninfo(endpoint, password string) string {
	return d.conninfo(endpoint, applicationName, os.DevNull) + " password=" + quoteOption(password) +
		" dbname=postgres " + d.sessionOptions()
}

// conninfo returns the connection string for this shard's server on another node.
func (d *dialer) conninfo(endpoint, name, passfile string) string {
	host, port, _ := address(endpoint, d.id) // the other node has validated its endpoint
	s := fmt.Sprintf("host=%s port=%d user=%s passfile=%s application_name=%s connect_timeout=%.0f",
		quoteOption(host), port, agentRole, quoteOption(passfile), name, queryTimeout.Seconds())
	if d.cfg.RequireTLS {
		s += " sslmode=require"
	}
	return s
}

func quoteOption(value string) string {
	return "'" + strings.NewReplacer(`'`, `\'`, `\`, `\\`).Replace(value) + "'"
}

// toolPassfile returns the path of the password file for pg_basebackup and pg_rewind.
func (d *dialer) toolPassfile() string { return filepath.Join(d.dir, "pgpass-tools") }

// passfile returns the path of the password file for the server's WAL receiver.
func (d *dialer) passfile() string { return filepath.Join(d.dir, "pgpass") }

// writePassfile gives the WAL receiver the password for the given primary only, or no password if primary is empty. A
// reload takes effect after an unknown delay, but each new connection reads this file. So after writePassfile returns,
// only existing connections can reach a former primary.
func (d *dialer) writePassfile(primary string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.primary = &primary
	return d.writePassfileLocked(primary)
}

// forgetPassfile keeps a change of the password from writing the WAL receiver's file, until the next writePassfile.
func (d *dialer) forgetPassfile() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.primary = nil
}

func (d *dialer) writePassfileLocked(primary string) error {
	content := ""
	if primary != "" {
		host, port, _ := address(primary, d.id)
		content = passfileLine(host, fmt.Sprint(port), d.password())
	}
	_, err := writeFile(d.passfile(), content)
	if err != nil {
		_ = os.Remove(d.passfile()) // revokes the old password even if the disk is full
	}
	return err
}

func passfileLine(host, port, password string) string {
	escape := strings.NewReplacer(`:`, `\:`, `\`, `\\`).Replace
	return fmt.Sprintf("%s:%s:*:%s:%s\n", escape(host), port, agentRole, escape(password))
}

// ensureAgentRole creates the role of the agents. It keeps an existing password, so that one node with a wrong file
// does not lock out the others, unless that password comes from a backup.
func (d *dialer) ensureAgentRole(ctx context.Context, conn *pgx.Conn, restored bool) error {
	var found bool
	if err := conn.QueryRow(ctx, "select exists (select from pg_roles where rolname = $1)",
		agentRole).Scan(&found); err != nil || found && !restored {
		return err
	}
	statement := "create role %s login superuser replication password '%s'"
	if found {
		statement = "alter role %s login superuser replication password '%s' valid until 'infinity'"
	}
	verifier, err := scramVerifier(d.password()) // keeps the plain password out of the server's log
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
