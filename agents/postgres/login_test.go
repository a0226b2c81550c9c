//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"github.com/cairndb/cairn/internal/rig"
)

// refuseLogins hides a file that every new session reads. The open sessions keep working.
func (m *machine) refuseLogins() (undo func()) {
	path := m.Path("pg/0/data/global/pg_filenode.map")
	m.cluster.Must(os.Rename(path, path+".away"))
	return func() { m.cluster.Must(os.Rename(path+".away", path)) }
}

func (m *machine) awaitUnresponsive(path string) {
	m.cluster.Helper()
	m.cluster.Await("a failing "+path, func() error { return rig.Contains(fmt.Sprint(m.check(path)), "unresponsive") })
}

//test:ci
func TestRefusedLoginsAreReported(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	for path, m := range map[string]*machine{"/primary": p, "/replica": c.others(p)[0]} {
		undo := m.refuseLogins()
		m.awaitUnresponsive(path)
		c.awaitProblem("pg/0 on "+m.Name, "the server refuses every login", "pg_filenode.map")
		m.awaitAlert(1)
		undo()
		c.Await("a passing "+path, func() error { return m.check(path) })
	}

	// The agent's own sessions override this parameter.
	appendLine([]*machine{p}, confFile, "session_preload_libraries = missing")
	p.exec("select pg_reload_conf()")
	p.awaitUnresponsive("/primary")
}

func TestRefusedLoginsOfSomeClientsOnlyCauseWarning(t *testing.T) {
	c, m := startAlone(t, func(m *machine) {
		m.parameters["max_connections"], m.parameters["superuser_reserved_connections"] = 20, 10
		m.config["pg_hba"] = []string{"host all all 127.0.0.0/8 trust", "host all all all reject"}
	})
	postmaster, admin := m.postmaster(), m.session()
	_, err := query(admin, "alter database postgres set session_preload_libraries = missing")
	c.Must(err)
	c.awaitProblem("a test login over TCP fails", "missing")
	m.wantPrimary(postmaster, "a wrong setting of one database")
	_, err = query(admin, "alter database postgres reset all")
	c.Must(err)

	for range 10 {
		m.session()
	}
	c.awaitProblem("only reserved connection slots are free")
	m.wantPrimary(postmaster, "no slot for clients")

	m.config["pg_hba"] = []string{"host all all 0.0.0.0/0 reject"}
	_, err = m.agent("reload")
	c.Must(err)
	c.awaitProblem("pg_hba.conf rejects every client")
	m.wantPrimary(postmaster, "a rule that rejects all clients")
}

// startSilentConsumer starts a logical consumer that never confirms anything, so a shutdown would wait for it.
func (m *machine) startSilentConsumer() {
	c := m.cluster
	conn, err := pgconn.Connect(c.Context(),
		fmt.Sprintf("postgres://%s@%s:6432/postgres?replication=database&wal_sender_timeout=0", superuser(), m.IP))
	c.Must(err)
	c.Cleanup(func() { _ = conn.Conn().Close() })
	c.Must(conn.Exec(c.Context(), "CREATE_REPLICATION_SLOT silent TEMPORARY LOGICAL test_decoding").Close())
	conn.Frontend().Send(&pgproto3.Query{String: "START_REPLICATION SLOT silent LOGICAL 0/0"})
	c.Must(conn.Frontend().Flush())
	m.awaitValue("select state from pg_stat_replication where usename <> 'cairn'", "streaming")
}

// loseStream makes a standby connect again to a primary that refuses logins.
func (m *machine) loseStream() {
	m.SignalMatching("walreceiver", syscall.SIGTERM)
	m.cluster.Await("the end of the stream", func() error { return m.reports("not streaming") })
}

func TestForcedTransferNeedsNoStream(t *testing.T) {
	c := startCluster(t, nil)
	old := c.primary()
	old.exec("insert into t values ('a')")
	old.refuseLogins()
	old.awaitUnresponsive("/primary")
	next := c.others(old)[0]
	next.loseStream()
	t.Log(c.Try("shard", "transfer", "pg/0", "--to", next.Name, "--force")) // the other standby may have more WAL
	c.AwaitOutput("events --all", "a forced transfer")
	c.successor(old).awaitValue("select v from t", "a")
}

func TestForcedTransferKeepsAsynchronousPrimary(t *testing.T) {
	c := startCluster(t, nil, "--replication", "async")
	old := c.primary()
	postmaster, next := old.postmaster(), c.others(old)[0]
	appendLine([]*machine{old}, confFile, "no_such_parameter = 1")
	c.awaitProblem("would be unable to rejoin")
	next.signalPostmaster(syscall.SIGSTOP) // it keeps streaming, but the preparation fails
	transfer := exec.CommandContext(t.Context(), old.Program,
		"shard", "transfer", "pg/0", "--to", next.Name, "--force", "--host", old.Host())
	go func() { _ = transfer.Run() }() // it would keep trying until its timeout
	c.AwaitOutput("events --all", "cannot hand over")
	if events := c.Cairn("events", "--all"); rig.Contains(events, "a forced transfer") == nil {
		t.Fatalf("the transfer has started a failover:\n%s", events)
	}
	old.wantPrimary(postmaster, "a forced transfer")
}

//test:ci
func TestRefusedLoginsDoNotPreventSwitchover(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["wal_level"] = "logical" })
	c.primary().startSilentConsumer()
	for i, flags := range [][]string{{"--force"}, nil} {
		old := c.healthy()
		next := c.others(old)[0]
		old.exec(fmt.Sprintf("insert into t values ('%d')", i))
		undo := old.refuseLogins()
		c.Cairn(append([]string{"shard", "transfer", "pg/0", "--to", next.Name}, flags...)...)
		c.Must(next.check("/primary"))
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
	old.signalPostmaster(syscall.SIGSTOP)
	c.Cairn("shard", "transfer", "pg/0", "--to", next.Name)
	next.exec("insert into t values ('a')")
}

func TestRefusedLoginsCauseFailoverOnlyIfStandbysAcceptThem(t *testing.T) {
	c := startCluster(t, impatient)
	old := c.primary()
	postmaster, session := old.postmaster(), old.session()
	undo, undoOther := c.others(old)[0].refuseLogins(), c.others(old)[1].refuseLogins()
	old.refuseLogins()
	old.awaitLog("the primary is blocked")
	c.awaitWaitingFailover()
	_, err := query(session, "insert into t values ('a')")
	c.Must(err)
	if old.postmaster() != postmaster {
		t.Fatal("the primary was replaced")
	}
	old.MayFailOver()
	c.others(old)[1].loseStream()
	undo()
	undoOther()
	c.successor(old).awaitValue("select v from t", "a")
}
