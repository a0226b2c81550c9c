//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/internal/rig"
)

func withoutModule(m *machine) { m.config["module"] = "none" }

// wantRefused checks that the module has refused a statement or a login.
func (c *cluster) wantRefused(what string, err error) {
	c.Helper()
	if e, ok := errors.AsType[*pgconn.PgError](err); !ok || e.Code != "57P03" {
		c.Errorf("%s: got error %v, want SQLSTATE 57P03", what, err)
	}
}

//test:ci
//test:newest-postgres
//test:sanitizers
func TestHandOverAndFailover(t *testing.T) {
	c := startCluster(t, nil)
	libpq := func(sql string) {
		t.Helper()
		hosts := fmt.Sprintf(
			"host=%[1]s1,%[1]s2,%[1]s3 port=6432 user=%s dbname=postgres target_session_attrs=read-write",
			c.Subnet, superuser())
		_, err := rig.Output(exec.Command(filepath.Join(*binDir, "psql"), "-X", hosts, "-c", sql))
		c.Must(err)
	}
	first := c.primary()
	second := c.others(first)[0]
	libpq("insert into t values ('a')")
	if err := errors.Join(first.check("/health"), second.check("/health"),
		second.check("/replica?lag=1GB")); err != nil {
		t.Error(err)
	}
	if first.check("/replica") == nil || second.check("/primary") == nil || first.check("/primary?shard=1") == nil {
		t.Error("a check passes for the wrong role or shard")
	}

	next := first.nextTimeline()
	c.transfer(second)
	libpq("insert into t values ('b')")
	first.wantLog("rewinding", 0)
	metrics, err := second.get("/metrics")
	c.Must(errors.Join(err, rig.Contains(metrics, `cairn_postgres_state{group="pg",shard="0",state="primary"} 1`,
		`cairn_postgres_timeline{group="pg",shard="0"} `+next+"\n")))

	second.killPostmaster()
	third := c.successor(second)
	libpq("insert into t values ('c')")
	c.awaitRows("a,b,c")

	standby := c.others(third)[0]
	pid := standby.postmaster()
	standby.StopNode(syscall.SIGKILL)
	standby.Signal(rig.Agent, syscall.SIGKILL)
	libpq("insert into t values ('d')")
	standby.awaitValue("select count(*) from t", "4")
	standby.start()
	c.healthy()
	if standby.postmaster() != pid {
		t.Error("the standby did not outlive its agent and its node")
	}

	lines, _ := exec.Command("ps", "axeww").Output()
	for _, m := range c.machines {
		if text := m.Read("cairn.log") + m.Read("pg/agent.log") + m.Read("pg/0/server.log") +
			m.Read("pg/0/data/postgresql.auto.conf") + m.Read("pg/0/data/pg_replslot/postgresql.auto.conf") +
			string(lines); strings.Contains(text, "s3cr") {
			t.Errorf("the password appears in the logs, settings or processes of %s", m.Name)
		}
	}
}

// A clone reconnects under another name when it is complete. A load balancer must not see it come, go and come again.
//
//test:ci
func TestNewStandbyStaysHealthy(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.start()
	}
	c.create()
	const watchFor = 2 * time.Second // many samples of the agent
	var watchers sync.WaitGroup
	for _, m := range c.machines {
		watchers.Go(func() {
			passed, deadline := false, time.Now().Add(patience)
			for ; time.Now().Before(deadline); <-time.After(5 * time.Millisecond) {
				body, err := m.get("/health")
				if err == nil && !passed {
					passed, deadline = true, time.Now().Add(watchFor)
				} else if passed && strings.Contains(body, "connecting") {
					t.Errorf("the health check has passed, and now fails: %v", err)
					return
				}
			}
			if !passed {
				t.Errorf("the health check of %s never passes", m.Name)
			}
		})
	}
	watchers.Wait()
}

//test:ci
//test:newest-postgres
func TestRewindBeforeFirstCheckpointDiscardsTail(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["checkpoint_timeout"] = "1h" })
	old := c.primary()
	// The checkpoint after the promotion spreads these pages over the hour.
	old.exec("create table dirty as select generate_series(1, 200000)")
	old.diverge()
	old.killPostmaster()
	c.successor(old).exec("insert into t values ('new')")
	c.awaitRows("new")
	old.wantLog("msg=rewinding", 1)
	old.wantLog("cloning the leader\" shard=0 reason=\"the copy is partial", 0)
}

