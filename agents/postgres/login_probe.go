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
type loginProbe struct{ *instance }

// loginResult is the result of one test. The zero value means that logins work.
type loginResult struct {
	warning    string
	refusesAll bool
}

// run keeps observation.logins up to date until ctx ends.
func (p loginProbe) run(ctx context.Context, c shard.Copy) {
	failures := 0
	for interval := loginProbeInterval; wait(ctx, interval) == nil; {
		result := p.test(ctx)
		if result == (loginResult{}) {
			failures, interval = 0, loginProbeInterval
		} else {
			failures, interval = failures+1, probeInterval
		}
		if failures > 0 && failures < minLoginFailures || result == p.lastObserved().logins {
			continue
		}
		p.log.Warn("the result of the test login has changed", "problem", result.warning)
		p.updateObserved(func(o *observation) {
			if ctx.Err() == nil { // otherwise the end of the task has cleared the result
				o.logins = result
			}
		})
		c.Notify()
	}
}

func (p loginProbe) test(ctx context.Context) loginResult {
	if !p.isHealthy() { // the server may be starting or stopping, and its task reports why it has no role
		return loginResult{}
	}
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	agentErr := closeIfOpen(p.connectWithLockTimeout(ctx))
	if ctx.Err() == nil {
		err := p.loginAsClient(ctx, p.localConninfo(p.server.readPIDFile()))
		other := p.peerConninfo(p.agent.cfg.Listen, p.password()) + " dbname=template1"
		if concernsAllLogins(err) && concernsAllLogins(p.loginAsClient(ctx, other)) {
			return loginResult{
				warning:    fmt.Sprintf("the server refuses every login: %s (see %s)", loginReason(err), p.server.log),
				refusesAll: true,
			}
		}
	}
	if agentErr != nil {
		return loginResult{warning: "the agent cannot log in, so clients may be unable to: " + loginReason(agentErr)}
	}
	return loginResult{}
}

// loginAsClient logs in without sessionSettings, which would hide a setting that keeps clients out.
func (p loginProbe) loginAsClient(ctx context.Context, conninfo string) error {
	options := []string{"synchronous_commit=local", "role=none"}
	if p.server.major() >= 17 { // a trigger may record each login, or admit only the application
		options = append(options, "event_triggers=off")
	}
	return closeIfOpen(p.agent.login(ctx, conninfo+" "+formatOptions(options)))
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
	in := p.instance
	for refused, logged := time.Duration(0), false; wait(ctx, probeInterval) == nil; {
		logins, c := in.lastObserved().logins, p.members.Load()
		if !logins.refusesAll || c.Async || in.state.Load().Paused {
			refused, logged = 0, false
			continue
		}
		refused += probeInterval
		if refused < busyFactor*in.unresponsiveAfter() {
			continue
		}
		err := loginProbe{in}.testStandbys(ctx, *c)
		if err == nil {
			return errors.New("the primary was stopped because " + logins.warning)
		} else if !logged {
			logged = true
			in.log.Warn("keeping a primary that refuses logins, because a failover may not help", "reason", err)
		}
	}
	return ctx.Err()
}

// testStandbys returns an error unless the leader c has other voters, and all of them stream and accept logins.
func (p loginProbe) testStandbys(ctx context.Context, c shard.Copy) error {
	ctx, cancel := context.WithTimeout(ctx, inspectTimeout)
	defer cancel()
	result := errors.New("no standby can take over")
	for _, m := range c.Members {
		if !m.Voter || m.Replica == c.Replica {
			continue
		}
		conn, err := p.connectPeer(ctx, m.Endpoint)
		if err == nil {
			err = closeIfOpen(conn, checkSuccessor(ctx, conn, m, c.Epoch))
		}
		if err := errors.Join(err, p.loginAsClient(ctx, p.peerConninfo(m.Endpoint, p.password()))); err != nil {
			return err
		}
		result = nil
	}
	return result
}
