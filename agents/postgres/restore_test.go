//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

const sqlAllRows = "select coalesce(string_agg(v, ',' order by v), '') from t"

// present returns the present time as the target of a restore.
func present() string { return time.Now().UTC().Format(time.RFC3339Nano) }

// tryRestore restores shard 0 as soon as it has a primary, and waits for the result.
func (c *cluster) tryRestore(flags ...string) (string, error) {
	c.primary()
	return c.Try(append([]string{"shard", "restore", "pg/0", "--wait"}, flags...)...)
}

func (c *cluster) restore(flags ...string) {
	c.Helper()
	if out, err := c.tryRestore(flags...); err != nil {
		c.Fatalf("%v\n%s", err, out)
	}
}

// wantFailedRestore checks that a restore fails for a reason, and leaves the primary and the disks as they were.
func (c *cluster) wantFailedRestore(flags string, reasons ...string) {
	c.Helper()
	p := c.primary()
	postmaster, rows := p.postmaster(), p.exec(sqlAllRows)
	out, err := c.tryRestore(strings.Fields(flags)...)
	if err == nil {
		c.Fatalf("restore %s has succeeded:\n%s", flags, out)
	}
	c.Log(err)
	c.Must(rig.Contains(out+err.Error(), reasons...))
	p.wantPrimary(postmaster, "after restore "+flags)
	p.awaitValue(sqlAllRows, rows)
	for _, m := range c.machines {
		m.awaitFiles("*/*/*.cairn-staged", 0)
	}
}

// awaitFiles waits until n files match a pattern, and returns them.
func (m *machine) awaitFiles(pattern string, n int) (paths []string) {
	m.cluster.Helper()
	m.cluster.Await(pattern+" on "+m.Name, func() error {
		paths, _ = filepath.Glob(m.Path(pattern))
		if len(paths) != n {
			return fmt.Errorf("got %v, want %d", paths, n)
		}
		return nil
	})
	return paths
}

// listRepository returns the name, size and time of everything in the repository.
func (c *cluster) listRepository() string {
	var list strings.Builder
	c.Must(filepath.Walk(c.repository(), func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			fmt.Fprintln(&list, path, info.Size(), info.ModTime())
		}
		return err
	}))
	return list.String()
}

//test:ci
func TestRestorePage(t *testing.T) {
	c := startCluster(t, withRepository)
	p := c.primary()
	p.backUp()
	p.exec("insert into t values ('a')")
	// At the target, a lock prevents all logins, and the agents have another password.
	locker := p.session()
	_, err := query(locker, "alter role cairn password 'former'", "begin", "lock pg_class")
	c.Must(err)
	early := present()
	_, err = query(locker, "commit", "alter role cairn password $$"+password+"$$", "insert into t values ('b')")
	c.Must(err)
	late := present()
	p.exec("drop table t")
	absent := c.others(c.healthy())[0]
	absent.Kill()
	c.AwaitOutput("node ls", "suspect")

	page := c.openPage("how-to/postgres/restore.md", p, "2026-03-01T14:05:00Z", early, "2026-03-01T14:20:00Z", late)
	c.MayReportLoss()
	page.next(nil, "Each copy restores backup", "goes back by")
	p.awaitFiles("pg/0/data.*", 0)
	page.next(nil)
	c.primary().exec("insert into t values ('c')")
	absent.start() // its WAL is longer than that of the restored copies
	c.awaitRows("a,c")
	for _, m := range c.machines {
		m.awaitFiles("pg/0/data.cairn-kept-*/PG_VERSION", 1)
	}
	page.next(nil) // the target is on the branch that the first restore has abandoned
	c.awaitRows("a,b")
	c.Must(c.Violations(patience))
	c.MayLose("c") // the last block deletes the kept data
	page.next(nil)
	c.machines[0].awaitFiles("pg/0/data.*", 0)
}

