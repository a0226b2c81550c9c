//go:build servers

package postgres_test

import (
	"errors"
	"os"
	"regexp"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// startSlowClone deletes the data of a standby, and returns while a donor sends the files.
func (m *machine) startSlowClone(donor *machine) {
	c := m.cluster
	c.Helper()
	m.Kill()
	c.Must(os.RemoveAll(m.Path("pg/0/data")))
	m.start()
	donor.awaitValue("select count(*) from pg_stat_progress_basebackup where backup_streamed > 0", "1")
}

func TestCloneComesFromStandbyOverTLS(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	c.Secure, c.tls = true, "on"
	for _, m := range c.machines {
		withTablespaceVolume(m)
		m.start()
	}
	c.create()
	p := c.healthy()
	c.Cairn("policy", "set", "snapshot_rate=1MiB")
	p.awaitValue("create tablespace fast location '"+p.mount+"/fast'", "")
	p.exec("create table t (v text) tablespace fast", "insert into t values ('a')")
	p.Write(hbaFile, p.Read(hbaFile)+"host all guest all reject\n")
	clone, donor := c.others(p)[0], c.others(p)[1]
	c.Await("the record of the tablespace", func() error {
		return rig.Contains(clone.Read("pg/0/state.json"), "/fast")
	})
	clone.startSlowClone(donor)

	// The primary shows the progress, and does not keep the WAL that the clone has.
	lagAndReplay := regexp.MustCompile(clone.Name + ` +standby +rebuilding .* MiB +\d+ MiB`)
	c.Await("the progress", func() error {
		if out, err := c.Try("shard", "show", "pg/0"); !lagAndReplay.MatchString(out) {
			return errors.Join(err, errors.New(out))
		}
		return nil
	})
	lsn := p.exec("insert into t values ('b')", "select pg_switch_wal()")
	p.awaitValue("select count(*) from pg_replication_slots where not active and restart_lsn >= '"+lsn+"'", "1")
	c.awaitRows("a,b")
	c.Must(rig.Contains(clone.Read("pg/0/data/backup_label.old"), "BACKUP FROM: standby"))
	c.Must(rig.Contains(clone.Read(hbaFile), "guest"))
	c.transfer(clone)
}

func TestCloneFallsBackToPrimary(t *testing.T) {
	c := startCluster(t, nil)
	c.Cairn("policy", "set", "snapshot_rate=4MiB")
	p := c.primary()
	p.exec("insert into t values ('a')")
	clone, donor := c.others(p)[0], c.others(p)[1]
	wantCloneOfPrimary := func() {
		t.Helper()
		c.Await("the clone", func() error { return clone.check("/replica") })
		c.Must(rig.Contains(clone.Read("pg/0/data/backup_label.old"), "BACKUP FROM: primary"))
	}

	t.Log("The donor dies.")
	clone.startSlowClone(donor)
	donor.Kill()
	wantCloneOfPrimary()
	donor.start()
	c.awaitRows("a")

	t.Log("The donor hangs.")
	clone.startSlowClone(donor)
	donor.Signal(rig.Agent|rig.Server, syscall.SIGSTOP)
	wantCloneOfPrimary()
	donor.Signal(rig.Agent|rig.Server, syscall.SIGCONT)
	c.awaitRows("a")

	t.Log("The server does not start on the donor's files.")
	p.Write("pg/0/data/extra.conf", "")
	p.Write(confFile, p.Read(confFile)+"include 'extra.conf'\n")
	clone.startSlowClone(donor)
	wantCloneOfPrimary()
}

func TestCloneOfStandbyOutlastsLossOfPrimary(t *testing.T) {
	c := startCluster(t, nil)
	c.Cairn("policy", "set", "snapshot_rate=4MiB")
	p := c.primary()
	p.exec("insert into t values ('a')")
	clone, donor := c.others(p)[0], c.others(p)[1]
	clone.startSlowClone(donor)
	p.exec("insert into t values ('b')")
	p.Kill()
	if next := c.successor(p); next != donor {
		t.Fatalf("%s leads, want the only whole copy, on %s", next.Name, donor.Name)
	}
	donor.exec("insert into t values ('c')")
	p.start()
	c.awaitRows("a,b,c")
}
