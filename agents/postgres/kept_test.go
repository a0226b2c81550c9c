//go:build servers

package postgres_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

const lastCopy = "the-only-copy-of-this-row"

// unmount leaves a stopped machine as after a reboot at which the volume of its data directory was not mounted.
func (m *machine) unmount() (mount func()) {
	c, data := m.cluster, m.Path("pg/0/data")
	c.Must(errors.Join(os.Rename(data, m.ownDir("disk")+"/data"), os.Mkdir(m.Path("mnt"), 0o555),
		os.Symlink(m.Path("mnt/data"), data)))
	return func() { c.Must(errors.Join(os.Remove(m.Path("mnt")), os.Rename(m.Path("disk"), m.Path("mnt")))) }
}

func (m *machine) awaitLogged(text string) {
	m.cluster.Await(text, func() error { return rig.Contains(m.Read("pg/agent.log"), text) })
}

func (c *cluster) filesWithRow() string {
	out, _ := exec.Command("grep", "-rlF", "-D", "skip", "--exclude=*.log", lastCopy, c.Dir).Output()
	return string(out)
}

func (c *cluster) wantRowKept(m *machine, mount func(), rows string) {
	m.awaitLogged("ermission denied") // the clone cannot write to the empty mount point
	mount()
	m.awaitValue(selectRows, rows)
	c.Await("a standby", func() error { return m.check("/replica") })
	if c.filesWithRow() == "" { // a standby passes its check only after it has deleted the data that it has replaced
		c.Fatal("no file on any machine has the acknowledged row")
	}
	c.AwaitOutput("shard kept ls", m.Name, "pg/0-data-")
}

//test:ci
func TestLateVolumeAfterRecovery(t *testing.T) {
	c := startWithWitness(t)
	primary, standby := c.awaitPair()
	primary.exec("insert into t values ('a')")
	standby.Kill()
	primary.exec("insert into t values ('" + lastCopy + "')")
	primary.Kill()
	mount := primary.unmount()
	primary.start()
	standby.start()
	primary.awaitLogged("the data directory has disappeared")
	c.AwaitOutput("shard recover pg/0 --accept-data-loss")
	c.Await("a primary", func() error { return standby.check("/primary") })
	standby.exec("insert into t values ('d')")
	c.wantRowKept(primary, mount, "a,d")
}

//test:ci
func TestLateVolumeAfterAsyncFailover(t *testing.T) {
	c := startCluster(t, nil, "--replication", "async")
	old := c.primary()
	c.awaitRows("")
	c.MayReportLoss()
	old.stallReplication()
	old.exec("insert into t values ('" + lastCopy + "')")
	old.Kill()
	mount := old.unmount()
	c.successor(old).exec("insert into t values ('d')")
	old.start()
	c.wantRowKept(old, mount, "d")
}

// The volume returns to a snapshot from before the recovery, which also removes what the agent had kept on it.
//
//test:ci
func TestVolumeRolledBackToBeforeRecovery(t *testing.T) {
	c := startWithWitness(t)
	primary, standby := c.awaitPair()
	standby.Kill()
	primary.exec("insert into t values ('" + lastCopy + "')")
	primary.Kill()
	primary.byHand("cp", "-a", primary.Path("pg/0/data"), primary.ownDir("snapshot"))
	standby.start()
	c.AwaitOutput("shard recover pg/0 --accept-data-loss")
	c.Await("a primary", func() error { return standby.check("/primary") })
	standby.exec("insert into t values ('d')")
	primary.start()
	c.Await("a standby", func() error { return primary.check("/replica") })

	primary.Kill()
	primary.byHand("sh", "-c", "rm -r $0/data* && mv $1 $0", primary.Path("pg/0"), primary.Path("snapshot/data"))
	primary.start()
	primary.awaitValue(selectRows, "d")
	c.Await("a standby", func() error { return primary.check("/replica") })
	if c.filesWithRow() == "" {
		t.Error("no file on any machine has the acknowledged row")
	}
}

