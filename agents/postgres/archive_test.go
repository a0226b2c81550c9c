//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// withLittleWAL configures the repository, and a server that would remove its WAL at each checkpoint.
func withLittleWAL(m *machine) {
	withRepository(m)
	m.parameters["wal_keep_size"], m.parameters["max_slot_wal_keep_size"] = "0", "64MB"
}

// withCommands configures a repository of plain files.
func withCommands(m *machine) {
	commands := map[string]string{
		"archive": "test ! -e DIR/%f && cp %p DIR/%f.tmp && mv DIR/%f.tmp DIR/%f",
		"fetch":   "test -r DIR || exit 2; cp DIR/%f %p",
		"restore": "cp -aT DIR/$CAIRN_BACKUP $PGDATA",
		"list":    "find DIR -maxdepth 1 -name '*.json' -exec cat {} +",
		"backup": `set -e; started=$(date -Is); name=base$(date +%s)
			bin=$(dirname "$(cut -d ' ' -f 1 $PGDATA/postmaster.opts)")
			$bin/pg_basebackup -D DIR/$name -X none -c fast --no-sync
			sed -n 's/"Timeline"/"timeline"/; s/Start-LSN/start_lsn/; s/End-LSN/stop_lsn/p' DIR/$name/backup_manifest |
			sed "s/}/, \"name\": \"$name\", \"started\": \"$started\", \"finished\": \"$(date -Is)\"}/" \
				> DIR/$name.json`,
	}
	for key, command := range commands {
		commands[key] = strings.ReplaceAll(command, "DIR", m.cluster.repository())
	}
	m.config["backup"] = map[string]any{"commands": commands}
}

// withTablespaceVolume gives each machine its own directory "fast" below the same m.mount.
func withTablespaceVolume(m *machine) {
	if err := exec.Command("unshare", "--mount", "true").Run(); err != nil {
		m.cluster.Skip("SKIPPED: needs the right to mount:", err)
	}
	m.mount = filepath.Join(m.cluster.Dir, "mnt")
	m.cluster.Must(os.MkdirAll(m.mount, 0o755))
	m.byHand("mkdir", m.ownDir("volume")+"/fast")
}

// breakRepository makes the repository unreachable until the result is called.
func (c *cluster) breakRepository() (repair func()) {
	c.Must(os.Chmod(c.repository(), 0))
	return func() { c.Must(os.Chmod(c.repository(), 0o777)) }
}

// writeSegments completes n segments with one row each, and returns their names.
func (m *machine) writeSegments(n int) (names []string) {
	m.cluster.Helper()
	for range n {
		names = append(names, m.exec("insert into t values ('s')", "select pg_walfile_name(pg_switch_wal())"))
	}
	return names
}

// wantRestorable checks that the repository alone yields a number of rows, and that the primary's archiver works.
func (m *machine) wantRestorable(rows int) {
	c := m.cluster
	c.Helper()
	m.archiveAll()
	out, err := m.pgbackrest("verify", "--output=text", "--verbose")
	c.Must(errors.Join(err, rig.Contains(out, "status: ok")))
	if got := c.startPlain(m).exec("select count(*) from t"); got != fmt.Sprint(rows) {
		c.Errorf("the restored table has %s rows, want %d", got, rows)
	}
}

// reclone deletes the data of a standby, and waits for its new copy.
func (m *machine) reclone() {
	c := m.cluster
	c.Helper()
	completions := func() int { return strings.Count(m.Read("pg/agent.log"), "the copy is complete") }
	before := completions()
	m.Kill()
	c.Must(os.RemoveAll(m.Path("pg/0/data")))
	m.start()
	c.Await("a new copy", func() error {
		if completions() == before {
			return errors.New("it is not complete")
		}
		return nil
	})
	c.healthy()
}

