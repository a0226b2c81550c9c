package postgres

import (
	"context"
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// Connections
//
// The agent reaches its own servers through their Unix sockets, as the superuser with the name of its operating system user. Other nodes use agentRole and a
// password, which only appears in files. The module exempts both kinds of session.

const (
	agentRole       = "cairn"
	applicationName = "cairn-postgres"
	// sessionOptions override settings of the database that would block or end the agent's sessions.
	sessionOptions = "dbname=postgres synchronous_commit=local statement_timeout=0 idle_session_timeout=0 default_transaction_read_only=off " +
		"default_transaction_isolation='read committed' search_path=pg_catalog " +
		"lock_timeout=0 role=none session_preload_libraries='' local_preload_libraries='' client_encoding=UTF8 " +
		"standard_conforming_strings=on exit_on_error=off"
)

// connect opens a session on the local server. options are added to the connection string.
func (in *instance) connect(ctx context.Context, options ...string) (*pgx.Conn, error) {
	if !in.server.running() {
		return nil, in.server.exitError(startFailure)
	}
	p := in.server.readPIDFile()
	if p.socketDir == "" {
		return nil, errors.New("the server has no Unix socket yet")
	}
	extra := " " + sessionOptions + " " + strings.Join(options, " ")
	conn, err := in.agent.login(ctx, fmt.Sprintf("host=%s port=%d user=%s application_name=%s%s",
		quoteOption(p.socketDir), p.port, quoteOption(in.agent.superuser), applicationName, extra))
	if errors.Is(err, syscall.ENOENT) || hasCode(err, invalidAuthorization) {
		// The socket was deleted, or the superuser may not log in. The way of other agents may still be open.
		conninfo := in.conninfo(in.agent.cfg.Listen, applicationName, in.agent.passfile())
		if conn, err := in.agent.login(ctx, conninfo+extra); err == nil {
			return conn, nil
		}
	}
	return conn, err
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

// connectReloaded reloads the local server, and returns a session that started after the postmaster had signalled all its children.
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
	conn, err := in.agent.login(ctx, in.conninfo(endpoint, applicationName, in.agent.passfile())+" "+sessionOptions)
	if e, ok := errors.AsType[*pgconn.PgError](err); ok && e.Code == "28P01" {
		return nil, fmt.Errorf("%s rejects the password of role %s: password_file must have the same content on all nodes", endpoint, agentRole)
	}
	if e, ok := errors.AsType[*net.OpError](err); ok && e.Op == "dial" { // pgx lists every attempt
		return nil, e
	}
	return conn, err
}

// conninfo returns the connection string for this shard's server on another node.
func (in *instance) conninfo(endpoint, name, passfile string) string {
	host, port, _ := address(endpoint, in.id) // that node has validated it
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

// passfile is for the agent and its tools.
func (a *Agent) passfile() string { return filepath.Join(a.cfg.Directory, "pgpass") }

// passfile is for the server's WAL receiver.
func (in *instance) passfile() string { return filepath.Join(in.dir, "pgpass") }

// writePassfile lets the WAL receiver log in to one primary, or to none. A server applies a reload when it gets to it, but each new connection reads this file.
// So after it returns, only existing connections can reach a former primary.
func (in *instance) writePassfile(primary string) error {
	content := ""
	if primary != "" {
		host, port, _ := address(primary, in.id)
		content = passfileLine(host, fmt.Sprint(port), in.agent.password)
	}
	_, err := writeFile(in.passfile(), content)
	if err != nil {
		_ = os.Remove(in.passfile()) // also works on a full disk
	}
	return err
}

func passfileLine(host, port, password string) string {
	escape := strings.NewReplacer(`:`, `\:`, `\`, `\\`).Replace
	return fmt.Sprintf("%s:%s:*:%s:%s\n", escape(host), port, agentRole, escape(password))
}

// ensureAgentRole creates the role of the agents. It keeps an existing password, so that one node with a wrong file does not lock out the others.
func (in *instance) ensureAgentRole(ctx context.Context, conn *pgx.Conn) error {
	var found bool
	if err := conn.QueryRow(ctx, "select exists (select from pg_roles where rolname = $1)", agentRole).Scan(&found); err != nil || found {
		return err
	}
	verifier, err := scramVerifier(in.agent.password) // the server may log the statement
	if err == nil {
		_, err = conn.Exec(ctx, fmt.Sprintf("create role %s login superuser replication password '%s'", agentRole, verifier))
	}
	return err
}

// scramVerifier returns a password in the form in which PostgreSQL stores it (RFC 5803).
func scramVerifier(password string) (string, error) {
	const iterations = 4096 // PostgreSQL's default
	salt := []byte(rand.Text())
	salted, err := pbkdf2.Key(sha256.New, password, salt, iterations, sha256.Size)
	if err != nil {
		return "", err
	}
	key := func(name string) []byte {
		h := hmac.New(sha256.New, salted)
		h.Write([]byte(name))
		return h.Sum(nil)
	}
	stored, encode := sha256.Sum256(key("Client Key")), base64.StdEncoding.EncodeToString
	return fmt.Sprintf("SCRAM-SHA-256$%d:%s$%s:%s", iterations, encode(salt), encode(stored[:]), encode(key("Server Key"))), nil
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
		_ = s.conn.Close(context.Background()) // only writes a few bytes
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
