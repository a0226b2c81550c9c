package postgres

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/shard"
)

// A server that refuses logins
//
// The agent's sessions stay open, so they do not show whether a client could open a new one. The agent therefore logs
// in regularly. A failure that may concern only the agent, or that ends with the load, causes a warning. The server
// counts as refusing every login only if it fails for two roles and two databases, with errors that depend on neither.

// loginProbe tests the logins of one copy.
type loginProbe struct{ local *instance }

// loginResult is the result of one test. The zero value means that logins work.
type loginResult struct {
	warning    string
	refusesAll bool
}

// run keeps observation.logins up to date until ctx ends.
func (p loginProbe) run(ctx context.Context, c shard.Copy) {
	failures, refusedAll := 0, false
	for interval := loginProbeInterval; wait(ctx, interval) == nil; {
		result := p.test(ctx)
		if result.refusesAll && !refusedAll { // earlier warnings are no evidence for this
			failures = 0
		}
		refusedAll = result.refusesAll
		if result == (loginResult{}) {
			failures, interval = 0, loginProbeInterval
		} else {
			failures, interval = failures+1, probeInterval
		}
		if failures > 0 && failures < minLoginFailures || result == p.local.observed.load().logins {
			continue
		}
		p.local.log.Warn("the result of the test login has changed", "problem", result.warning)
		p.local.observed.update(func(o *observation) {
			if ctx.Err() == nil { // otherwise the end of the task has cleared the result
				o.logins = result
			}
		})
		c.Notify()
	}
}

func (p loginProbe) test(ctx context.Context) loginResult {
	if !p.local.isHealthy() { // the server may be starting or stopping, and its task reports why it has no role
		return loginResult{}
	}
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	warning := p.inspectAsAgent(ctx)
	if ctx.Err() != nil {
		return loginResult{warning: warning}
	}
	err := p.local.dialer.loginAsClient(ctx, p.local.dialer.peerConninfo(p.local.cfg.Listen, p.local.dialer.password()))
	other := p.local.dialer.localConninfo(p.local.server.readPIDFile()) + " dbname=template1"
	if concernsAllLogins(err) && concernsAllLogins(p.local.dialer.loginAsClient(ctx, other)) {
		return loginResult{
			warning:    fmt.Sprintf("the server refuses every login: %s (see %s)", loginReason(err), p.local.server.log),
			refusesAll: true,
		}
	}
	// The role of the agents has its own password and rules, which the inspector checks.
	if warning == "" && err != nil && !hasCode(err, invalidAuthorization, invalidPassword) {
		warning = "a test login over TCP fails, so clients may be unable to log in: " + loginReason(err)
	}
	return loginResult{warning: warning}
}

// inspectAsAgent logs in as the agent does, and looks for limits from which the agent is exempt. It returns a warning,
// or "".
func (p loginProbe) inspectAsAgent(ctx context.Context) string {
	conn, err := p.local.dialer.connectWithLockTimeout(ctx)
	if err != nil {
		return "the agent cannot log in, so clients may be unable to: " + loginReason(err)
	}
	var slotsFull, rejectsAll bool
	const sql = "select (" + sqlClientSlotsFull + "), (" + sqlRejectsAllClients + ")"
	err = conn.QueryRow(ctx, sql).Scan(&slotsFull, &rejectsAll)
	switch err := closeIfOpen(conn, err); {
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
		          where a.auth_method <> 'reject' and a.user_name <> '{` + agentRole + `}' and
		                (a.ordinality < r.ordinality or r.address <> 'all' and a.address ~ ':' and a.address <> '::1'))`
)

// loginAsClient logs in without sessionSettings, which would hide a setting that keeps clients out.
func (d *dialer) loginAsClient(ctx context.Context, conninfo string) error {
	options := []string{"synchronous_commit=local", "role=none"}
	if d.server.major() >= 17 { // a trigger may record each login, or admit only the application
		options = append(options, "event_triggers=off")
	}
	return closeIfOpen(d.account.login(ctx, conninfo+" "+formatOptions(options)))
}

func closeIfOpen(conn *pgx.Conn, err error) error {
	(&session{conn: conn}).close()
	return err
}

// concernsAllLogins reports whether a login has failed for a reason other than its role, its database, its route, a
// lock, or the number of sessions.
func concernsAllLogins(err error) bool {
	if _, answered := errors.AsType[*pgconn.PgError](err); answered {
		return !hasCode(err, invalidAuthorization, invalidPassword, unknownDatabase, closedDatabase, tooManyConnections,
			lockNotAvailable, queryCanceled)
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

// watchLogins fails when the primary has refused every login for a long time, and its standbys would do better. Open
// sessions may still commit, so an asynchronous primary is kept: a failover could lose their commits.
func (p *primary) watchLogins(ctx context.Context) error {
	for refused, logged := time.Duration(0), false; wait(ctx, probeInterval) == nil; {
		logins, c := p.local.observed.load().logins, p.term.members.Load()
		if !logins.refusesAll || c.Async || p.local.state.Load().Paused {
			refused, logged = 0, false
			continue
		}
		refused += probeInterval
		if refused < busyFactor*p.local.unresponsiveAfter() {
			continue
		}
		err := p.watcher.testStandbys(ctx, *c)
		if err == nil {
			return errors.New("the primary was stopped because " + logins.warning)
		} else if !logged {
			logged = true
			p.local.log.Warn("keeping a primary that refuses logins, because a failover may not help", "reason", err)
		}
	}
	return ctx.Err()
}

// testStandbys returns an error unless enough standbys of the leader c accept logins. They need not stream, because a
// primary that refuses logins also refuses a standby that connects again.
func (w *watcher) testStandbys(ctx context.Context, c shard.Copy) error {
	var working []uint64
	problems := errors.New("too few standbys can take over")
	for _, m := range otherVoters(c) {
		if err := w.testStandby(ctx, m, c.Epoch); err != nil {
			problems = errors.Join(problems, err)
		} else {
			working = append(working, m.Replica)
		}
	}
	if canReplaceLeader(c, working) {
		return nil
	}
	return problems
}

// testStandby returns an error unless a standby is whole, and accepts logins.
func (w *watcher) testStandby(ctx context.Context, m shard.Member, e shard.Epoch) error {
	ctx, cancel := context.WithTimeout(ctx, inspectTimeout)
	defer cancel()
	conn, err := w.local.dialer.connectPeer(ctx, m.Endpoint)
	if err != nil {
		return err
	}
	var isWhole bool
	err = conn.QueryRow(ctx, "select strpos(current_setting('primary_conninfo'), $1) > 0",
		"application_name="+voterName(m.Replica, e)).Scan(&isWhole)
	if err := closeIfOpen(conn, err); err != nil {
		return err
	} else if !isWhole {
		return fmt.Errorf("the standby at %s is not complete", m.Endpoint)
	}
	return w.local.dialer.loginAsClient(ctx, w.local.dialer.peerConninfo(m.Endpoint, w.local.dialer.password()))
}
