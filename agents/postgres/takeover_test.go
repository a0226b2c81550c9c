//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

const (
	confFile = "pg/0/data/postgresql.conf"
	hbaFile  = "pg/0/data/pg_hba.conf"
)

// appendLine appends a line to a file of each machine, and returns a function that removes it.
func appendLine(machines []*machine, file, line string) (undo func()) {
	for _, m := range machines {
		m.Write(file, m.Read(file)+line+"\n")
	}
	return func() {
		for _, m := range machines {
			m.Write(file, strings.Replace(m.Read(file), line+"\n", "", 1))
		}
	}
}

// awaitRefusal waits until a command of cairn fails with a text.
func (c *cluster) awaitRefusal(command, text string) {
	c.Helper()
	c.Await("the refusal of "+command, func() error {
		out, err := c.Try(strings.Fields(command)...)
		if err == nil {
			return errors.New("it succeeds: " + out)
		}
		return rig.Contains(out+err.Error(), text)
	})
}

// awaitProblem waits until cairn status has all texts.
func (c *cluster) awaitProblem(texts ...string) {
	c.Helper()
	c.Await("cairn status", func() error {
		out, _ := c.Try("status")
		return rig.Contains(out, texts...)
	})
}

// awaitAlert waits until the metric of the alert CairnFailoverAtRisk has a value.
func (m *machine) awaitAlert(value int) {
	m.cluster.Helper()
	m.cluster.Await("the metric of "+m.Name, func() error {
		got, err := m.metric("cairn_shard_group_at_risk_copies")
		if err == nil && got != fmt.Sprint(value) {
			return fmt.Errorf("got %s, want %d", got, value)
		}
		return err
	})
}

// metric returns the value of a metric of the machine's Cairn node.
func (m *machine) metric(name string) (string, error) {
	curl := exec.Command("curl", "--silent", "--show-error", "--fail", "http://"+m.IP+":7400/metrics")
	if m.cluster.Secure { // the node's port then requires a user's certificate
		curl.Args = append(curl.Args, "--unix-socket", m.Path("cairn/admin.sock"))
	}
	body, err := rig.Output(curl)
	match := regexp.MustCompile(`(?m)^` + name + `\{.*\} (.*)`).FindStringSubmatch(body)
	if match == nil {
		return "", errors.Join(err, errors.New("there is no metric "+name))
	}
	return match[1], err
}

func TestNoHandOverToStandbyThatCannotLead(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	standbys, writer := c.others(p), p.session()
	transfer := "shard transfer pg/0 --to " + standbys[0].Name
	// Each agent needs a moment to notice a repair. Until then, its report would pass for that of the next fault.
	repair := func(undo func()) {
		t.Helper()
		undo()
		for _, m := range c.machines {
			m.awaitAlert(0)
		}
		// A standby may restart for a parameter that it has seen, and must not meet the next fault while it does.
		c.AwaitOutput("status", "No problems found")
		for _, m := range standbys {
			c.AwaitOutput("shard transfer pg/0 --dry-run --to " + m.Name)
		}
	}
	standbys[0].SignalMatching("walreceiver", syscall.SIGSTOP)
	p.exec("insert into t values ('late')")
	c.awaitRefusal(transfer+" --dry-run", "has not caught up")
	standbys[0].SignalMatching("walreceiver", syscall.SIGCONT)
	for _, fault := range []struct{ file, line, want string }{
		{confFile, "wrok_mem = 8MB", "unrecognized configuration parameter"},
		{confFile, "work_mem = 8XB", `invalid value for parameter "work_mem"`},
		{confFile, "include 'absent.conf'", "could not open"},
		{confFile, "session_preload_libraries = absent", `library "absent"`},
		{confFile, "ssl = on", "server.crt"},
		{confFile, "max_replication_slots = 1", "max_replication_slots"},
		{confFile, "recovery_target_name = monday", "recovery_target_name"},
		{hbaFile, "host all all 10.0.0.0/8 trsut", `invalid authentication method "trsut"`},
	} {
		undo := appendLine(standbys, fault.file, fault.line)
		c.awaitRefusal(transfer+" --dry-run", fault.want)
		c.awaitRefusal(transfer, fault.want)
		c.awaitProblem("pg/0 on "+standbys[0].Name+": cannot take over", fault.want)
		standbys[0].awaitAlert(1)
		repair(undo)
	}
	undo := appendLine(standbys, confFile, "wrok_mem = 8MB")
	c.awaitRefusal("node safe-to-stop "+p.Name, "could take over")
	c.awaitRefusal("node drain --dry-run "+p.Name, "could take over")
	repair(undo)

	// The successor is fine, but the primary would not start again, and the third copy could not follow.
	undo = appendLine([]*machine{p, standbys[1]}, confFile, "wrok_mem = 8MB")
	c.awaitRefusal(transfer+" --dry-run", "majority")
	repair(undo)
	_, err := query(writer, "insert into t values ('a')")
	c.Must(err)

	appendLine(standbys[:1], confFile, "ssl = on") // the server would not start again, but it can be promoted
	c.awaitRefusal(transfer+" --dry-run", "server.crt")
	c.Cairn("node", "drain", p.Name, "--wait")
	if got := c.successor(p); got != standbys[1] {
		t.Errorf("%s leads after the drain, want %s", got.Name, standbys[1].Name)
	}
	p.wantLog("handing over", 1)

	c.healthy()
	c.awaitRefusal(transfer, "--force")
	c.Cairn(strings.Fields(transfer + " --force")...)
	standbys[0].exec("insert into t values ('b')")
}