func TestStandbyArchivesForPrimaryThatNeverReturns(t *testing.T) {
	c := startCluster(t, withLittleWAL)
	old := c.primary()
	old.backUp()
	repair := c.breakRepository()
	old.writeSegments(10)
	c.awaitProblem("cannot read the repository", "Permission denied")
	lsn := old.exec("checkpoint", "select pg_current_wal_flush_lsn()")
	for _, m := range c.others(old) {
		m.awaitValue("select pg_last_wal_replay_lsn() >= '"+lsn+"'", "t")
		m.awaitValue("show wal_keep_size", "512MB")
		m.exec("checkpoint")
		m.MayFailOver()
		m.Write(confFile, "wrok_mem = 8MB\n") // the first promotion fails, so its timeline stays unused
	}
	old.Kill()
	c.AwaitOutput("events --kind leader-changed", "failover from "+old.Name)
	for _, m := range c.others(old) {
		m.Write(confFile, "")
		m.SignalMatching("postgres: ", syscall.SIGKILL)
	}
	p := c.successor(old)
	c.Must(rig.Contains(p.Read("pg/0/data/pg_wal/00000002.history"), "unused timeline"))
	p.exec("insert into t values ('new')", "checkpoint")
	repair()
	p.wantRestorable(11)
	p.awaitValue("show wal_keep_size", "128MB")
}

// The standby is cloned while the repository is down, so only the former primary has the unarchived segments.
func TestRewoundPrimaryFillsGapInArchive(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	c.machines[0].withoutAgent = true
	for _, m := range c.machines {
		withRepository(m)
		m.start()
	}
	c.create("replicas=2", "witnesses=1")
	old, next := c.awaitPair()
	old.exec("create table t (v text)")
	old.backUp()
	repair := c.breakRepository()
	next.Kill()
	c.Must(os.RemoveAll(next.Path("pg/0/data")))
	segments := old.writeSegments(2)
	next.start()
	c.awaitPair()
	next.SignalMatching("walreceiver", syscall.SIGSTOP)
	old.Signal(rig.Agent, syscall.SIGSTOP) // it must not remove the standby from the in-sync set
	old.exec("set synchronous_commit = local", "insert into t values ('tail')")
	old.Kill()
	next.SignalMatching("walreceiver", syscall.SIGKILL)
	c.successor(old).exec("insert into t values ('new')")
	repair()
	c.awaitProblem("the segments "+segments[0], "were not archived")

	repair = c.breakRepository()
	old.start()
	c.awaitPair()
	old.wantLog("msg=rewinding", 1)
	repair()
	next.wantRestorable(3)
}

func TestDroppedPrimaryStillArchives(t *testing.T) {
	c := startCluster(t, withRepository)
	p := c.primary()
	p.backUp()
	repair := c.breakRepository()
	p.writeSegments(2)
	c.Cairn("shard-group", "drop", "pg", "--yes-delete-all-of", "pg", "--force")
	awaitGone := func(pattern string) {
		t.Helper()
		c.Await("the deletion of "+pattern, func() error {
			if left, _ := filepath.Glob(filepath.Join(c.Dir, "db*", pattern)); len(left) > 0 {
				return fmt.Errorf("got %v", left)
			}
			return nil
		})
	}
	awaitGone("pg/0/state.json")
	repair()
	awaitGone("pg/0/unarchived/*")
	c.startPlain(p).awaitValue("select count(*) from t", "2")

	// The repository now belongs to another database than that of a new group.
	before, err := p.pgbackrest("repo-ls", "--recurse")
	c.Must(err)
	c.create()
	p = c.healthy()
	p.exec("create table t (v text)")
	p.writeSegments(1)
	c.awaitProblem("belongs to another database")
	c.wantRefusal("shard backup create pg/0 --wait", "belongs to another database")
	if after, err := p.pgbackrest("repo-ls", "--recurse"); after != before {
		t.Errorf("the repository has changed (error %v): got\n%s\nwant\n%s", err, after, before)
	}
}

