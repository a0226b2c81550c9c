//go:build servers

package postgres_test

import (
	"errors"
	"os"
	"os/exec"
	"testing"
)

const lastCopy = "the-only-copy-of-this-row"

// unmount leaves a stopped machine as after a reboot at which the volume of its data directory was not mounted.
func (m *machine) unmount() (mount func()) {
	c, data := m.cluster, m.path("pg/0/data")
	c.must(errors.Join(os.Rename(data, m.ownDir("disk")+"/data"), os.Mkdir(m.path("mnt"), 0o555),
		os.Symlink(m.path("mnt/data"), data)))
	return func() { c.must(errors.Join(os.Remove(m.path("mnt")), os.Rename(m.path("disk"), m.path("mnt")))) }
}

func (m *machine) awaitLogged(text string) {
	m.cluster.await(text, func() error { return contains(m.read("pg/agent.log"), text) })
}

func (c *cluster) filesWithRow() string {
	out, _ := exec.Command("grep", "-rlF", "-D", "skip", "--exclude=*.log", lastCopy, c.dir).Output()
	return string(out)
}

func (c *cluster) wantRowKept(m *machine, mount func(), rows string) {
	m.awaitLogged("ermission denied") // the clone cannot write to the empty mount point
	mount()
	m.awaitValue(selectRows, rows)
	c.await("a standby", func() error { return m.check("/replica") })
	if c.filesWithRow() == "" { // a standby passes its check only after it has deleted the data that it has replaced
		c.Fatal("no file on any machine has the acknowledged row")
	}
	c.awaitOutput("shard kept ls", m.name, "pg/0-data-")
}

func TestLateVolumeAfterRecovery(t *testing.T) {
	c := startWithWitness(t)
	primary, standby := c.awaitPair()
	primary.exec("insert into t values ('a')")
	standby.kill()
	primary.exec("insert into t values ('" + lastCopy + "')")
	primary.kill()
	mount := primary.unmount()
	primary.start()
	standby.start()
	primary.awaitLogged("the data directory has disappeared")
	c.awaitOutput("shard recover pg/0 --accept-data-loss")
	c.await("a primary", func() error { return standby.check("/primary") })
	standby.exec("insert into t values ('d')")
	c.wantRowKept(primary, mount, "a,d")
}

func TestLateVolumeAfterAsyncFailover(t *testing.T) {
	c := startCluster(t, nil, "--replication", "async")
	old := c.primary()
	c.awaitRows("")
	c.MayReportLoss()
	old.stallReplication()
	old.exec("insert into t values ('" + lastCopy + "')")
	old.kill()
	mount := old.unmount()
	c.successor(old).exec("insert into t values ('d')")
	old.start()
	c.wantRowKept(old, mount, "d")
}

// The volume returns to a snapshot from before the recovery, which also removes what the agent had kept on it.
func TestVolumeRolledBackToBeforeRecovery(t *testing.T) {
	c := startWithWitness(t)
	primary, standby := c.awaitPair()
	standby.kill()
	primary.exec("insert into t values ('" + lastCopy + "')")
	primary.kill()
	primary.byHand("cp", "-a", primary.path("pg/0/data"), primary.ownDir("snapshot"))
	standby.start()
	c.awaitOutput("shard recover pg/0 --accept-data-loss")
	c.await("a primary", func() error { return standby.check("/primary") })
	standby.exec("insert into t values ('d')")
	primary.start()
	c.await("a standby", func() error { return primary.check("/replica") })

	primary.kill()
	primary.byHand("sh", "-c", "rm -r $0/data* && mv $1 $0", primary.path("pg/0"), primary.path("snapshot/data"))
	primary.start()
	primary.awaitValue(selectRows, "d")
	c.await("a standby", func() error { return primary.check("/replica") })
	if c.filesWithRow() == "" {
		t.Error("no file on any machine has the acknowledged row")
	}
}
