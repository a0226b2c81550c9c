package session

import (
	"context"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/shard/hosts"
)

// Codes of SQLSTATE.
const (
	InvalidAuthorization = "28000"
	InvalidPassword      = "28P01"
	ProgramFailed        = "38000"
	UnknownDatabase      = "3D000"
	NoPermission         = "42501"
	undefinedObject      = "42704"
	TooManyConnections   = "53300"
	ClosedDatabase       = "55000"
	ObjectInUse          = "55006"
	LockNotAvailable     = "55P03"
	QueryCanceled        = "57014"
	undefinedFile        = "58P01"
)

// Account is what all copies of a node share for their logins. Its fields are set before the first login.
type Account struct {
	Superuser  string
	Password   string // as read when the agent started; Dialer.Password returns the current password
	UsualMajor int    // the major version of the first copy when the agent started, or else that in bin_dir
	Hosts      *hosts.Resolver

	certificate  atomic.Pointer[Certificate]
	storeFailure atomic.Pointer[error] // of the latest StoreCertificate
	logins       sync.Map              // *pendingLogins, by connection string
}

// pendingLogins are the logins with one connection string that are in progress.
type pendingLogins struct {
	slots     *semaphore.Weighted
	connected atomic.Int32 // how many of them have reached the server
}

// Login opens a session on a server of any supported version.
func (a *Account) Login(ctx context.Context, conninfo string) (*pgx.Conn, error) {
	conn, err := a.loginAnywhere(ctx, conninfo)
	if HasCode(err, undefinedObject) { // the server is older than SessionOptions has assumed
		return a.loginAnywhere(ctx, conninfo+" "+formatOptions(sessionSettings))
	}
	return conn, err
}

// loginAnywhere opens a session. If the database "postgres" was dropped or refuses connections, it uses the oldest
// other database. template1 is the last choice, because a session there blocks CREATE DATABASE.
func (a *Account) loginAnywhere(ctx context.Context, conninfo string) (*pgx.Conn, error) {
	conn, err := a.loginOnce(ctx, conninfo)
	if !HasCode(err, UnknownDatabase, ClosedDatabase) {
		return conn, err
	}
	if cfg, parseErr := pgconn.ParseConfig(conninfo); parseErr != nil || cfg.Database != "postgres" {
		return nil, err
	}
	template, templateErr := a.loginOnce(ctx, conninfo+" dbname=template1")
	if templateErr != nil {
		return nil, err
	}
	var name string
	err = template.QueryRow(ctx, `
		select datname from pg_database where datallowconn and datconnlimit <> -2 order by datistemplate, oid limit 1`,
	).Scan(&name) // the limit -2 marks a database whose drop was interrupted
	if err := errors.Join(err, template.Close(ctx)); err != nil {
		return nil, err
	}
	return a.loginOnce(ctx, conninfo+" dbname="+QuoteOption(name))
}

// loginOnce opens a session, unless maxPendingLogins earlier logins are still unanswered.
//
// A login that waits for a lock on a catalog keeps its connection slot even if the client has gone, so retries would
// use up max_connections. Therefore a login continues after ctx has ended, until the server answers or exits.
func (a *Account) loginOnce(ctx context.Context, conninfo string) (*pgx.Conn, error) {
	cfg, err := pgx.ParseConfig(conninfo)
	if err != nil {
		return nil, err
	}
	cfg.ConnectTimeout = 0 // the timeout still applies to dialing, through cfg.DialFunc
	if err := a.resolve(ctx, &cfg.Config); err != nil {
		return nil, err
	}
	if err := ctx.Err(); err != nil {
		return nil, loginTimeout{"the time was over before the login could start", err}
	}
	entry, _ := a.logins.LoadOrStore(conninfo, &pendingLogins{slots: semaphore.NewWeighted(maxPendingLogins)})
	pending, dial := entry.(*pendingLogins), cfg.DialFunc
	var hasConnected atomic.Bool // pgx dials again if the server refuses TLS, and to cancel a query
	cfg.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err == nil && !hasConnected.Swap(true) {
			pending.connected.Add(1)
		}
		return conn, err
	}
	if err := pending.slots.Acquire(ctx, 1); err != nil {
		return nil, pending.explain(cfg.Host, err)
	}
	type result struct {
		conn *pgx.Conn
		err  error
	}
	done := make(chan result)
	go func() {
		defer pending.slots.Release(1)
		conn, err := pgx.ConnectConfig(context.WithoutCancel(ctx), cfg)
		if hasConnected.Load() {
			pending.connected.Add(-1)
		}
		select {
		case done <- result{conn, err}:
		case <-ctx.Done():
			(&Session{Conn: conn}).Close()
		}
	}()
	select {
	case r := <-done:
		return r.conn, r.err
	case <-ctx.Done():
		return nil, pending.explain(cfg.Host, ctx.Err())
	}
}

// resolve looks up the host of a connection, so that the last known addresses serve while DNS fails. TLS still verifies
// the name.
func (a *Account) resolve(ctx context.Context, cfg *pgconn.Config) error {
	if filepath.IsAbs(cfg.Host) { // the directory of a Unix socket
		return nil
	}
	addresses, err := a.Hosts.Lookup(ctx, cfg.Host)
	cfg.LookupFunc = func(context.Context, string) ([]string, error) { return addresses, nil }
	if err != nil {
		return fmt.Errorf("cannot resolve host name %s: %w", cfg.Host, err)
	}
	return nil
}

// explain returns the error of a login whose context has ended. It reports how far the logins have got, but not why
// they wait, which a client cannot see.
func (p *pendingLogins) explain(host string, cause error) error {
	if p.connected.Load() > 0 {
		return loginTimeout{"the server has accepted the connection, but does not answer the login", cause}
	}
	if filepath.IsAbs(host) {
		return loginTimeout{"the server does not accept the connection to its Unix socket", cause}
	}
	return &net.OpError{Op: "dial", Net: "tcp", Err: fmt.Errorf("%s does not answer (%w)", host, cause)}
}

// IsUnanswered reports whether a login has timed out, although the server is not known to be unreachable.
func IsUnanswered(err error) bool {
	_, ok := errors.AsType[loginTimeout](err)
	return ok
}

// loginTimeout is the error of a login that the server has neither accepted nor refused.
type loginTimeout struct {
	text  string
	cause error
}

func (e loginTimeout) Error() string { return e.text }

func (e loginTimeout) Unwrap() error { return e.cause }

// HasCode reports whether the server has answered with one of the given codes of SQLSTATE.
func HasCode(err error, codes ...string) bool {
	e, ok := errors.AsType[*pgconn.PgError](err)
	return ok && slices.Contains(codes, e.Code)
}