// The command is the one from PostgreSQL's manual, which refuses a file that the archive has.
func TestPlainArchiveCommandSurvivesConflicts(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		m.parameters["archive_mode"] = "on"
		m.parameters["archive_command"] = fmt.Sprintf("test ! -f %s/%%f && cp %%p %[1]s/%%f", m.cluster.repository())
	})
	old := c.primary()
	old.archiveAll()
	repair := c.breakRepository()
	segments := old.writeSegments(2)
	last := old.exec("insert into t values ('a')", "select pg_walfile_name(pg_current_wal_lsn())")
	old.Kill()
	p := c.successor(old)
	p.SignalMatching("archiver", syscall.SIGSTOP)
	repair()
	// The former primary has archived one more segment, and a failed promotion its own version of the last one.
	old.byHand("cp", old.Path("pg/0/data/pg_wal/"+segments[0]), c.repository())
	old.byHand("touch", filepath.Join(c.repository(), last+".partial"))
	p.SignalMatching("archiver", syscall.SIGCONT)
	p.archiveAll()
	for _, name := range segments {
		old.byHand("cmp", old.Path("pg/0/data/pg_wal/"+name), filepath.Join(c.repository(), name))
	}
}

func TestStandbysUseRepository(t *testing.T) {
	c := startCluster(t, withLittleWAL)
	first := c.primary()
	first.backUp()
	p, standby := c.others(first)[0], c.others(first)[1]
	standby.Kill()
	first.writeSegments(1)
	c.Await("the hand-over", func() error {
		_, err := c.Try("shard", "transfer", "pg/0", "--to", p.Name)
		return errors.Join(err, p.check("/primary"))
	})
	p.writeSegments(10)
	p.archiveAll()
	p.awaitValue("show wal_keep_size", "128MB")
	p.exec("checkpoint")

	standby.start()
	c.healthy()
	standby.wantLog("catching up from the archive", 1)
	standby.wantLog("cloning the leader", 1) // when the group was created

	p.Write(hbaFile, p.Read(hbaFile)+"host all guest all reject\n")
	standby.reclone()
	standby.awaitValue("select count(*) from t", "11")
	standby.wantLog("restoring a backup", 1)
	standby.wantLog("cloning the leader", 2)
	standby.wantLog("pgbackrest restore: ", 0)
	c.Must(rig.Contains(standby.Read(hbaFile), "guest"))

	bundles, _ := filepath.Glob(c.repository() + "/backup/pg-0/*F/bundle/1")
	c.Must(os.Truncate(bundles[0], 100))
	first.reclone()
	first.wantLog("pgbackrest restore: ", 1)
	c.transfer(standby)
}

// The machines also have their own files for pgBackRest.
func TestCloneFromBackupWithTablespace(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		withRepository(m)
		m.Write("own.conf", fmt.Sprintf("[global]\nrepo1-path=%s\nrepo1-bundle=y\nlock-path=%s\nlog-level-file=off\n"+
			"start-fast=y\ndelta=y\n[main]\npg1-path=/old\n", m.cluster.repository(), m.Path("pg/lock")))
		m.config["backup"] = map[string]any{
			"pgbackrest": map[string]any{"config": m.Path("own.conf"), "stanza": "main"},
		}
		withTablespaceVolume(m)
	})
	p := c.primary()
	standby := c.others(p)[0]
	p.awaitValue("create tablespace fast location '"+p.mount+"/fast'", "")
	p.exec("alter table t set tablespace fast", "insert into t values ('a')")
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	standby.reclone()
	c.Must(rig.Contains(standby.Read("pg/0/data/backup_label.old"), "pgBackRest"))
	p.exec("insert into t values ('b')")
	c.awaitRows("a,b")
}

func TestBackupThroughCommands(t *testing.T) {
	c := startCluster(t, withCommands)
	p := c.primary()
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	p.exec("insert into t values ('a')")
	labels, _ := filepath.Glob(c.repository() + "/base*/backup_label")
	label, err := os.ReadFile(labels[0])
	c.Must(err)
	standby := c.others(p)[0]
	standby.reclone()
	c.Must(rig.Contains(standby.Read("pg/0/data/backup_label.old"), string(label)))

	// This backup can be restored, but its server does not start.
	c.Must(os.WriteFile(labels[0], []byte("damaged"), 0o600))
	standby.reclone()
	standby.wantLog("restoring a backup", 2)
	c.awaitRows("a")

	c.Cairn("shard-group", "drop", "pg", "--yes-delete-all-of", "pg", "--force")
	c.create()
	c.awaitProblem("belongs to another database")
	c.healthy().awaitValue("show archive_command", "")
}