// The range of a shard hibernates 20 s after its last change, however busy the database is.
func TestObstacleOutlastsHibernation(t *testing.T) {
	c := startCluster(t, nil)
	standby := c.others(c.primary())[:1]
	appendLine(standby, confFile, "ssl = on")
	transfer := "shard transfer pg/0 --dry-run --to " + standby[0].Name
	c.awaitRefusal(transfer, "server.crt")
	<-time.After(35 * time.Second) // including the time for which a report lasts; asking would wake the range
	c.awaitRefusal(transfer, "server.crt")
}

func TestRepairedFilesEndAnOutage(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	undo := appendLine(c.others(p), confFile, "wrok_mem = 8MB")
	for _, m := range c.others(p) {
		m.MayFailOver()
	}
	p.killPostmaster()
	c.Await("a promotion that waits for the standbys", func() error { return p.reports(`"promoting"`) })
	c.Await("the stall", func() error { return p.reports("commits wait") })
	undo()
	repaired := time.Now()
	c.primary().exec("insert into t values ('a')")
	t.Logf("writes continued %s after the repair", time.Since(repaired))
}

// reports returns an error unless the agent's /status has a text.
func (m *machine) reports(text string) error {
	out, err := m.get("/status")
	return errors.Join(err, rig.Contains(out, text))
}

func TestLatentFaultsAreNamed(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		m.parameters["archive_mode"], m.parameters["archive_command"] = "on", "test ! -e "+m.Path("archive-is-full")
	})
	p := c.primary()
	standby := c.others(p)[0]
	fault := func(m *machine, want string, undo func()) {
		t.Helper()
		c.awaitProblem("pg/0 on "+m.Name, want)
		m.awaitAlert(1)
		undo()
		m.awaitAlert(0)
	}
	for _, change := range []string{"valid until '2020-01-01'", "nologin", "nosuperuser noreplication"} {
		c.pause() // otherwise the primary's agent would repair the role at once
		p.exec("alter role cairn " + change)
		fault(standby, "LOGIN or SUPERUSER", func() { c.Cairn("shard", "resume", "pg/0") })
	}
	fault(standby, "default_transaction_read_only",
		appendLine([]*machine{standby}, confFile, "default_transaction_read_only = on"))

	p.Write("archive-is-full", "")
	p.exec("insert into t values ('a')", "select pg_switch_wal()")
	c.awaitProblem("archive_command fails")
	c.Must(os.Remove(p.Path("archive-is-full")))

	const create, position = "select pg_create_physical_replication_slot('barman', true)",
		"select restart_lsn from pg_replication_slots where slot_name = 'barman'"
	p.exec(create)
	fault(standby, "physical slot barman", func() { standby.exec(create) })
	p.exec("insert into t values ('b')", "select pg_replication_slot_advance('barman', pg_current_wal_flush_lsn())")
	standby.awaitValue(position, p.exec(position))

	appendLine([]*machine{standby}, confFile, "recovery_min_apply_delay = 1h")
	c.awaitProblem("recovery_min_apply_delay")
}