//test:ci
func TestDisasterPage(t *testing.T) {
	lost := startCluster(t, withRepository)
	p := lost.primary()
	p.exec("insert into t values ('a')")
	// An adopted server may have these lines, and so may its backups.
	p.Write("pg/0/data/postgresql.conf", p.Read("pg/0/data/postgresql.conf")+"recovery_target_xid = ''\n"+
		"archive_mode = on\narchive_command = 'cp %p "+lost.repository()+"'\n")
	p.backUp()
	p = lost.others(p)[0]
	lost.transfer(p)
	p.exec("insert into t values ('b')")
	p.archiveAll()
	lost.MayLoseAll()
	for _, m := range append(lost.others(p), p) { // the primary dies last, so that no standby begins another timeline
		m.Kill()
		lost.Must(os.RemoveAll(m.Dir))
	}
	before := lost.listRepository()
	wantUnchanged := func(by string) {
		if after := lost.listRepository(); after != before {
			t.Fatalf("%s has changed the repository from\n%s\nto\n%s", by, before, after)
		}
	}

	trial := newCluster(t, 1)
	m := trial.machines[0]
	m.config["restore_from"] = lost.backupSection()
	m.start()
	trial.AwaitOutput("node ls", "db1")
	page := trial.openPage("how-to/postgres/test-restore.md", m)
	trial.MayReportLoss()
	page.next(nil)
	m.awaitValue(sqlAllRows, "a,b")
	m.exec("insert into t values ('trial')", "select pg_switch_wal()")
	m.awaitValue("show archive_mode", "off")
	trial.wantFailedRestore("--to-time "+present(), "the archive ends at", "choose an earlier target")
	trial.MayLose("trial")
	page.next(nil)
	m.awaitFiles("pg/0/data", 0)
	m.Kill()
	wantUnchanged("a test restore")

	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.config["backup"] = lost.backupSection()
		m.Write("password", "the former one was lost")
	}
	page = c.openPage("how-to/postgres/disaster.md", c.machines[0])
	page.next(func(name, _ string) { c.machines[name[len("db")]-'1'].start() })
	c.AwaitOutput("node ls", "db1", "db2", "db3")
	page.next(nil, "full")
	c.wantRefusal("shard restore pg/0 --latest", "belongs to another database")
	wantUnchanged("the empty database")
	c.MayReportLoss()
	page.next(nil)
	c.primary().exec("insert into t values ('c')")
	c.awaitRows("a,b,c")
	c.primary().archiveAll()
	c.startPlain(c.primary()).awaitValue(sqlAllRows, "a,b,c") // the old backup leads to the new commits
	page.next(nil)
}

func TestRestoreRefusesBadInput(t *testing.T) {
	c := startCluster(t, withRepository)
	p := c.primary()
	c.wantFailedRestore("--latest", "has no backup")
	p.backUp()
	c.wantFailedRestore("--to-time 2020-01-01T00:00:00Z", "before the end of the first backup", "choose a target after")
	c.wantFailedRestore("--to-lsn 0/1000", "before the end of the first backup")
	c.wantFailedRestore("--to-time 2999-01-01T00:00:00Z", "in the future")
	c.wantFailedRestore("--to-lsn 99/0", "after the end of the WAL")
	c.wantFailedRestore("--latest --option fast=true", "unknown option")
	c.Must(os.Chmod(c.repository(), 0))
	c.wantFailedRestore("--latest", "cannot read the repository")
	c.Must(os.Chmod(c.repository(), 0o777))

	segment := p.exec("insert into t values ('a')", "select pg_walfile_name(pg_current_wal_lsn())")
	p.archiveAll()
	c.Must(os.Remove(p.awaitFiles("../repository/archive/*/*/*/"+segment+"-*", 1)[0]))
	c.wantFailedRestore("--latest", "the archive has a gap", "--to-lsn")
	c.wantFailedRestore("--to-time "+present(), "the archive has a gap", "--to-lsn")
	c.wantFailedRestore("--to-lsn "+p.exec("select pg_current_wal_lsn()"), "the archive has a gap")
}