func TestDatabaseOutlastsFullAndHangingRepository(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	mount := exec.Command("mount", "-t", "tmpfs", "-o", "size=32m", "tmpfs", c.repository())
	if _, err := rig.Output(mount); err != nil {
		t.Skip("SKIPPED: needs the right to mount:", err)
	}
	c.Cleanup(func() { c.Must(exec.Command("umount", "--lazy", c.repository()).Run()) })
	for _, m := range c.machines {
		withRepository(m)
		m.start()
	}
	c.create()
	old := c.healthy()
	old.exec("create table t (v text)")
	old.backUp()

	filler := filepath.Join(c.repository(), "filler")
	if err := os.WriteFile(filler, make([]byte, 32<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("got %v, want a full disk", err)
	}
	old.writeSegments(1)
	c.awaitProblem("archive_command fails", "No space left")

	// Each command blocks when it opens this pipe.
	info := filepath.Join(c.repository(), "archive/pg-0/archive.info")
	c.Must(os.Rename(info, info+".saved"))
	old.byHand("mkfifo", info)
	p := c.others(old)[0]
	c.transfer(p)
	p.writeSegments(1)

	c.Must(errors.Join(os.Remove(filler), os.Rename(info+".saved", info)))
	for _, m := range c.machines {
		m.SignalMatching("pgbackrest\x00", syscall.SIGKILL)
	}
	p.wantRestorable(2)
}

// A server sends the end of a timeline from the segment of the next one. If a second promotion falls into that segment,
// a server that archives renames the file, and can no longer send it.
func TestStandbyThatMissedTwoPromotionsInOneSegmentCatchesUp(t *testing.T) {
	c := startCluster(t, withRepository)
	absent := c.promoteTwiceInOneSegment()
	absent.start()
	c.awaitRows("a,b")
}

// The primary still has that segment under the name of the current timeline. The standby must fetch it nevertheless.
func TestStandbyFetchesSegmentWithTwoPromotions(t *testing.T) {
	c := startCluster(t, withRepository)
	absent := c.promoteTwiceInOneSegment()
	c.primary().archiveAll()
	absent.start()
	c.awaitRows("a,b")
	absent.wantLog("catching up from the archive", 1)
	absent.wantLog("cloning the leader", 1) // when the group was created
}

// A backup leads only to the start of that segment, which the archive does not have yet.
func TestCloneFromBackupPassesSegmentWithTwoPromotions(t *testing.T) {
	c := startCluster(t, withRepository)
	c.primary().backUp()
	absent := c.promoteTwiceInOneSegment()
	absent.start()
	c.awaitRows("a,b")
	absent.wantLog("restoring a backup", 1)
}

// promoteTwiceInOneSegment inserts the row a, kills a standby, promotes two others, and inserts the row b. It returns
// that standby.
func (c *cluster) promoteTwiceInOneSegment() (absent *machine) {
	first := c.primary()
	second, absent := c.others(first)[0], c.others(first)[1]
	first.exec("insert into t values ('a')")
	first.archiveAll()
	absent.Kill()
	c.Await("the hand-over", func() error {
		_, err := c.Try("shard", "transfer", "pg/0", "--to", second.Name)
		return errors.Join(err, second.check("/primary"), first.check("/replica"))
	})
	second.killPostmaster()
	c.AwaitOutput("events --kind leader-changed", "failover from "+second.Name)
	p := c.primary()
	p.exec("insert into t values ('b')")
	c.Must(rig.Contains(p.exec("select string_agg(name, ' ') from pg_ls_waldir() where name like '00000002%'"),
		".partial"))
	return absent
}