func TestPrimaryThatDiesBeforeItsFirstCheckpointIsRewound(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["checkpoint_timeout"] = "1h" })
	first := c.primary()
	first.exec("create table dirty as select generate_series(1, 200000)") // keeps the next checkpoint from finishing
	second := c.others(first)[0]
	c.transfer(second)
	second.diverge()
	second.killPostmaster()
	c.successor(second).exec("insert into t values ('new')")
	c.awaitRows("new")
	second.wantLog("msg=rewinding", 1)
	second.wantLog("the rewind failed", 0)
}

// The end of a segment is also the end of a page, where the WAL of an idle primary can end by chance.
//
//test:ci
func TestRewindFromIdlePrimaryAtEndOfPage(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["autovacuum"] = "off" })
	old := c.primary()
	old.diverge()
	old.Kill()
	next := c.successor(old)
	next.SignalMatching("background writer", syscall.SIGSTOP) // it could write a record within 15 s
	next.exec("insert into t values ('new')", "checkpoint", "select pg_switch_wal()")
	old.start()
	c.awaitRows("new")
	old.wantLog("msg=rewinding", 1)
	old.wantLog("the rewind failed", 0)
}

func TestRewindWithoutWALClones(t *testing.T) {
	c := startCluster(t, nil)
	old := c.primary()
	segment := old.exec("checkpoint", "insert into t values ('old')", "select pg_walfile_name(pg_current_wal_lsn())")
	old.diverge("select pg_switch_wal()", "insert into t values ('tail')", "checkpoint")
	old.Kill()
	c.Must(os.Remove(old.Path("pg/0/data/pg_wal/" + segment)))
	c.successor(old).exec("insert into t values ('new')")
	old.start()
	c.awaitRows("new,old")
	old.wantLog("the rewind failed, so the copy is cloned", 1)
	if _, err := os.Stat(old.Path("pg/0/data.cairn-old")); err == nil {
		t.Error("the old data remains although the copy is whole")
	}
}

func TestFormerPrimaryThatReturnsAloneServesNothing(t *testing.T) {
	c := startCluster(t, nil)
	first := c.primary()
	first.diverge()
	first.Kill()
	second := c.successor(first)
	second.exec("insert into t values ('second')")
	for _, m := range c.others(first) {
		m.Kill()
	}

	first.start()
	c.Await("the agent", func() error { return first.check("/liveness") })
	first.byHand("pg_ctl", "start", "-D", first.Path("pg/0/data"), "-l", first.Path("pg/0/server.log"))
	_, err := first.query("select * from t")
	c.wantRefused("a read of the former primary, started by hand", err)
	if first.check("/health") == nil {
		t.Error("the former primary is shown as healthy")
	}

	third := c.others(first)[0]
	if third == second {
		third = c.others(first)[1]
	}
	third.start()
	if p := c.primary(); p != third || p.exec("select string_agg(v, ',') from t") != "second" {
		t.Errorf("%s leads, want %s with the row of the second primary", p.Name, third.Name)
	}
}

// The primary's node dies while a session and a logical consumer would hold up any shutdown.
func TestDeadlineWinsOverSessions(t *testing.T) {
	for name, configure := range map[string]func(*machine){"module": func(*machine) {}, "no module": withoutModule} {
		t.Run(name, func(t *testing.T) {
			c := startCluster(t, func(m *machine) { configure(m); m.parameters["wal_level"] = "logical" })
			old := c.primary()
			if name == "no module" {
				c.AwaitOutput("shard show pg/0", "without the module, a former primary can serve stale reads")
			}
			old.hangLogicalConsumer()
			writer := old.session()
			_, err := query(writer, "set synchronous_commit = local", "begin", "insert into t values ('late')")
			c.Must(err)
			old.StopNode(syscall.SIGKILL)
			c.successor(old).exec("insert into t values ('new')")
			if _, err := query(writer, "commit"); err == nil {
				t.Error("the former primary has committed")
			}
			c.Await("the end of the former primary", func() error {
				return rig.Contains(old.Read("pg/agent.log"), "stopped because it had no lease")
			})
			old.start()
			c.awaitRows("new")
		})
	}
}

