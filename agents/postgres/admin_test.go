//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/internal/rig"
)

func TestBackupsDoNotKeepStandbysOut(t *testing.T) {
	const senders = 4
	c := startCluster(t, func(m *machine) { m.parameters["max_wal_senders"] = senders })
	old := c.primary()
	for _, m := range c.others(old) {
		for range senders {
			c.Await("a WAL sender", func() error {
				conn, err := pgconn.Connect(t.Context(),
					fmt.Sprintf("postgres://%s@%s:6432/postgres?replication=database", superuser(), m.IP))
				if err == nil {
					t.Cleanup(func() { _ = conn.Conn().Close() })
				}
				return err
			})
		}
	}
	old.Kill()
	p := c.successor(old)
	p.exec("insert into t values ('a')")
	p.awaitValue("select count(*) from pg_stat_replication where usename <> 'cairn'", fmt.Sprint(senders-2))
}

func TestDroppedSlotOfStandbyReturns(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	c.Await("the drop", func() error {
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
	c.Must(err)
	appendLine(c.others(old), confFile, "superuser_reserved_connections = 999")
	for _, m := range c.others(old) {
		m.exec("select pg_reload_conf()")
		c.Await("the pending restart", func() error { return m.reports("superuser_reserved_connections: applied") })
	}
	// Otherwise the session with the lock could end first, and a standby would get its turn.
	old.Signal(rig.Agent|rig.Server, syscall.SIGSTOP)
	old.Kill()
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
	old.Kill()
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
		c.Await("a failing "+path, func() error { return rig.Contains(fmt.Sprint(m.check(path)), "unresponsive") })
		defer session.Close(t.Context())
	}
}

func TestProblemsOutsideSQLAreNamed(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["log_statement"] = "all" })
	p := c.primary()
	next := c.others(p)[0]
	c.Must(os.Chmod(next.Path("pg/0/data"), 0o755))
	c.awaitProblem("pg/0 on "+next.Name+": cannot take over", "needs mode 0700")
	c.Must(os.Chmod(next.Path("pg/0/data"), 0o750))
	c.Must(os.Chmod(next.Path("pg/0"), 0o500))
	c.awaitProblem("pg/0 on "+next.Name+": cannot take over", "cannot write to")
	c.Must(os.Chmod(next.Path("pg/0"), 0o700))

	p.SignalMatching("postgres: checkpointer", syscall.SIGSTOP)
	c.awaitProblem("pg/0 on "+p.Name, "checkpointer", "kill -CONT")
	c.transfer(next)
	c.awaitProblem("No problems found")

	log := p.Read("pg/0/server.log")
	c.Must(rig.Contains(log, "create table t"))
	if strings.Contains(log, "pg_stat_get_wal_senders") {
		t.Error("the agent's queries are in the server's log")
	}
}
