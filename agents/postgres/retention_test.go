//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/loopdisk"
	"github.com/cairndb/cairn/internal/rig"
)

func (m *machine) freeMiB() int64 {
	var disk syscall.Statfs_t
	m.cluster.Must(syscall.Statfs(m.Path("pg"), &disk))
	return int64(disk.Bavail) * int64(disk.Bsize) >> 20
}

func (m *machine) mountForServer(name string, mib int64) {
	m.Mount(name, mib)
	m.cluster.Must(exec.Command("chown", superuser(), m.Path(name)).Run())
}

func (m *machine) mountSmallDisk() { m.mountForServer("pg", 2048) }

// leaveFree shrinks the disk of mountSmallDisk, once. Unlike a large file, this takes no memory.
func (m *machine) leaveFree(mib int64) {
	size := fmt.Sprintf("remount,size=%dm", 2048-m.freeMiB()+mib)
	m.cluster.Must(exec.Command("mount", "-o", size, m.Path("pg")).Run())
}

func TestStandbyWithFullDiskStreamsAgain(t *testing.T) {
	c := startCluster(t, (*machine).mountSmallDisk)
	p := c.primary()
	full := c.others(p)[0]
	p.writeSegments(6)
	p.exec("checkpoint", "insert into t values ('a')")
	full.awaitValue("select count(*) from t", "7")
	full.exec("checkpoint")
	full.Signal(rig.Agent, syscall.SIGSTOP) // the disk fills faster than the agent reacts
	full.leaveFree(4)
	p.writeSegments(3)
	full.Signal(rig.Agent, syscall.SIGCONT)
	full.awaitValue("select count(*) from t", "10")
	full.killPostmaster() // the remaining WAL must suffice for a restart
	p.exec("insert into t values ('b')")
	full.awaitValue("select count(*) from t", "11")
}

// The archive is down, and all disks have less room than the quarter that a standby may fill with unarchived WAL.
//
//test:ci
func TestStandbysOutlastFullDiskOfPrimary(t *testing.T) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.mountSmallDisk()
		m.parameters["archive_mode"], m.parameters["archive_command"] = "on", "test ! -e "+c.Dir+"/down"
		m.start()
	}
	c.create()
	old := c.healthy()
	old.exec("create table t (v text)")
	old.archiveAll()
	for _, m := range c.machines {
		m.leaveFree(200)
	}
	c.Must(os.WriteFile(c.Dir+"/down", nil, 0o644))
	rows := 0
	for ; old.freeMiB() >= 32; rows++ {
		old.writeSegments(1)
		for _, m := range c.others(old) {
			m.awaitValue("select count(*) from t", fmt.Sprint(rows+1))
			c.Await("room on "+m.Name, func() error {
				if free := m.freeMiB(); free < 80 {
					return fmt.Errorf("got %d MiB, and %d MiB on the primary", free, old.freeMiB())
				}
				return nil
			})
		}
	}
	c.awaitProblem("no room for the WAL that the archive lacks")
	t.Logf("free MiB: %d on the primary, %d on a standby", old.freeMiB(), c.others(old)[0].freeMiB())
	old.MayFailOver()
	for err := error(nil); err == nil; { // until the primary crashes
		_, err = old.query("select pg_logical_emit_message(true, 'test', '')", "select pg_switch_wal()")
	}
	p := c.successor(old)
	p.exec("insert into t values ('new')")
	p.awaitValue("select count(*) from t", fmt.Sprint(rows+1))
}

// The present WAL segment has room for all that the test writes, so the full disk does not crash the server.
func TestPrimaryWithFullDiskLeadsUntilStandbyCanTakeOver(t *testing.T) {
	c := startCluster(t, (*machine).mountSmallDisk)
	old := c.primary()
	postmaster, session := old.postmaster(), old.session()
	old.writeSegments(1)
	old.exec("insert into t values ('a')", "create table empty (v text)")
	for _, m := range c.others(old) {
		m.awaitValue("select count(*) from empty", "0")
		m.exec("select pg_wal_replay_pause()")
		c.awaitProblem("pg/0 on " + m.Name + ": cannot take over")
	}
	old.Write("pg/block", "x")
	old.leaveFree(4)
	c.Must(loopdisk.Fill(old.Path("pg/ballast")))
	if _, err := query(session, "insert into empty values ('b')"); err == nil {
		t.Fatal("a table has grown on a full disk")
	}
	// A checkpoint now fails without a crash: its small files find a block, but the new page of pg_subtrans does not.
	_, err := query(session, "do $$ begin for i in 1..3000 loop perform txid_current(); rollback; end loop; end $$")
	c.Must(err)
	c.Must(os.Remove(old.Path("pg/block")))
	c.AwaitOutput("shard show pg/0", "is full, but no other copy can take over yet")
	old.wantPrimary(postmaster, "a full disk without a successor")
	old.MayFailOver()

	for _, m := range c.others(old) {
		m.exec("select pg_wal_replay_resume()")
	}
	next := c.successor(old)
	next.exec("insert into empty values ('b')")
	next.awaitValue("select count(*) from t", "2")
	c.Must(os.RemoveAll(old.Path("pg/ballast")))
	old.awaitValue("select v from empty", "b")
	c.healthy()
}
