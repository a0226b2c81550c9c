//go:build servers

package postgres_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/rig"
)

// These tests take from the agent what an administrator or a failure can take: sessions, databases and processes.

func impatient(m *machine) { m.config["unresponsive_after"] = "2s" }

// dialAs opens a session that lasts until the end of the test.
func (m *machine) dialAs(user, database string) (*pgx.Conn, error) {
	return pgx.Connect(m.cluster.Context(),
		fmt.Sprintf("postgres://%s@%s:6432/%s?sslmode=disable", user, m.IP, database))
}

// lockCatalog locks a table on the primary, and returns the session that holds the lock when the given standbys have
// replayed it. VACUUM FULL takes the same lock.
func (m *machine) lockCatalog(table string, standbys ...*machine) *pgx.Conn {
	m.cluster.Helper()
	holder := m.session()
	oid, err := query(holder, "select '"+table+"'::regclass::oid")
	m.cluster.Must(err)
	const flush = "select pg_switch_wal()"
	// Each session prepares its statements, because it cannot read the catalog later.
	var observers []*pgx.Conn
	locked := func(conn *pgx.Conn) error {
		var found bool
		err := conn.QueryRow(m.cluster.Context(), "select exists (select from pg_lock_status() where relation = "+oid+
			" and mode = 'AccessExclusiveLock' and granted)").Scan(&found)
		if err == nil && !found {
			return errors.New("no lock")
		}
		return err
	}
	for _, s := range standbys {
		observers = append(observers, s.session())
		_ = locked(observers[len(observers)-1])
	}
	_, err = query(holder, "begin", "lock "+table, flush)
	m.cluster.Must(err)
	for _, conn := range observers {
		m.cluster.Await("the lock on a standby", func() error { return locked(conn) })
	}
	return holder
}

func (m *machine) awaitLog(text string) {
	m.cluster.Helper()
	m.cluster.Await("the log of "+m.Name, func() error { return rig.Contains(m.Read("pg/agent.log"), text) })
}

// wantPrimary checks that the given postmaster has led all the time.
func (m *machine) wantPrimary(postmaster int, during string) {
	m.cluster.Helper()
	if err := m.check("/primary"); err != nil || m.postmaster() != postmaster {
		m.cluster.Fatalf("%s: the primary was replaced (%v):\n%s", during, err, tail(m.Read("pg/agent.log"), 5))
	}
}

//test:ci
func TestFailoverDuringCatalogLock(t *testing.T) {
	c := startCluster(t, nil)
	first := c.primary()
	first.exec("insert into t values ('a')")
	first.lockCatalog("pg_class", c.others(first)...)
	first.killPostmaster()
	c.awaitRows("a")

	// This lock also blocks replication connections. Only one standby has the last row, which starts a new segment,
	// and the former primary has a tail that it cannot show to its agent.
	second := c.primary()
	behind, ahead := c.others(second)[0], c.others(second)[1]
	behind.Kill()
	second.exec("select pg_switch_wal()", "insert into t values ('b')")
	holder := second.lockCatalog("pg_authid", ahead)
	second.SignalMatching("walsender", syscall.SIGSTOP)
	_, err := query(holder, "insert into t values ('tail')", "select pg_switch_wal()")
	c.Must(err)
	second.Kill()
	behind.start()
	if p := c.successor(second); p != ahead {
		t.Errorf("%s leads, want %s, which has the last commit", p.Name, ahead.Name)
	}
	ahead.exec("insert into t values ('c')")
	second.start()
	c.awaitRows("a,b,c")
	second.wantLog("msg=rewinding", 1)
	second.wantLog("the rewind failed", 0)
}

