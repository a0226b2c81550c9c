//go:build servers

package postgres_test

import (
	"errors"
	"os"
	"os/exec"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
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
