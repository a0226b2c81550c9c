package session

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
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Connections
//
// The agent reaches its own servers through their Unix sockets, as the superuser with the name of its operating system
// user. Other nodes use server.AgentRole, with a certificate or with a password that only appears in files. The fencing
// module lets both kinds of session through, even on a primary without a lease.

// ApplicationName identifies the agent's own sessions.
const ApplicationName = "cairn-postgres"

// sessionSettings override what an administrator may set for the server, a database or a role.
var sessionSettings = []string{
	// Other values could block or end a session.
	"synchronous_commit=local", "statement_timeout=0", "lock_timeout=0", "idle_session_timeout=0",
	"idle_in_transaction_session_timeout=0", "exit_on_error=off", "role=none", "session_preload_libraries=",
	"local_preload_libraries=", "default_transaction_read_only=off", "default_transaction_isolation=read committed",
	// Other values could make a query fail or slow, or change its meaning.
	"work_mem=4MB", "temp_file_limit=-1", "jit=off", "max_parallel_workers_per_gather=0", "search_path=pg_catalog",
	"client_encoding=UTF8", "standard_conforming_strings=on", "datestyle=ISO", "intervalstyle=postgres",
	// Other values could log thousands of queries a minute, or record the verifier of a password.
	"log_statement=none", "log_duration=off", "log_min_duration_statement=-1", "log_min_duration_sample=-1",
	"log_transaction_sample_rate=0", "debug_print_parse=off", "debug_print_rewritten=off",
	"pg_stat_statements.track_utility=off",
	// The statistics of statements are about the user's applications.
	"pg_stat_statements.track=none",
}

// Dialer opens sessions on the servers of one shard, and keeps the password files of the local copy. It is safe for
// concurrent use.
type Dialer struct {
	Cfg      *conf.Config
	Settings *conf.LiveSettings
	Account  *Account
	ID       shard.ID
	Dir      string        // for the password files
	Server   server.Server // the local one
	Log      *slog.Logger
	// IsForeign reports whether an endpoint is that of a primary outside the group. It may be nil.
	IsForeign func(endpoint string) bool

	rotatedPassword atomic.Pointer[string] // the password in use, if it has changed since the agent started

	mu      sync.Mutex // orders the writes of the WAL receiver's files
	primary *string    // the argument of the last AdmitReceiver; nil if the server has no role
}

