//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// These tests change the repository or its users while the database runs.

// restartAgent makes the node start a new agent with the present configuration.
func (m *machine) restartAgent() {
	m.cluster.Helper()
	_, err := m.agent("stop")
	m.cluster.Must(err)
	m.cluster.Await("the server on "+m.Name, func() error { return m.check("/health") })
}

// startAlone returns the only machine of a cluster whose table t is empty.
func startAlone(t *testing.T, configure func(*machine)) (*cluster, *machine) {
	t.Parallel()
	c := newCluster(t, 1)
	m := c.machines[0]
	configure(m)
	m.start()
	c.create("replicas=1")
	c.primary().exec("create table t (v text)")
	return c, m
}

func TestBackupsAreEnabledOnRunningGroup(t *testing.T) {
	c := startWithWitness(t)
	p, standby := c.awaitPair()
	p.writeSegments(1)
	for _, m := range []*machine{standby, p} {
		withRepository(m)
		m.restartAgent()
		c.awaitPair()
	}
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")

	observer := c.add()
	withRepository(observer)
	observer.config["replay_delay"], observer.Flags = "1h", []string{"--locality", "use=reports"}
	c.Cairn("policy", "set", "--keyspace", "pg", "constraints=-use=reports")
	observer.start()
	c.AwaitOutput("policy set --keyspace pg observers=1 observer_constraints=+use=reports")
	c.Await("the observer", func() error { return observer.check("/observer") })
	observer.wantLog("restoring a backup", 1)
	c.AwaitOutput("status") // fails if the cluster has a problem

	p, _ = c.awaitPair()
	p.writeSegments(1)
	p.Kill()
	c.successor(p).wantRestorable(2)
}

func TestPrimaryWithoutBackupSectionIsReported(t *testing.T) {
	c := startWithWitness(t)
	p, standby := c.awaitPair()
	withRepository(standby)
	standby.restartAgent()
	c.awaitProblem("the primary does not archive to", "section backup")
	withRepository(p)
	p.restartAgent()
	c.awaitProblem("No problems found")
}

// The lost machines have archived timelines of which the survivor has never heard.
func TestArchiveContinuesAfterRecovery(t *testing.T) {
	c := startCluster(t, withRepository)
	p := c.primary()
	p.backUp()
	p.exec("insert into t values ('a')")
	c.awaitRows("a")
	survivor, other := c.others(p)[0], c.others(p)[1]
	survivor.Kill()
	for _, m := range []*machine{other, p} {
		c.Await("the hand-over", func() error {
			_, err := c.Try("shard", "transfer", "pg/0", "--to", m.Name)
			return errors.Join(err, m.check("/primary"))
		})
		m.exec("insert into t values ('lost')")
		m.archiveAll()
	}
	p.Kill()
	other.Kill()

	survivor.start()
	plan := survivor.Path("plan.json")
	c.AwaitOutput("recover plan " + plan + " --lost " + p.Name + "," + other.Name)
	survivor.StopNode(syscall.SIGKILL)
	_, err := rig.Output(exec.Command(filepath.Join(tools, "cairn"), "recover",
		"apply", plan, "--store", survivor.Path("cairn")))
	c.Must(err)
	survivor.start()
	c.primary().exec("insert into t values ('b')")
	survivor.archiveAll()
	c.startPlain(survivor).awaitValue(sqlAllRows, "a,b")
	c.restore("--latest")
	survivor.awaitValue(sqlAllRows, "a,b")
}

// An operator has started a backup by hand, with the archive_command of the original.
func TestSecondWriterOfArchiveIsReported(t *testing.T) {
	c, m := startAlone(t, withRepository)
	m.backUp()
	plain := c.startPlain(m)
	_, err := m.pgbackrest("archive-push", plain.Path("data/pg_wal/"+plain.writeSegments(1)[0]))
	c.Must(err)
	repair := c.breakRepository() // the agent then reads the repository without waiting for its next check
	m.writeSegments(1)
	c.awaitProblem("archiving fails")
	repair()
	c.awaitProblem("another server has archived timeline 2")
}

func TestRestoreToLatestKeepsUnarchivedCommits(t *testing.T) {
	c, m := startAlone(t, func(m *machine) {
		withCommands(m)
		commands := m.config["backup"].(map[string]any)["commands"].(map[string]string)
		full, resume := m.ownDir("faults")+"/full", m.Path("faults/resume")
		commands["archive"] = "test ! -e " + full + " && " + commands["archive"]
		commands["restore"] += " && touch " + full + " && until test -e " + resume + "; do sleep 0.1; done"
	})
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	result := make(chan error, 1)
	go func() {
		out, err := c.tryRestore("--latest")
		result <- rig.Contains(fmt.Sprint(out, err), "could not archive its last commits", "the shard keeps its data")
	}()
	m.awaitFiles("faults/full", 1)
	m.exec("insert into t values ('a')")
	m.Write("faults/resume", "")
	err := <-result
	if got := c.primary().exec(sqlAllRows); got != "a" || err != nil {
		t.Fatalf("got the rows %q, want the acknowledged row a: %v", got, err)
	}
	c.awaitProblem("archiving fails")
	c.wantFailedRestore("--latest", "repair the archive", "nothing was changed")
}