// removeWhileDown moves shard 0 to other machines than one that is down, and then calls startUntilRemoved.
func (c *cluster) removeWhileDown(m *machine, to ...*machine) {
	var nodes []string
	for _, other := range to {
		nodes = append(nodes, other.Name)
	}
	c.AwaitOutput("shard move pg/0 --wait --to " + strings.Join(nodes, ","))
	m.startUntilRemoved()
}

// startUntilRemoved starts a machine, and waits until its data directory is gone.
func (m *machine) startUntilRemoved() {
	m.start()
	m.cluster.Await("the removal of the copy", func() error {
		if disk.Exists(m.Path("pg/0/data/PG_VERSION")) {
			return errors.New(m.Name + " still has its data directory")
		}
		return nil
	})
}

// Only one of four standbys has received a commit. It fails together with the primary, whose disk is lost.
//
//test:ci
func TestStandbyThatMissesAsyncFailoverIsKeptWhenRemoved(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 5)
	for _, m := range c.machines {
		m.start()
	}
	c.create("--replication", "async", "replicas=5")
	c.Cairn("policy", "set", "balance=off")
	old := c.primary()
	old.exec("create table t (v text)")
	for _, m := range c.others(old) {
		m.awaitValue(selectRows, "")
		c.Await("a standby", func() error { return m.check("/replica") })
	}
	c.AwaitOutput("status", "No problems found")
	const senders = "from pg_stat_replication where state = 'streaming' and application_name like 'cairn_r%'"
	for _, sender := range strings.Fields(old.exec("select string_agg(pid::text, ' ') " + senders))[1:] {
		pid, err := strconv.Atoi(sender)
		c.Must(errors.Join(err, syscall.Kill(pid, syscall.SIGSTOP)))
	}
	old.exec("insert into t values ('" + lastCopy + "')")
	var ahead *machine
	c.Await("a standby with the row", func() error {
		for _, ahead = range c.others(old) {
			if rows, _ := ahead.query(selectRows); rows == lastCopy {
				return nil
			}
		}
		return errors.New("none has it")
	})
	c.MayReportLoss()
	ahead.Kill()
	old.Kill()
	c.Must(os.RemoveAll(old.Path("pg/0/data")))
	c.successor(old).exec("insert into t values ('d')")

	c.Cairn("policy", "set", "pg", "replicas=3")
	c.removeWhileDown(ahead, slices.DeleteFunc(c.others(old), func(m *machine) bool { return m == ahead })...)
	if c.filesWithRow() == "" {
		t.Fatal("no file on any machine has the acknowledged row")
	}
	old.start() // all nodes must answer
	c.AwaitOutput("shard kept ls", ahead.Name, "pg/0-data-")
}

func TestStandbyThatMissesHandOverIsDeletedWhenRemoved(t *testing.T) {
	c := startCluster(t, nil, "--replication", "async")
	c.Cairn("policy", "set", "balance=off")
	old := c.healthy()
	down, next := c.others(old)[0], c.others(old)[1]
	down.Kill()
	c.AwaitOutput("shard transfer pg/0 --to " + next.Name)
	c.Await("a standby", func() error { return old.check("/replica") })

	c.add().start()
	c.removeWhileDown(down, c.others(down)...)
	if kept := c.Cairn("shard", "kept", "ls"); strings.Contains(kept, "pg/0-data-") {
		t.Errorf("redundant data was kept:\n%s", kept)
	}
}

func TestStandbyThatMissesDropOfGroupIsDeleted(t *testing.T) {
	c := startCluster(t, nil, "--replication", "async")
	down := c.others(c.healthy())[0]
	down.Kill()
	c.Cairn("shard-group", "drop", "pg", "--yes-delete-all-of", "pg", "--force")
	down.startUntilRemoved()
	if kept, _ := filepath.Glob(down.Path("pg/0/data.cairn-kept-*")); len(kept) > 0 {
		t.Errorf("the data of the dropped group was kept in %v", kept)
	}
}