func TestRestoreLeavesRoomForRunningServer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	m := c.machines[0]
	disk := m.ownDir("pg")
	mount := exec.Command("mount", "-t", "tmpfs", "-o", "size=300m,mode=700", "tmpfs", disk)
	if _, err := rig.Output(mount); err != nil {
		t.Skip("SKIPPED: needs the right to mount:", err)
	}
	c.Cleanup(func() { c.Must(exec.Command("umount", "--lazy", disk).Run()) })
	c.Must(exec.Command("chown", superuser(), disk).Run())
	// Of the 80 MiB that will be free, 30 are reserved. So another segment of 16 MiB fits only beside 34 MiB.
	tool, overdrawn := filepath.Join(c.Dir, "pgbackrest"), filepath.Join(disk, "overdrawn")
	c.Must(os.WriteFile(tool, []byte(`#!/bin/sh
		case $PWD in *.cairn-staged) [ $(du -sm . | cut -f 1) -le 34 ] || touch `+overdrawn+`; esac
		exec pgbackrest "$@"`), 0o755))
	section := c.backupSection()
	section["pgbackrest"].(map[string]any)["cmd"] = tool
	m.config["backup"] = section
	m.start()
	c.create("replicas=1")
	c.primary().exec("create table t (v text)")
	m.backUp()
	leaveFree := func(megabytes int64) {
		var space syscall.Statfs_t
		c.Must(errors.Join(os.RemoveAll(m.Path("pg/ballast")), syscall.Statfs(disk, &space)))
		size := int64(space.Bavail)*int64(space.Bsize) - megabytes<<20
		c.Must(os.WriteFile(m.Path("pg/ballast"), make([]byte, size), 0o600))
	}
	leaveFree(40)
	c.wantFailedRestore("--latest", "the restore needs", "make room")
	leaveFree(80) // enough for the backup, but not for its WAL
	c.wantFailedRestore("--latest", "would fill the disk")
	if _, err := os.Stat(overdrawn); err == nil {
		t.Error("the restore has fetched WAL into the space that is reserved for the running server")
	}
	m.exec("insert into t values ('a')")
	m.awaitFiles("pg/0/data.*", 0)
	c.wantDrill("", 3, `switchover +inapplicable.*\nrestore +skipped.*make room`)
}

// The agents die during the replay, and the shard commits more before the switch.
func TestRestoreResumesWithWitnessAndObserver(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4)
	c.machines[0].withoutAgent = true
	gate, tool := filepath.Join(c.Dir, "gate"), filepath.Join(c.Dir, "pgbackrest")
	c.Must(os.WriteFile(tool, []byte(`#!/bin/sh
		case $PWD in *.cairn-staged) while [ -e `+gate+` ]; do sleep 0.1; done; esac
		exec pgbackrest "$@"`), 0o755))
	for _, m := range c.machines {
		section := c.backupSection()
		section["pgbackrest"].(map[string]any)["cmd"] = tool
		m.config["backup"] = section
		m.start()
	}
	c.create("replicas=2", "witnesses=1", "observers=1")
	copies := c.machines[1:]
	awaitRows := func(want string) {
		for _, m := range copies {
			c.Await(m.Name, func() error { return m.check("/health") })
			m.awaitValue(sqlAllRows, want)
		}
	}
	c.primary().exec("create table t (v text)", "insert into t values ('a')")
	awaitRows("a")
	c.primary().backUp()
	c.Must(os.WriteFile(gate, nil, 0o644))
	c.Cairn("shard", "restore", "pg/0", "--latest")
	c.machines[0].awaitFiles("../*/pg/0/data.cairn-staged/postmaster.pid", 1)
	for _, m := range copies {
		m.Signal(rig.Agent, syscall.SIGKILL)
	}
	c.primary().exec("insert into t values ('b')")
	c.Must(os.Remove(gate))
	c.machines[0].awaitFiles("../*/pg/0/data.cairn-staged", 3) // the first copy has reached the end of the archive
	c.primary().exec("insert into t values ('c')")
	for _, m := range copies {
		m.awaitFiles("pg/0/data.cairn-kept-*", 1)
		m.wantLog("restoring a backup", 1)
	}
	c.primary().exec("insert into t values ('d')")
	awaitRows("a,b,c,d")
}