// hangLogicalConsumer connects a consumer that never confirms anything.
func (m *machine) hangLogicalConsumer() {
	conn, err := pgconn.Connect(m.cluster.Context(),
		fmt.Sprintf("host=%s port=6432 user=%s dbname=postgres replication=database", m.IP, superuser()))
	m.cluster.Must(err)
	m.cluster.Cleanup(func() { conn.Conn().Close() })
	_, err = conn.Exec(m.cluster.Context(), "CREATE_REPLICATION_SLOT hung TEMPORARY LOGICAL test_decoding").ReadAll()
	m.cluster.Must(err)
	conn.Exec(m.cluster.Context(), "START_REPLICATION SLOT hung LOGICAL 0/0")
	m.awaitValue("select count(*) from pg_stat_replication where state = 'streaming'", "3")
}

func TestHandOverEndsSessionsThatNeverEnd(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["wal_level"] = "logical" })
	old := c.primary()
	old.hangLogicalConsumer()
	old.exec("insert into t values ('a')")
	_, err := query(old.session(), "begin", "insert into t values ('open')")
	c.Must(err)
	c.transfer(c.others(old)[0])
	c.awaitRows("a")
	c.AwaitOutput("shard show pg/0", "planned hand-over from "+old.Name)
}

//test:ci
//test:sanitizers
func TestSessionsOutlastPauseOfNode(t *testing.T) {
	for name, configure := range map[string]func(*machine){"module": nil, "no module": withoutModule} {
		t.Run(name, func(t *testing.T) {
			c := startCluster(t, configure)
			p := c.healthy()
			session := p.session()
			p.Suspend(rig.Node)
			resume := time.AfterFunc(3500*time.Millisecond, func() { p.Signal(rig.Node, syscall.SIGCONT) })
			<-time.After(1500 * time.Millisecond) // longer than any lease
			c.Must(p.check("/primary"))
			_, err := query(session, "insert into t values ('a')")
			c.Must(err)
			if resume.Stop() {
				t.Fatal("the primary has committed without a lease")
			}
			c.awaitRows("a")
			if c.primary() != p {
				t.Error("the primary was replaced")
			}
		})
	}
}

//test:ci
func TestFormerPrimaryIsShutDownCleanly(t *testing.T) {
	c := startCluster(t, nil)
	old := c.healthy()
	old.Suspend(rig.Node)
	c.successor(old).exec("insert into t values ('new')")
	old.Signal(rig.Node, syscall.SIGCONT)
	c.awaitRows("new")
	old.wantLog("shutting down the primary", 1)
	old.wantLog("killing the primary", 0)
}

//test:ci
//test:newest-postgres
//test:sanitizers
func TestWokenPrimaryRefusesReads(t *testing.T) {
	c := startCluster(t, nil)
	old := c.primary()
	reader := old.session()
	old.Suspend(rig.Node)
	old.Signal(rig.Agent|rig.Server, syscall.SIGSTOP)
	c.successor(old).exec("insert into t values ('new')")
	old.SignalMatching("postgres: ", syscall.SIGCONT) // only the server wakes
	old.signalPostmaster(syscall.SIGCONT)
	_, err := query(reader, "select count(*) from t")
	c.wantRefused("a read in an open session", err)
	_, err = query(reader, "copy t to stdout")
	c.wantRefused("a copy in an open session", err)
	_, err = old.dial(0)
	c.wantRefused("a login", err)
}

