package checks

import (
	"context"
	"errors"
	"fmt"
	"net"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// A server that refuses logins
//
// The agent's sessions stay open, so they do not show whether a client could open a new one. The agent therefore logs
// in regularly. A failure that may concern only the agent, or that ends with the load, causes a warning. The server
// counts as refusing every login only if it fails for two roles and two databases, with errors that depend on neither.

// loginProbe tests the logins of one copy.
type loginProbe struct{ local *local.Instance }

// run keeps local.Observation.Logins up to date until ctx ends. It tests the logins when they are due, and every second
// while they fail.
func (p loginProbe) run(ctx context.Context, c shard.Copy, due <-chan struct{}) {
	failures, refusedAll := 0, false
	for {
		if failures > 0 {
			_ = tasks.Wait(ctx, tasks.Aligned(local.ProbeInterval))
		} else {
			select {
			case <-due:
			case <-ctx.Done():
			}
		}
		if ctx.Err() != nil {
			return
		}
		result := p.test(ctx)
		if result.RefusesAll && !refusedAll { // earlier warnings are no evidence for this
			failures = 0
		}
		refusedAll = result.RefusesAll
		if result == (local.LoginResult{}) {
			failures = 0
		} else {
			failures++
		}
		if failures > 0 && failures < minLoginFailures || result == p.local.Observed().Logins {
			continue
		}
		p.local.Log().Warn("the result of the test login has changed", "problem", result.Warning)
		p.local.Observe(func(o *local.Observation) {
			if ctx.Err() == nil { // otherwise the end of the task has cleared the result
				o.Logins = result
			}
		})
		c.Notify()
	}
}

func (p loginProbe) test(ctx context.Context) local.LoginResult {
	if !p.local.IsHealthy() { // the server may be starting or stopping, and its task reports why it has no role
		return local.LoginResult{}
	}
	return p.logIn(ctx)
}

// logIn tests the logins of a server that should accept them.
func (p loginProbe) logIn(ctx context.Context) local.LoginResult {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	warning := p.inspectAsAgent(ctx)
	if ctx.Err() != nil {
		return local.LoginResult{Warning: warning}
	}
	dialer := p.local.Dialer()
	err := dialer.LoginAsClient(ctx, dialer.PeerConninfo(p.local.Config().Listen, dialer.Password()))
	other := p.local.Dialer().LocalConninfo(p.local.Server().ReadPIDFile()) + " dbname=template1"
	if concernsAllLogins(err) && concernsAllLogins(p.local.Dialer().LoginAsClient(ctx, other)) {
		return local.LoginResult{
			Warning: fmt.Sprintf("the server refuses every login: %s (see %s)", loginReason(err),
				p.local.Server().LogFile),
			RefusesAll: true,
		}
	}
	// The role of the agents has its own password and rules, which the inspector checks.
	if warning == "" && err != nil && !session.HasCode(err, session.InvalidAuthorization, session.InvalidPassword) {
		warning = "a test login over TCP fails, so clients may be unable to log in: " + loginReason(err)
	}
	return local.LoginResult{Warning: warning}
}

// inspectAsAgent logs in as the agent does, and looks for limits from which the agent is exempt. It returns a warning,
// or "".
func (p loginProbe) inspectAsAgent(ctx context.Context) string {
	conn, err := p.local.Dialer().ConnectWithLockTimeout(ctx)
	if err != nil {
		return "the agent cannot log in, so clients may be unable to: " + loginReason(err)
	}
	var slotsFull, rejectsAll bool
	const sql = "select (" + sqlClientSlotsFull + "), (" + sqlRejectsAllClients + ")"
	err = conn.QueryRow(ctx, sql).Scan(&slotsFull, &rejectsAll)
	switch err := session.CloseIfOpen(conn, err); {
	case err != nil:
		return "the agent cannot check whether clients can log in: " + loginReason(err)
	case rejectsAll:
		return "pg_hba.conf rejects every client that uses TCP: remove the reject rule, or admit clients above it"
	case slotsFull:
		return "only reserved connection slots are free, so clients are refused: end sessions, or raise max_connections"
	}
	return ""
}

const (
	sqlClientSlotsFull = `
		select count(*) >= current_setting('max_connections')::int
		                   - current_setting('superuser_reserved_connections')::int
		                   - coalesce(current_setting('reserved_connections', true)::int, 0)
		from pg_stat_get_activity(null) where backend_type = 'client backend' and pid <> pg_backend_pid()`
	// sqlRejectsAllClients finds a rule r that rejects everyone, unless a rule a admits a client before r, or over IPv6
	// while r covers only IPv4. The mere lack of rules is no fault, because all clients may use the Unix socket.
	sqlRejectsAllClients = `
		with rules as (select * from pg_hba_file_rules() with ordinality where type like 'host%' and error is null)
		select count(*) > 0 from rules r
		where type = 'host' and auth_method = 'reject' and 'all' = any(database) and 'all' = any(user_name)
		      and (address = 'all' or netmask = '0.0.0.0') and not exists (
		          select from rules a
		          where a.auth_method <> 'reject' and a.user_name <> '{` + server.AgentRole + `}' and
		                (a.ordinality < r.ordinality or r.address <> 'all' and a.address ~ ':' and a.address <> '::1'))`
)

// concernsAllLogins reports whether a login has failed for a reason other than its role, its database, its route, a
// lock, or the number of sessions.
func concernsAllLogins(err error) bool {
	if _, answered := errors.AsType[*pgconn.PgError](err); answered {
		return !session.HasCode(err, session.InvalidAuthorization, session.InvalidPassword, session.UnknownDatabase,
			session.ClosedDatabase, session.TooManyConnections, session.LockNotAvailable, session.QueryCanceled)
	}
	if e, ok := errors.AsType[*net.OpError](err); ok && e.Op == "dial" {
		return false
	}
	_, unresolved := errors.AsType[*net.DNSError](err)
	_, hungUp := errors.AsType[*pgconn.ConnectError](err) // as a postmaster does that cannot fork
	return hungUp && !unresolved
}

// loginReason returns the server's own words, if it has answered.
func loginReason(err error) string {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Message
	}
	return err.Error()
}