func TestRestoreWithTablespaces(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	m := c.machines[0]
	withRepository(m)
	m.start()
	c.create("replicas=1")
	c.primary().backUp()
	location := m.ownDir("volume") + "/fast"
	m.byHand("mkdir", location)
	before := m.exec("create table t (v text)", "select pg_current_wal_lsn()")
	m.exec("create tablespace fast location '"+location+"'", "alter table t set tablespace fast",
		"insert into t values ('a')")
	after := present()
	c.wantFailedRestore("--to-time "+after, "was created after backup")

	// Once the location is free, the replay may create the tablespace.
	c.restore("--to-lsn", before)
	m.awaitValue(sqlAllRows, "")
	c.restore("--to-time", after)
	m.awaitValue(sqlAllRows, "a")

	c.Cairn("shard", "backup", "create", "pg/0", "--wait") // before the first checkpoint of the new timeline
	target := m.exec("insert into t values ('b')", "select pg_current_wal_lsn()")
	m.exec("insert into t values ('c')")
	c.restore("--to-lsn", target)
	m.awaitValue(sqlAllRows, "a,b")
	m.awaitValue("select pg_tablespace_location(oid) from pg_tablespace where spcname = 'fast'", location)

	former := *m
	former.port = 6500
	m.byHand("pg_ctl", "start", "-D", m.awaitFiles("pg/0/data.cairn-kept-*", 3)[2], "-l", os.DevNull, "-o", "-p 6500")
	former.awaitValue(sqlAllRows, "a,b,c")
}

// The target is in the last segment of a timeline, which the archive has only under the name of the next one.
func TestRestoreThroughCommandsToJustBeforeFailover(t *testing.T) {
	c := startCluster(t, withCommands)
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	p := c.primary()
	target := p.exec("insert into t values ('a')", "select pg_current_wal_lsn()")
	p.exec("insert into t values ('b')")
	p.Kill()
	c.successor(p).exec("insert into t values ('c')")
	p.start()
	c.healthy()
	c.restore("--to-lsn", target)
	c.primary().exec("insert into t values ('d')")
	c.awaitRows("a,d")
	c.restore("--latest")
	c.awaitRows("a,d")
}

func TestRestoreAfterAllCopiesLostTheirData(t *testing.T) {
	c := startCluster(t, withRepository)
	p := c.primary()
	p.backUp()
	p.exec("insert into t values ('a')")
	p.archiveAll()
	for _, m := range c.machines {
		m.Kill()
	}
	for _, m := range c.machines {
		c.Must(os.RemoveAll(m.Path("pg/0/data")))
		m.start()
	}
	c.AwaitOutput("shard restore pg/0 --latest --dry-run", "would start")
	c.Cairn("shard", "restore", "pg/0", "--latest")
	c.awaitRows("a")
}

// Commands do not report the newest segment, so a gap looks like the end of the archive.
func TestLatestWithoutDataNeedsConsentIfEndOfArchiveIsUnknown(t *testing.T) {
	c, m := startAlone(t, withCommands)
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	var segments []string
	for _, row := range []string{"a", "b", "c"} {
		segments = append(segments,
			m.exec("insert into t values ('"+row+"')", "select pg_walfile_name(pg_current_wal_lsn())"))
		m.archiveAll()
	}
	m.Kill()
	c.Must(os.RemoveAll(m.Path("pg/0/data")))
	c.Must(os.Remove(filepath.Join(c.repository(), segments[1])))
	m.start()
	const consent = "--option assume-complete=true"
	c.AwaitOutput("shard restore pg/0 --to-time "+present()+" --dry-run", "would start")
	c.wantRefusal("shard restore pg/0 --latest", consent)
	c.MayLose("b", "c")
	c.AwaitOutput("shard restore pg/0 --latest --dry-run "+consent, "Warning: the replay ends at the first missing")
	c.Cairn(strings.Fields("shard restore pg/0 --latest --wait " + consent)...)
	m.awaitValue(sqlAllRows, "a")
}