func TestPrimaryOutlastsObstaclesOfItsAgent(t *testing.T) {
	c := startCluster(t, func(m *machine) { impatient(m); m.parameters["max_connections"] = 20 })
	p := c.primary()
	postmaster, admin := p.postmaster(), p.session()
	do := func(conn *pgx.Conn, statements ...string) {
		t.Helper()
		_, err := query(conn, statements...)
		c.Must(err)
	}
	const (
		evict = `select pg_terminate_backend(pid) from pg_stat_get_activity(null)
			where application_name = 'cairn-postgres'`
		outlast = "select pg_sleep(4)" // twice unresponsive_after
	)

	do(admin, "begin", "lock pg_authid", evict, outlast, outlast)
	if n := p.SignalMatching("[local] authentication", 0); n > 2 {
		t.Errorf("%d logins of the agent wait for the lock, want at most 2", n)
	}
	c.AwaitOutput("shard show pg/0", "the primary keeps running, but the agent cannot query it",
		"the login waits for a lock on a system catalog")
	do(admin, "commit")
	p.wantPrimary(postmaster, "a lock on pg_authid")

	var hogs []*pgx.Conn
	c.Await("a refusal of the agent", func() error {
		do(admin, evict)
		for conn, err := p.dial(0); err == nil; conn, err = p.dial(0) {
			hogs = append(hogs, conn)
		}
		if n := p.SignalMatching("[local]", 0); n > 0 {
			return fmt.Errorf("it has %d sessions", n)
		}
		return nil
	})
	do(admin, outlast)
	p.wantPrimary(postmaster, "no free connection slot")
	for _, conn := range hogs {
		c.Must(conn.Close(context.Background()))
	}

	// The agent must also work without these: it hands over, and the standbys follow.
	c.Must(os.Remove(p.Path("pg/.s.PGSQL.6432")))
	do(admin, "create database app", "create role other superuser login", "create role guest",
		"alter role cairn set role guest", "alter role cairn set session_preload_libraries = missing",
		"alter role "+superuser()+" nologin")
	app, err := p.dialAs("other", "app")
	c.Must(err)
	do(app, "drop database postgres with (force)", evict, outlast)
	p.wantPrimary(postmaster, "no socket, superuser or database postgres")
	next := c.others(p)[0]
	c.transfer(next)
	next.killPostmaster()
	c.AwaitOutput("events --kind leader-changed", "failover from "+next.Name)
	c.healthy()
}

func TestFailoverToStandbysWithoutFreeSlots(t *testing.T) {
	const slots = 12
	c := startCluster(t, func(m *machine) { m.parameters["max_connections"] = slots })
	for _, free := range []int{0, 1} { // one slot suffices for the promotion, but not for the agents of the standbys
		old := c.healthy()
		var hogs []*pgx.Conn
		for _, m := range c.others(old) {
			m.Signal(rig.Agent, syscall.SIGSTOP)
			m.SignalMatching("[local]", syscall.SIGTERM)
			m.SignalMatching("postgres: cairn ", syscall.SIGTERM)
			for range slots - free {
				c.Await("a session", func() error {
					conn, err := m.dial(0)
					if err == nil {
						hogs = append(hogs, conn)
					}
					return err
				})
			}
			m.Signal(rig.Agent, syscall.SIGCONT)
		}
		old.Kill()
		c.successor(old).exec(fmt.Sprintf("insert into t values ('%d')", free))
		for _, conn := range hogs {
			_ = conn.Close(context.Background()) // the agent may have ended it
		}
		old.start()
	}
	c.awaitRows("0,1")
}