//test:ci
//test:sanitizers
func TestCancelledCommitStaysInvisible(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["max_prepared_transactions"] = 2 })
	p := c.primary()
	p.exec("begin", "insert into t values ('prepared')", "prepare transaction 'p'")
	p.stallReplication()
	done := make(chan error, 2)
	for _, sql := range []string{"insert into t values ('waits')", "commit prepared 'p'"} {
		go func() { _, err := p.query(sql); done <- err }()
	}
	const waiting = " from pg_stat_activity where wait_event = 'SyncRep'"
	p.awaitValue("select count(*)"+waiting, "2")
	p.exec("select pg_cancel_backend(pid)" + waiting)
	if got := p.exec("select bool_or(pg_terminate_backend(pid, 500))" + waiting); got != "f" {
		t.Errorf("a waiting commit was terminated: got %q, want f", got)
	}
	if got := p.exec("select count(*) from t"); got != "0" || len(done) > 0 {
		t.Errorf("before any standby has the commits: %s rows are visible, and %d clients have an answer",
			got, len(done))
	}
	p.SignalMatching("walsender", syscall.SIGCONT)
	<-done
	<-done
	c.awaitRows("prepared,waits")
}

// A refusal promises that nothing was committed.
//
//test:sanitizers
func TestCommitPreparedIsNotRefusedAfterItsEffect(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["max_prepared_transactions"] = 1 })
	p := c.primary()
	p.exec("begin", "insert into t values ('prepared')", "prepare transaction 'p'")
	p.stallReplication()
	done := make(chan error, 1)
	go func() { _, err := p.query("commit prepared 'p'"); done <- err }()
	p.awaitValue("select count(*) from pg_stat_activity where wait_event = 'SyncRep'", "1")
	for _, m := range c.machines { // the lease ends, and no other copy is promoted
		m.Signal(rig.Agent, syscall.SIGSTOP)
		m.Suspend(rig.Node)
	}
	c.Await("the end of the lease", func() error {
		_, err := p.query("select 1")
		return rig.Contains(fmt.Sprint(err), "57P03")
	})
	p.SignalMatching("walsender", syscall.SIGCONT)
	if err := <-done; err != nil {
		t.Errorf("the standbys have the commit, but the client got %v", err)
	}
}

func TestHungPrimaryIsReplaced(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.config["unresponsive_after"] = "4s" })
	old := c.primary()
	old.signalPostmaster(syscall.SIGSTOP)
	old.SignalMatching("postgres: ", syscall.SIGSTOP)
	c.AwaitOutput("events --all", "the primary does not answer")
	c.healthy().exec("insert into t values ('new')")
	c.awaitRows("new")
}

func TestStandbyWithoutItsWALIsCloned(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		m.parameters["max_slot_wal_keep_size"], m.parameters["wal_keep_size"] = "48MB", "0"
	})
	p := c.primary()
	standby := c.others(p)[0]
	standby.Kill()
	p.overflowSlots()
	p.exec("insert into t values ('new')")
	standby.start()
	c.Await("a healthy standby", func() error { return standby.check("/replica") })
	standby.wantLog("the leader no longer has the WAL", 1) // it was not healthy before that
	c.awaitRows("new")
}

func TestLogicalSlotSurvivesFailover(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.parameters["wal_level"] = "logical" })
	old := c.primary()
	const changes = "select string_agg(substring(data from '''(.*)'''), ',') " +
		"from pg_logical_slot_get_changes('consumer', null, null)"
	old.exec("select pg_create_logical_replication_slot('consumer', 'test_decoding')",
		"insert into t values ('consumed')", changes)
	confirmed := old.exec("select confirmed_flush_lsn from pg_replication_slots where slot_name = 'consumer'")
	for _, m := range c.others(old) {
		m.awaitValue("select confirmed_flush_lsn from pg_replication_slots where slot_name = 'consumer'", confirmed)
	}
	c.healthy().exec("insert into t values ('before')")
	old.killPostmaster()
	if got := c.successor(old).exec("insert into t values ('after')", changes); got != "before,after" {
		t.Errorf("changes after the failover: got %q, want before,after", got)
	}
}

