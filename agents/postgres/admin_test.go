//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
)

func TestBackupsDoNotKeepStandbysOut(t *testing.T) {
	const senders = 4
	c := startCluster(t, func(m *machine) { m.parameters["max_wal_senders"] = senders })
	old := c.primary()
	for _, m := range c.others(old) {
		for range senders {
			c.await("a WAL sender", func() error {
				conn, err := pgconn.Connect(t.Context(),
					fmt.Sprintf("postgres://%s@%s:6432/postgres?replication=database", superuser(), m.ip))
				if err == nil {
					t.Cleanup(func() { _ = conn.Conn().Close() })
				}
				return err
			})
		}
	}
	old.kill()
	p := c.successor(old)
	p.exec("insert into t values ('a')")
	p.awaitValue("select count(*) from pg_stat_replication where usename <> 'cairn'", fmt.Sprint(senders-2))
}

func TestDroppedSlotOfStandbyReturns(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	c.await("the drop", func() error {
		_, err := p.query(`select pg_terminate_backend(active_pid), pg_sleep(0.02), pg_drop_replication_slot(slot_name)
			from pg_replication_slots`)
		return err
	})
	p.awaitLog("creating a slot again")
	p.exec("insert into t values ('a')")
	c.awaitRows("a")
}

func TestFailoverDoesNotRestartForSettings(t *testing.T) {
	c := startCluster(t, nil)
	old := c.primary()
	// The standbys wait for their turn to restart. Only a start shows that the value is wrong.
	_, err := query(old.session(), "select pg_advisory_lock(hashtext('cairn-postgres restart'))")
	c.must(err)
	appendLine(c.others(old), confFile, "superuser_reserved_connections = 999")
	for _, m := range c.others(old) {
		m.exec("select pg_reload_conf()")
		c.await("the pending restart", func() error { return m.reports("superuser_reserved_connections: applied") })
	}
	old.signal("", syscall.SIGSTOP) // or the session with the lock could end first, and a standby would get its turn
	old.kill()
	p := c.successor(old)
	p.exec("insert into t values ('a')")
	p.wantLog("restart before the promotion", 0)
}

func TestSettingsOfRolesDoNotReachTheAgents(t *testing.T) {
	c := startCluster(t, nil)
	old := c.primary()
	old.exec("create role guest", "alter role cairn set role guest",
		"alter role all set work_mem = 64", "alter role all set temp_file_limit = 0")
	old.diverge()
	old.kill()
	c.successor(old).exec("insert into t values ('a')")
	old.start()
	c.awaitRows("a")
	old.wantLog("msg=rewinding", 1)
	old.wantLog("the rewind failed", 0)
}

func TestSmartShutdownFailsHealthChecksAtOnce(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.config["unresponsive_after"] = "1h" })
	p := c.primary()
	for path, m := range map[string]*machine{"/primary": p, "/replica": c.others(p)[0]} {
		session := m.session() // the shutdown waits for it
		m.signalPostmaster(syscall.SIGTERM)
		c.await("a failing "+path, func() error { return contains(fmt.Sprint(m.check(path)), "unresponsive") })
		defer session.Close(t.Context())
	}
}

func TestProblemsOutsideSQLAreNamed(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["log_statement"] = "all" })
	p := c.primary()
	next := c.others(p)[0]
	c.must(os.Chmod(next.path("pg/0/data"), 0o755))
	c.awaitProblem("pg/0 on "+next.name+": cannot take over", "needs mode 0700")
	c.must(os.Chmod(next.path("pg/0/data"), 0o750))
	c.must(os.Chmod(next.path("pg/0"), 0o500))
	c.awaitProblem("pg/0 on "+next.name+": cannot take over", "cannot write to")
	c.must(os.Chmod(next.path("pg/0"), 0o700))

	p.signal("postgres: checkpointer", syscall.SIGSTOP)
	c.awaitProblem("pg/0 on "+p.name, "checkpointer", "kill -CONT")
	c.transfer(next)
	c.awaitProblem("No problems found")

	log := p.read("pg/0/server.log")
	c.must(contains(log, "create table t"))
	if strings.Contains(log, "pg_stat_get_wal_senders") {
		t.Error("the agent's queries are in the server's log")
	}
}
