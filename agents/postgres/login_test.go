//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"syscall"
	"testing"
)

// refuseLogins hides a file that every new session reads. The open sessions keep working.
func (m *machine) refuseLogins() (undo func()) {
	path := m.path("pg/0/data/global/pg_filenode.map")
	m.cluster.must(os.Rename(path, path+".away"))
	return func() { m.cluster.must(os.Rename(path+".away", path)) }
}

func (m *machine) awaitUnresponsive(path string) {
	m.cluster.Helper()
	m.cluster.await("a failing "+path, func() error { return contains(fmt.Sprint(m.check(path)), "unresponsive") })
}

func TestRefusedLoginsAreReported(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	for path, m := range map[string]*machine{"/primary": p, "/replica": c.others(p)[0]} {
		undo := m.refuseLogins()
		m.awaitUnresponsive(path)
		c.awaitProblem("pg/0 on "+m.name+": the server refuses every login", "pg_filenode.map")
		m.awaitAlert(1)
		undo()
		c.await("a passing "+path, func() error { return m.check(path) })
	}

	// The agent's own sessions override this parameter.
	appendLine([]*machine{p}, confFile, "session_preload_libraries = missing")
	p.exec("select pg_reload_conf()")
	p.awaitUnresponsive("/primary")
}

func TestRefusedLoginsDoNotPreventSwitchover(t *testing.T) {
	c := startCluster(t, nil)
	for i, flags := range [][]string{{"--force"}, nil} {
		old := c.healthy()
		next := c.others(old)[0]
		old.exec(fmt.Sprintf("insert into t values ('%d')", i))
		undo := old.refuseLogins()
		c.cairn(append([]string{"shard", "transfer", "pg/0", "--to", next.name}, flags...)...)
		c.must(next.check("/primary"))
		undo()
	}
	c.awaitRows("0,1")
	for _, m := range c.machines {
		m.wantLog("msg=rewinding", 0)
	}
}

func TestStoppedPostmasterDoesNotPreventSwitchover(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.config["unresponsive_after"] = "1h" })
	old := c.primary()
	next := c.others(old)[0]
	c.must(syscall.Kill(old.postmaster(), syscall.SIGSTOP))
	c.cairn("shard", "transfer", "pg/0", "--to", next.name)
	next.exec("insert into t values ('a')")
}

func TestRefusedLoginsCauseFailoverOnlyIfStandbysAcceptThem(t *testing.T) {
	c := startCluster(t, impatient)
	old := c.primary()
	postmaster, session := old.postmaster(), old.session()
	undo := c.others(old)[0].refuseLogins()
	old.refuseLogins()
	old.awaitLog("keeping a primary that refuses logins")
	_, err := query(session, "insert into t values ('a')")
	c.must(err)
	if old.postmaster() != postmaster {
		t.Fatal("the primary was replaced")
	}
	undo()
	c.successor(old).awaitValue("select v from t", "a")
}