func TestServerThatClientsCannotUseIsReplaced(t *testing.T) {
	c := startCluster(t, impatient)
	first := c.primary()
	first.signalPostmaster(syscall.SIGSTOP)
	c.AwaitOutput("events --all", "it accepts no connections")

	second := c.healthy()
	standby := c.others(second)[0]
	standby.signalPostmaster(syscall.SIGSTOP)
	standby.awaitLog(`msg="stopping the server" shard=0 reason="it accepts no connections"`)

	c.healthy()
	c.pause()
	second.signalPostmaster(syscall.SIGSTOP)
	c.Await("a failing health check", func() error {
		return rig.Contains(fmt.Sprint(second.check("/primary")), "unresponsive")
	})
	second.signalPostmaster(syscall.SIGCONT)
	c.Await("a passing health check", func() error { return second.check("/primary") })
	c.Cairn("shard", "resume", "pg/0")

	// During commit_delay, a session holds the lock that is needed to write the WAL.
	writer := c.healthy().session()
	p := c.primary()
	_, err := query(writer, "set commit_siblings = 0", "set commit_delay = 100000")
	c.Must(err)
	go func() {
		for err := error(nil); err == nil; {
			_, err = query(writer, "insert into t values ('slow')")
		}
	}()
	done := make(chan error, 1)
	go func() {
		for conn, err := p.dial(0); ; _, err = query(conn, "insert into t values ('waits')") {
			if err != nil {
				done <- err
				return
			}
		}
	}()
	c.Await("a process that is stopped while it writes the WAL", func() error {
		p.SignalPIDs(syscall.SIGSTOP, int(writer.PgConn().PID()))
		got, err := p.query("select pg_sleep(0.3)",
			"select count(*) > 0 from pg_stat_activity where lower(wait_event) = 'walwrite'")
		if err = errors.Join(err, rig.Contains(got, "t")); err != nil {
			p.SignalPIDs(syscall.SIGCONT, int(writer.PgConn().PID()))
		}
		return err
	})
	c.AwaitOutput("events --all", "cannot write its WAL")
	<-done
	c.primary().exec("insert into t values ('new')")
}

func TestStoppedReplicationProcessesAreReplaced(t *testing.T) {
	c := startCluster(t, func(m *machine) { impatient(m); m.parameters["wal_receiver_timeout"] = "3s" })
	p := c.primary()
	postmaster := p.postmaster()
	p.stallReplication()
	p.exec("insert into t values ('a')")
	c.awaitRows("a")
	for _, m := range c.others(p) {
		m.SignalMatching("walreceiver", syscall.SIGSTOP)
	}
	p.exec("insert into t values ('b')")
	c.awaitRows("a,b")
	p.wantPrimary(postmaster, "stopped senders and receivers")

	for _, m := range c.others(p) { // neither may delay a failover
		m.SignalMatching("walreceiver", syscall.SIGSTOP)
		m.SignalMatching("postgres: startup", syscall.SIGSTOP)
	}
	p.Kill()
	c.successor(p).exec("insert into t values ('c')")
}

func TestStandbyWithReplayLagIsShownAndNotElected(t *testing.T) {
	c := startCluster(t, nil)
	for round := range 3 { // either standby may lead the range first
		old := c.healthy()
		slow, quick := c.others(old)[round%2], c.others(old)[1-round%2]
		slow.SignalMatching("postgres: startup", syscall.SIGSTOP)
		old.exec("insert into t values ('" + strconv.Itoa(round) + "')")
		c.Await("the lag", func() error {
			out, err := c.Try("shard", "show", "pg/0", "-o", "json")
			var view struct {
				Members []struct {
					State  string
					Lag    int `json:"lag_bytes"`
					Replay int `json:"replay_lag_bytes"`
				}
			}
			err = errors.Join(err, json.Unmarshal([]byte(out), &view))
			var got []string
			for _, m := range view.Members {
				got = append(got, fmt.Sprintf("%s %d %t", m.State, m.Lag, m.Replay > 0))
			}
			return errors.Join(err, rig.Contains(strings.Join(got, ","), "behind 0 true", "caught up 0 false"))
		})
		old.SignalMatching("walsender", syscall.SIGSTOP) // the standbys keep their equal positions
		old.Kill()
		if p := c.successor(old); p != quick {
			t.Fatalf("round %d: %s leads, want %s, which has replayed everything", round, p.Name, quick.Name)
		}
		old.start()
	}
	c.awaitRows("0,1,2")
}
