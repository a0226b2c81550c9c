//go:build servers

package postgres_test

import (
	"errors"
	"os"
	"regexp"
	"syscall"
	"testing"
)

// startSlowClone deletes the data of a standby, and returns while a donor sends the files.
func (m *machine) startSlowClone(donor *machine) {
	c := m.cluster
	c.Helper()
	m.kill()
	c.must(os.RemoveAll(m.path("pg/0/data")))
	m.start()
	donor.awaitValue("select count(*) from pg_stat_progress_basebackup where backup_streamed > 0", "1")
}

func TestCloneComesFromStandbyOverTLS(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	c.secure, c.tls = true, "on"
	for _, m := range c.machines {
		withTablespaceVolume(m)
		m.start()
	}
	c.create()
	p := c.healthy()
	c.cairn("policy", "set", "snapshot_rate=1MiB")
	p.awaitValue("create tablespace fast location '"+p.mount+"/fast'", "")
	p.exec("create table t (v text) tablespace fast", "insert into t values ('a')")
	p.write(hbaFile, p.read(hbaFile)+"host all guest all reject\n")
	clone, donor := c.others(p)[0], c.others(p)[1]
	c.await("the record of the tablespace", func() error { return contains(clone.read("pg/0/state.json"), "/fast") })
	clone.startSlowClone(donor)

	// The primary shows the progress, and does not keep the WAL that the clone has.
	lagAndReplay := regexp.MustCompile(clone.name + ` +standby +rebuilding .* MiB +\d+ MiB`)
	c.await("the progress", func() error {
		if out, err := c.try("shard", "show", "pg/0"); !lagAndReplay.MatchString(out) {
			return errors.Join(err, errors.New(out))
		}
		return nil
	})
	lsn := p.exec("insert into t values ('b')", "select pg_switch_wal()")
	p.awaitValue("select count(*) from pg_replication_slots where not active and restart_lsn >= '"+lsn+"'", "1")
	c.awaitRows("a,b")
	c.must(contains(clone.read("pg/0/data/backup_label.old"), "BACKUP FROM: standby"))
	c.must(contains(clone.read(hbaFile), "guest"))
	c.transfer(clone)
}

func TestCloneFallsBackToPrimary(t *testing.T) {
	c := startCluster(t, nil)
	c.cairn("policy", "set", "snapshot_rate=4MiB")
	p := c.primary()
	p.exec("insert into t values ('a')")
	clone, donor := c.others(p)[0], c.others(p)[1]
	wantCloneOfPrimary := func() {
		t.Helper()
		c.await("the clone", func() error { return clone.check("/replica") })
		c.must(contains(clone.read("pg/0/data/backup_label.old"), "BACKUP FROM: primary"))
	}

	t.Log("The donor dies.")
	clone.startSlowClone(donor)
	donor.kill()
	wantCloneOfPrimary()
	donor.start()
	c.awaitRows("a")

	t.Log("The donor hangs.")
	clone.startSlowClone(donor)
	donor.signal("", syscall.SIGSTOP)
	wantCloneOfPrimary()
	donor.signal("", syscall.SIGCONT)
	c.awaitRows("a")

	t.Log("The server does not start on the donor's files.")
	p.write("pg/0/data/extra.conf", "")
	p.write(confFile, p.read(confFile)+"include 'extra.conf'\n")
	clone.startSlowClone(donor)
	wantCloneOfPrimary()
}

func TestCloneOfStandbyOutlastsLossOfPrimary(t *testing.T) {
	c := startCluster(t, nil)
	c.cairn("policy", "set", "snapshot_rate=4MiB")
	p := c.primary()
	p.exec("insert into t values ('a')")
	clone, donor := c.others(p)[0], c.others(p)[1]
	clone.startSlowClone(donor)
	p.exec("insert into t values ('b')")
	p.kill()
	if next := c.successor(p); next != donor {
		t.Fatalf("%s leads, want the only whole copy, on %s", next.name, donor.name)
	}
	donor.exec("insert into t values ('c')")
	p.start()
	c.awaitRows("a,b,c")
}
