//go:build servers

package postgres_test

import (
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard"
)

// awaitWaitingFailover waits until the status says that Cairn keeps a blocked primary, and how to end that.
func (c *cluster) awaitWaitingFailover() {
	c.Helper()
	c.awaitProblem("it stays, because no other copy could take over")
}

func TestHungPrimaryIsKeptUntilStandbyAnswers(t *testing.T) {
	c := startCluster(t, impatient)
	old := c.primary()
	postmaster, session := old.postmaster(), old.session()
	c.Cairn("policy", "set", "pg", "failover_after=2s")
	var undo []func()
	for _, m := range c.others(old) {
		undo = append(undo, m.refuseLogins())
	}
	old.signalPostmaster(syscall.SIGSTOP)
	c.awaitProblem("the primary does not answer")
	c.awaitWaitingFailover()
	_, err := query(session, "select pg_sleep(8)", "insert into t values ('a')") // twice the former patience
	c.Must(err)
	if old.postmaster() != postmaster {
		t.Fatal("the primary was replaced")
	}
	for _, f := range undo {
		f()
	}
	c.successor(old).awaitValue("select v from t", "a")
}

// The standbys lose their streams, and stay without them for longer than a stuck standby may.
func TestStandbysStayFitWhilePrimaryHangsForLong(t *testing.T) {
	c := startCluster(t, impatient)
	old := c.primary()
	c.Cairn("policy", "set", "pg", "failover_after=60s")
	old.signalPostmaster(syscall.SIGSTOP)
	old.SignalMatching("postgres: ", syscall.SIGSTOP)
	c.AwaitWithin(time.Minute+patience, "a failover", func() error {
		return rig.Contains(c.Cairn("events", "--kind", "leader-changed"), "failover")
	})
	c.successor(old).exec("insert into t values ('a')")
}

func TestHungPrimaryWithoutStandbyIsRestarted(t *testing.T) {
	c, m := startAlone(t, impatient)
	m.exec("insert into t values ('a')")
	m.signalPostmaster(syscall.SIGSTOP)
	m.SignalMatching("postgres: ", syscall.SIGSTOP)
	c.AwaitWithin(shard.BusyPatience+patience, "a restart", func() error {
		return rig.Contains(c.Cairn("events", "--kind", "leader-changed"), "failover")
	})
	c.primary().awaitValue("select v from t", "a")
}

//test:ci
func TestDeletedLeaseFileIsRestored(t *testing.T) {
	c, m := startAlone(t, func(*machine) {})
	postmaster, session := m.postmaster(), m.session()
	_, err := query(session, "insert into t values ('a')")
	c.Must(err)
	m.DeleteLeaseFile("pg")
	c.Await("a new session", func() error { return m.check("/primary") })
	m.awaitValue("select count(*) from t", "1")
	_, err = query(session, "insert into t values ('b')")
	c.Must(err)
	if m.postmaster() != postmaster {
		t.Error("the server was restarted")
	}
}