func TestAsyncLossIsReportedAndSetAside(t *testing.T) {
	c := startCluster(t, nil, "--replication", "async")
	old := c.primary()
	c.awaitRows("")
	old.stallReplication()
	old.exec("insert into t values ('acknowledged')")
	old.Kill()
	c.successor(old).exec("insert into t values ('new')")
	old.start()
	c.awaitRows("new")
	c.AwaitOutput("events --kind possible-loss", "failover with asynchronous replication", "read it with pg_waldump")
	saved, _ := filepath.Glob(old.Path("pg/0/set-aside/*/*"))
	if len(saved) == 0 {
		t.Fatal("no WAL was set aside")
	}
	if wal, err := os.ReadFile(saved[len(saved)-1]); err != nil || !strings.Contains(string(wal), "acknowledged") {
		t.Errorf("%s lacks the lost row (error %v)", saved[len(saved)-1], err)
	}

	c.Must(c.Violations(patience))
	c.MayLose("acknowledged")
	c.Must(os.RemoveAll(old.Path("pg/0/set-aside")))
	old.StopNode(syscall.SIGTERM)
	old.start()
	c.transfer(old)
	if got := strings.Count(old.Read("cairn.log"), "set aside: "); got != 1 {
		t.Errorf("the node has reported the deleted WAL %d times, want once", got)
	}
}

// A leader that Cairn has chosen but never promoted leaves a gap in the timelines.
func TestTimelinesWithGaps(t *testing.T) {
	c := startCluster(t, nil)
	old := c.primary()
	c.awaitRows("")
	unused := fmt.Sprintf("pg/0/data/pg_wal/%08s.history", old.nextTimeline())
	for _, m := range c.others(old) {
		m.MayFailOver()
		m.Write("pg/0/data/postgresql.conf", "wrok_mem = 8MB\n") // a promotion is refused
	}
	old.Kill()
	c.AwaitOutput("events --kind leader-changed", "failover from "+old.Name)
	for _, m := range c.others(old) {
		m.Write("pg/0/data/postgresql.conf", "")
		m.SignalMatching("postgres: ", syscall.SIGKILL)
	}
	old.start()
	p := c.healthy()
	p.exec("insert into t values ('a')")
	if history := p.Read(unused); !strings.Contains(history, "unused timeline") {
		t.Errorf("%s has %q, want a placeholder", unused, history)
	}
	// The others have refused to lead a moment ago, so the present primary could be elected again after its crash.
	p = c.others(p)[0]
	c.transfer(p)
	p.killPostmaster()
	c.successor(p).exec("insert into t values ('b')")
	c.awaitRows("a,b")
}

func TestRewindWithoutLeadersWALClones(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		m.parameters["max_slot_wal_keep_size"], m.parameters["wal_keep_size"] = "48MB", "0"
	})
	old := c.primary()
	old.diverge()
	old.Kill()
	p := c.successor(old)
	p.overflowSlots()
	p.exec("insert into t values ('new')")
	old.start()
	c.awaitRows("new")
	old.wantLog("the leader no longer has the WAL from the fork", 1)
}

// overflowSlots writes more WAL than the slot of an absent standby may keep.
func (m *machine) overflowSlots() {
	m.cluster.Helper()
	for range 6 {
		m.exec("select pg_logical_emit_message(true, 'test', 'fill')", "select pg_switch_wal()")
	}
	m.exec("checkpoint")
	m.cluster.AwaitOutput("shard show pg/0", "exceeded max_slot_wal_keep_size")
}

func TestDataThatReturnsIsUsed(t *testing.T) {
	c := startCluster(t, nil)
	c.primary().exec("insert into t values ('a')")
	for _, m := range c.machines {
		m.Kill()
		c.Must(os.Rename(m.Path("pg/0/data"), m.Path("pg/unmounted")))
	}
	for _, m := range c.machines {
		m.start()
	}
	for _, m := range c.machines {
		c.Await("the loss", func() error {
			return rig.Contains(m.Read("pg/agent.log"), "the data directory has disappeared")
		})
	}
	for _, m := range c.machines {
		c.Must(os.Rename(m.Path("pg/unmounted"), m.Path("pg/0/data")))
	}
	c.awaitRows("a")
}

func TestHandOverLeavesNoGapInArchive(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		m.parameters["archive_mode"], m.parameters["archive_command"] = "on", "sleep 0.5; cp %p "+
			m.ownDir("archive")+"/%f"
	})
	old := c.primary()
	segment := old.exec("insert into t values ('a')", "select pg_walfile_name(pg_current_wal_lsn())")
	c.transfer(c.others(old)[0])
	if old.Read("archive/"+segment) == "" {
		t.Errorf("the archive lacks %s", segment)
	}
}
