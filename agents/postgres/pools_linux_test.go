//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// These tests give the store, the data, the WAL and the tablespaces of each machine separate volumes.

// startOnVolumes returns four machines, of which three have a copy of shard 0.
func startOnVolumes(t *testing.T, storeMiB int64, createFlags ...string) *cluster {
	t.Parallel()
	c := newCluster(t, 3)
	c.add()
	for _, m := range c.machines {
		m.Mount("cairn", storeMiB)
		m.mountForServer("pg", 2048)
		m.mountForServer("wal", 2048)
		m.mountForServer("volume", 2048)
		m.config["wal_directory"], m.mount = m.Path("wal"), filepath.Join(c.Dir, "mnt")
		c.Must(os.MkdirAll(m.mount, 0o755))
		m.start()
	}
	c.AwaitNodes()
	c.Cairn("policy", "set", "balance=off", "replace_after=3s")
	c.create(createFlags...)
	c.Await("three copies", func() error {
		if standbys, _ := c.standbysAndSpare(); len(standbys) != 2 {
			return fmt.Errorf("got %d standbys", len(standbys))
		}
		return nil
	})
	c.primary().exec("create table t (v text)")
	return c
}

// standbysAndSpare returns the machines with a standby of shard 0, and a machine without a copy of it.
func (c *cluster) standbysAndSpare() (standbys []*machine, spare *machine) {
	for _, m := range c.machines {
		if m.check("/replica") == nil {
			standbys = append(standbys, m)
		} else if m.check("/primary") != nil {
			spare = m
		}
	}
	return standbys, spare
}

// fill creates a table of 234 MiB, which causes little WAL. It waits until Cairn knows the size.
func (c *cluster) fill(clause string) {
	c.primary().exec("create table large with (fillfactor = 10) "+clause+
		" as select repeat('x', 700) from generate_series(1, 30000)", "checkpoint")
	c.AwaitSize(250 << 20)
}

func (m *machine) awaitCopy() {
	m.cluster.Helper()
	m.cluster.Await("a standby on "+m.Name, func() error { return m.check("/replica") })
	m.awaitValue("select count(*) from large", "30000")
}

// awaitNoRoom waits until cairn shard why has some texts. Meanwhile, the volume must stay below 90 %.
func (c *cluster) awaitNoRoom(volume *rig.Volume, texts ...string) {
	c.Helper()
	c.Await("the explanation", func() error {
		if used, size := volume.Usage(); used*10 > size*9 {
			c.Fatalf("the repair has filled a volume: %d of %d MiB are used", used, size)
		}
		out, _ := c.Try("shard", "why", "pg/0")
		err := rig.Contains(out, texts...)
		if err == nil {
			c.Log(out)
		}
		return err
	})
}

// The table is in a tablespace, so it must count neither against the store nor against the data directory.
func TestRepairIgnoresSizeOfOtherVolumes(t *testing.T) {
	c := startOnVolumes(t, 200 /* storeMiB */)
	standbys, spare := c.standbysAndSpare()
	spare.Volume("pg").Resize(200)
	for _, m := range c.machines {
		m.byHand("mkdir", m.Path("volume/fast"))
	}
	c.primary().exec(fmt.Sprintf("create tablespace fast location '%s/fast'", spare.mount))
	c.fill("tablespace fast")
	standbys[0].Kill()
	spare.awaitCopy()
	c.AwaitOutput("node ls --pools", "store", "pg data", "pg wal", "pg tablespace "+spare.mount+"/fast")
	c.Log(c.Cairn("node", "ls"), c.Cairn("node", "ls", "--pools"))
}

// The only machine that could take the copy has a copy of another shard. The clone would fit, but nothing more.
//
//test:ci
func TestRepairDoesNotFillSurvivor(t *testing.T) {
	c := startOnVolumes(t, 2048 /* storeMiB */, "--shards", "2")
	standbys, survivor := c.standbysAndSpare()
	c.fill("")
	data, wal := survivor.Volume("pg"), survivor.Volume("wal")
	data.LeaveFree(270)
	standbys[0].Kill()
	c.awaitNoRoom(data, "no node can take a replica", survivor.Name, "pg data: a copy needs 25")

	used, _ := wal.Usage()
	walMiB := used*10/9 + 40 // a failover of the other shard may add a segment
	wal.Resize(walMiB)
	c.AwaitOutput("node ls --pools", fmt.Sprintf("of %d MiB", walMiB))
	data.Resize(2048)
	c.awaitNoRoom(wal, "pg wal: a copy needs")
	if _, err := os.Stat(survivor.Path("pg/0")); err == nil {
		t.Errorf("%s has started a copy", survivor.Name)
	}
	wal.Resize(2048)
	survivor.awaitCopy()
}

// Something else takes the room after the clone has started.
func TestCloneEndsBeforeDiskIsFull(t *testing.T) {
	c := startOnVolumes(t, 2048 /* storeMiB */)
	standbys, spare := c.standbysAndSpare()
	c.fill("")
	data := spare.Volume("pg")
	c.Cairn("policy", "set", "snapshot_rate=16MiB")
	standbys[0].Kill()
	awaitUsed := func(what string, ok func(used int64) bool) {
		t.Helper()
		c.Await(what, func() error {
			if used, _ := data.Usage(); !ok(used) {
				return fmt.Errorf("%d MiB are used", used)
			}
			return nil
		})
	}
	awaitUsed("the clone", func(used int64) bool { return used > 20 })
	data.Resize(220)
	awaitUsed("the end of the clone", func(used int64) bool { return used < 10 })
	c.AwaitOutput("shard why pg/0", "no node can take a replica")
	if log := spare.Read("pg/agent.log"); strings.Contains(log, "No space left") {
		t.Errorf("the clone has filled the disk:\n%s", log)
	}
}