// SessionOptions returns sessionSettings as a part of a connection string. A copy without data assumes that the other
// servers have the version that this node has used so far.
func (d *Dialer) SessionOptions() string {
	if cmp.Or(d.Server.Major(), d.Account.UsualMajor) < 17 {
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
	return "options=" + QuoteOption(strings.Join(options, " "))
}

// Connect opens a session on the local server. options are added to the connection string.
func (d *Dialer) Connect(ctx context.Context, options ...string) (*pgx.Conn, error) {
	if !d.Server.Running() {
		return nil, d.Server.ExitError(server.StartFailure)
	}
	p := d.Server.ReadPIDFile()
	if p.SocketDir == "" {
		return nil, errors.New("the server has no Unix socket yet")
	}
	extra := " " + strings.Join(options, " ")
	conn, err := d.Account.Login(ctx, d.LocalConninfo(p)+extra)
	if errors.Is(err, syscall.ENOENT) || HasCode(err, InvalidAuthorization) {
		// The socket was deleted, or the superuser may not log in. A login over TCP, as other agents use it, may still
		// work.
		if conn, err := d.Account.Login(ctx, d.PeerConninfo(d.Cfg.Listen, d.Password())+extra); err == nil {
			return conn, nil
		}
	}
	if IsUnanswered(err) && d.Server.AgentWaitsForLock() {
		return nil, loginTimeout{"the login waits for a lock on a system catalog: find its holder in pg_locks", err}
	}
	return conn, err
}

// LocalConninfo returns the connection string for the Unix socket of a running server.
func (d *Dialer) LocalConninfo(p server.PIDFile) string {
	return fmt.Sprintf("host=%s port=%d user=%s application_name=%s dbname=postgres %s",
		QuoteOption(p.SocketDir), p.Port, QuoteOption(d.Account.Superuser), ApplicationName, d.SessionOptions())
}

// AwaitSession waits until the local server accepts a session, or has exited.
func (d *Dialer) AwaitSession(ctx context.Context) (conn *pgx.Conn, err error) {
	waitErr := tasks.Poll(ctx, func() (bool, error) {
		conn, err = d.Connect(ctx)
		return err == nil || errors.Is(err, server.ErrNotRunning), nil
	})
	if waitErr != nil {
		return nil, fmt.Errorf("the server does not accept connections yet: %w", err)
	}
	return conn, err
}

// ConnectReloaded reloads the local server, and returns a session that started after the postmaster had signalled all
// its children.
func (d *Dialer) ConnectReloaded(ctx context.Context) (conn *pgx.Conn, err error) {
	since := time.Now()
	d.Server.Signal(syscall.SIGHUP)
	err = tasks.Poll(ctx, func() (loaded bool, err error) {
		if time.Since(since) > ReloadTimeout {
			return false, fmt.Errorf("the server has not reloaded its settings: see %s", d.Server.LogFile)
		}
		if conn, err = d.AwaitSession(ctx); err != nil {
			return false, err
		}
		if err = conn.QueryRow(ctx, "select pg_conf_load_time() >= $1", since).Scan(&loaded); !loaded {
			_ = conn.Close(ctx)
		}
		return loaded, err
	})
	return conn, err
}

// ConnectPeer opens a session on this shard's server on another node.
func (d *Dialer) ConnectPeer(ctx context.Context, endpoint string) (*pgx.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	conn, err := d.Account.Login(ctx, d.PeerConninfo(endpoint, d.Password()))
	if HasCode(err, InvalidPassword) {
		if stored, err := conf.ReadPassword(d.Cfg.PasswordFile); err == nil && stored != d.Password() {
			if conn, err := d.Account.Login(ctx, d.PeerConninfo(endpoint, stored)); err == nil {
				_ = d.UsePassword(stored) // after an error, the next upkeep writes the password file again
				return conn, nil
			}
		}
		return nil, fmt.Errorf(
			"%s rejects the password of role %s, or lacks that role: "+
				"password_file must have the same content on all nodes",
			endpoint, server.AgentRole)
	}
	if e, ok := errors.AsType[*net.OpError](err); ok && e.Op == "dial" { // drop pgx's long list of attempts
		return nil, e
	}
	return conn, err
}

// ConnectWithLockTimeout opens a local session whose queries fail if a catalog stays locked. Cancelling such a query
// through its context would close the session, and the lock may prevent the next login.
func (d *Dialer) ConnectWithLockTimeout(ctx context.Context) (*pgx.Conn, error) {
	return d.Connect(ctx, fmt.Sprint("lock_timeout=", LockTimeout.Milliseconds()))
}

// PeerConninfo returns the connection string for the agent's own sessions as server.AgentRole.
func (d *Dialer) PeerConninfo(endpoint, password string) string {
	return d.conninfo(endpoint, ApplicationName, os.DevNull, d.Cfg.CertificateFile()) +
		" password=" + QuoteOption(password) + " dbname=postgres " + d.SessionOptions()
}

// LoginAsFollower opens and closes the two connections that a standby needs to follow the server at an endpoint.
func (d *Dialer) LoginAsFollower(ctx context.Context, endpoint string) error {
	if err := CloseIfOpen(d.ConnectPeer(ctx, endpoint)); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	return CloseIfOpen(d.Account.Login(ctx, d.PeerConninfo(endpoint, d.Password())+" replication=true"))
}

// ReceiverConninfo returns the primary_conninfo of the local server. It works only after AdmitReceiver.
func (d *Dialer) ReceiverConninfo(primary, name string) string {
	return d.conninfo(primary, name, d.Passfile(), d.receiverFile(primary))
}

// AddressOptions returns the end of a connection string with which libpq connects to the last known addresses of an
// endpoint, and needs no DNS. It still uses the name for TLS and for the password file. The result may be empty.
func (d *Dialer) AddressOptions(endpoint string) string {
	host, _, _ := net.SplitHostPort(endpoint)
	addresses := d.Account.Hosts.Known(host)
	if len(addresses) == 0 {
		return ""
	}
	names := slices.Repeat([]string{host}, len(addresses))
	return " host=" + QuoteOption(strings.Join(names, ",")) + " hostaddr=" + strings.Join(addresses, ",")
}

// ToolConninfo returns the connection string for programs such as pg_basebackup.
func (d *Dialer) ToolConninfo(endpoint, name string) string {
	return d.conninfo(endpoint, name, d.ToolPassfile(), d.Cfg.CertificateFile()) + d.AddressOptions(endpoint)
}

// conninfo returns the connection string for this shard's server on another node.
func (d *Dialer) conninfo(endpoint, name, passfile, certificateFile string) string {
	host, port, _ := supervisor.Address(endpoint, d.ID) // the other node has validated its endpoint
	return fmt.Sprintf("host=%s port=%d user=%s passfile=%s application_name=%s connect_timeout=%.0f%s",
		QuoteOption(host), port, server.AgentRole, QuoteOption(passfile), name, QueryTimeout.Seconds(),
		d.tlsOptions(endpoint, certificateFile))
}

// QuoteOption quotes a value for a connection string.
func QuoteOption(value string) string {
	return "'" + strings.NewReplacer(`'`, `\'`, `\`, `\\`).Replace(value) + "'"
}

// ToolPassfile returns the path of the password file for pg_basebackup and pg_rewind.
func (d *Dialer) ToolPassfile() string { return filepath.Join(d.Dir, "pgpass-tools") }

// Passfile returns the path of the password file for the server's WAL receiver.
func (d *Dialer) Passfile() string { return filepath.Join(d.Dir, "pgpass") }

// AdmitReceiver gives the WAL receiver the password and the certificate for the given primary only, or for none if
// primary is empty. A reload takes effect after an unknown delay, but each new connection reads these files. So after
// AdmitReceiver returns, only existing connections can reach a former primary, whichever the TLS modes of both are.
func (d *Dialer) AdmitReceiver(primary string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.primary = &primary
	return errors.Join(d.writePassfileLocked(primary), d.writeReceiverFile(primary))
}

// RefreshReceiver gives the WAL receiver the present password and certificate, for the same primary as before.
func (d *Dialer) RefreshReceiver() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.primary == nil {
		return nil
	}
	return errors.Join(d.writePassfileLocked(*d.primary), d.writeReceiverFile(*d.primary))
}

// ForgetReceiver keeps RefreshReceiver from writing any file, until the next AdmitReceiver.
func (d *Dialer) ForgetReceiver() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.primary = nil
}

// RemoveFiles deletes the credentials of a copy whose server is gone.
func (d *Dialer) RemoveFiles() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return errors.Join(disk.RemoveFile(d.Passfile()), disk.RemoveFile(d.ToolPassfile()),
		d.writeReceiverFile(""))
}

func (d *Dialer) writePassfileLocked(primary string) error {
	content := ""
	if primary != "" {
		host, port, _ := supervisor.Address(primary, d.ID)
		content = PassfileLine(host, fmt.Sprint(port), d.Password())
	}
	_, err := disk.WriteFile(d.Passfile(), content)
	if err != nil {
		_ = disk.RemoveFile(d.Passfile()) // revokes the old password even if the disk is full
	}
	return err
}

// PassfileLine returns the entry for server.AgentRole in a password file of libpq.
func PassfileLine(host, port, password string) string {
	escape := strings.NewReplacer(`:`, `\:`, `\`, `\\`).Replace
	return fmt.Sprintf("%s:%s:*:%s:%s\n", escape(host), port, server.AgentRole, escape(password))
}

// LoginAsClient logs in without sessionSettings, which would hide a setting that keeps clients out.
func (d *Dialer) LoginAsClient(ctx context.Context, conninfo string) error {
	options := []string{"synchronous_commit=local", "role=none"}
	if d.Server.Major() >= 17 { // a trigger may record each login, or admit only the application
		options = append(options, "event_triggers=off")
	}
	return CloseIfOpen(d.Account.Login(ctx, conninfo+" "+formatOptions(options)))
}

// ConnectAsClient opens a session for writes on the local server. The module fences it, and it has the server's own
// settings and only the privileges of a role.
func (d *Dialer) ConnectAsClient(ctx context.Context, database, role string) (*pgx.Conn, error) {
	return d.Connect(ctx, "dbname="+QuoteOption(database), "application_name="+QuoteOption(role),
		"target_session_attrs=read-write", formatOptions([]string{"role=" + role}))
}

// ConnectEvictingClients opens a session on a server that is about to lead. If clients have taken all connection slots,
// it ends their sessions: the agent and the standbys must get in before any client can commit.
func (d *Dialer) ConnectEvictingClients(ctx context.Context) (*pgx.Conn, error) {
	conn, err := d.Connect(ctx)
	if HasCode(err, TooManyConnections) {
		d.Log.Warn("ending the sessions of clients", "reason", "they leave no connection slot for the promotion")
		d.Server.EndClientSessions()
	}
	return conn, err
}

// Answers reports whether a server accepts or refuses a login. An open port is not enough, since it may be a proxy's.
func (d *Dialer) Answers(ctx context.Context, endpoint string) bool {
	conn, err := d.connectOnce(ctx, d.PeerConninfo(endpoint, d.Password()))
	if _, refused := errors.AsType[*pgconn.PgError](err); err != nil && !refused && !pgconn.Timeout(err) {
		// TLS may have failed, and a server that cannot be verified still takes writes. It must not get the password.
		conn, err = d.connectOnce(ctx, d.PeerConninfo(endpoint, "" /* password */)+" sslmode=disable sslrootcert=''")
	}
	if err == nil {
		_ = conn.Close(ctx) // only the login was being tested
	}
	_, refused := errors.AsType[*pgconn.PgError](err)
	return err == nil || refused
}

// connectOnce opens a connection without the retries and the limits of Account.Login.
func (d *Dialer) connectOnce(ctx context.Context, conninfo string) (*pgconn.PgConn, error) {
	cfg, err := pgconn.ParseConfig(conninfo)
	if err != nil {
		return nil, err
	}
	cfg.LookupFunc = d.Account.Hosts.Lookup
	return pgconn.ConnectConfig(ctx, cfg)
}