func TestPasswordIsRotatedWithoutRestart(t *testing.T) {
	c := startCluster(t, nil)
	writePassword := func(password string) {
		for _, m := range c.machines {
			m.Write("password", password+"\n")
		}
	}
	failOver := func(row string) {
		t.Helper()
		c.healthy().killPostmaster()
		c.Await("a write", func() error {
			_, err := c.primary().query("insert into t values ('" + row + "')")
			return err
		})
	}
	c.primary().exec("alter role cairn password 'second'")
	c.awaitProblem("cannot take over: role cairn does not have the password in")
	writePassword("second")
	c.awaitProblem("No problems found")
	failOver("a")

	writePassword("third") // the agents keep the second one until the role changes
	c.awaitProblem("has a new password")
	failOver("b")
	c.healthy().AwaitWarning("has a new password").Run(`cairn-postgres psql .*`, `cairn'`, `cairn' <<<$'third\nthird'`)
	c.awaitProblem("No problems found")
	c.transfer(c.others(c.primary())[0])
	c.awaitRows("a,b")
}

func TestPausedReplayIsRespected(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	p.exec("insert into t values ('a')")
	c.awaitRows("a")
	paused, other := c.others(p)[0], c.others(p)[1]
	rescue := paused.session()
	_, err := query(rescue, "select pg_wal_replay_pause()")
	c.Must(err)
	p.exec("delete from t")
	c.awaitProblem("pg/0 on "+paused.Name, "replay is paused")
	c.awaitRefusal("shard transfer pg/0 --to "+paused.Name, "replay is paused")

	// Neither a setting that needs a restart nor a hand-over between the others ends the pause.
	paused.parameters["shared_buffers"] = "17MB"
	_, err = paused.agent("reload")
	c.Must(err)
	c.Await("the hand-over", func() error {
		_, err := c.Try("shard", "transfer", "pg/0", "--to", other.Name)
		return errors.Join(err, other.check("/primary"))
	})
	c.Await("the warning", func() error { return paused.reports("not streaming from " + other.IP) })
	if got, err := query(rescue, "select v from t"); got != "a" {
		t.Fatalf("the paused standby has the row %q and the error %v, want a", got, err)
	}
	_, err = query(rescue, "select pg_wal_replay_resume()")
	c.Must(err)
	paused.awaitValue("show shared_buffers", "17MB")
	c.awaitRows("")

	// A failover needs the standby.
	paused.exec("select pg_wal_replay_pause()")
	other.exec("insert into t values ('b')")
	c.awaitProblem("replay is paused")
	other.Kill()
	c.successor(other).exec("insert into t values ('c')")
	c.Await("the report", func() error { return paused.reports("the paused replay was resumed") })
}

func TestFailingCloneSparesThePrimary(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	standby := c.others(p)[0]
	for _, m := range c.others(standby) { // or else the other standby would supply the clone
		m.Write("pg/0/data/notes", "")
		c.Must(os.Chmod(m.Path("pg/0/data/notes"), 0))
	}
	standby.MayLoseCopy()
	c.Await("the deletion", func() error { return os.RemoveAll(standby.Path("pg/0/data")) }) // files may appear
	c.AwaitOutput("shard show pg/0", `could not open file "./notes"`)
	c.Await("the back-off", func() error { return standby.reports("the next attempt") })
	c.awaitProblem("pg/0 on "+p.Name, "cannot read "+p.Path("pg/0/data/notes"))
	standby.wantLog("cloning the leader", 2) // the first one has created the copy
	c.Must(os.Remove(p.Path("pg/0/data/notes")))
	c.healthy()
}
