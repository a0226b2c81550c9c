//go:build servers

package postgres_test

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// promoteByHand promotes a standby whose agent is gone, and returns when its archiver has had its last chance.
func (m *machine) promoteByHand() {
	m.byHand("pg_ctl", "promote", "-D", m.Path("pg/0/data"))
	m.byHand("pg_ctl", "stop", "-D", m.Path("pg/0/data"))
}

// archiveForeignTimeline starts the last backup by hand, and archives the timeline after that of the primary m.
func (m *machine) archiveForeignTimeline(segments int) {
	plain := m.cluster.startPlain(m)
	names := plain.writeSegments(segments)
	for _, name := range append(names, names[0][:8]+".history") {
		_, err := m.pgbackrest("archive-push", plain.Path("data/pg_wal/"+name))
		m.cluster.Must(err)
	}
	plain.Kill()
}

//test:ci
func TestServerPromotedByHandDoesNotArchive(t *testing.T) {
	for name, configure := range map[string]func(*machine){
		"repository": withRepository,
		"plain": func(m *machine) {
			m.parameters["archive_mode"], m.parameters["archive_command"] = "on", "cp %p "+m.cluster.repository()
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := startCluster(t, configure)
			p := c.primary()
			p.archiveAll()
			c.awaitProblem("No problems found")
			foreign := p.exec("select upper(lpad(to_hex(" + p.nextTimeline() + "), 8, '0'))")
			wantNoForeignFile := func(server string) {
				c.Must(filepath.WalkDir(c.repository(), func(_ string, e fs.DirEntry, err error) error {
					if err == nil && strings.HasPrefix(e.Name(), foreign) {
						return fmt.Errorf("%s has archived %s", server, e.Name())
					}
					return nil // the primary renames its temporary files
				}))
			}
			standby := c.others(p)[0]
			standby.StopNode(syscall.SIGKILL)
			standby.Signal(rig.Agent, syscall.SIGKILL)
			standby.promoteByHand()
			wantNoForeignFile("the standby")

			p.Kill()
			c.Await("the postmaster to be reaped", func() error {
				if syscall.Kill(p.postmaster(), 0) == nil {
					return os.ErrExist
				}
				return nil
			})
			p.byHand("pg_ctl", "start", "-D", p.Path("pg/0/data"), "-l", p.Path("pg/0/server.log"))
			p.promoteByHand()
			wantNoForeignFile("the former primary")
		})
	}
}

//test:ci
func TestRestoreIgnoresForeignTimeline(t *testing.T) {
	c, m := startAlone(t, withRepository)
	m.backUp()
	m.archiveForeignTimeline(1)
	m.exec("insert into t values ('a')")
	target := present()
	m.exec("insert into t values ('b')")
	c.restore("--latest")
	if got := c.primary().exec(sqlAllRows); got != "a,b" {
		t.Fatalf("got the rows %q, want a,b", got)
	}
	c.restore("--to-time", target)
	m.awaitValue(sqlAllRows, "a")
}

func TestHandOverSkipsForeignTimeline(t *testing.T) {
	c := startCluster(t, withRepository)
	old := c.primary()
	old.backUp()
	old.archiveForeignTimeline(3)
	foreign := old.nextTimeline()
	p := c.others(old)[0]
	c.awaitProblem("another server has archived timeline")
	c.transfer(p)
	if p.exec("select "+p.nextTimeline()+" - 1") == foreign {
		t.Fatalf("the new primary has timeline %s, like the other server", foreign)
	}
	p.exec("insert into t values ('a')")
	p.archiveAll()
	c.awaitProblem("No problems found")
	c.restore("--latest")
	c.awaitRows("a")
}

// The election comes before any agent has seen the foreign timeline.
func TestArchiveOutlastsFailoverToForeignTimeline(t *testing.T) {
	c, m := startAlone(t, withRepository)
	m.backUp()
	m.Kill()
	m.archiveForeignTimeline(2)
	m.start()
	c.primary().exec("insert into t values ('a')")
	m.writeSegments(2)
	c.awaitProblem("another server has used their names")
	c.wantFailedRestore("--latest")
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.awaitProblem("No problems found")
	c.restore("--latest")
	m.awaitValue(sqlAllRows, "a,s,s")
}

// The tool reports success for segments that it drops, as pgBackRest does with archive-push-queue-max.
//
//test:ci
func TestRestoreToLatestRefusesShortArchive(t *testing.T) {
	c, m := startAlone(t, func(m *machine) {
		withCommands(m)
		commands := m.config["backup"].(map[string]any)["commands"].(map[string]string)
		drop, resume := m.ownDir("faults")+"/drop", m.Path("faults/resume")
		commands["archive"] = "test -e " + drop + " && exit 0; " + commands["archive"]
		commands["restore"] += " && touch " + drop + " && until test -e " + resume + "; do sleep 0.1; done"
	})
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	result := make(chan error, 1)
	go func() {
		out, err := c.tryRestore("--latest")
		result <- rig.Contains(fmt.Sprint(out, err), "but the database has reached", "the shard keeps its data")
	}()
	m.awaitFiles("faults/drop", 1)
	m.exec("insert into t values ('a')")
	m.Write("faults/resume", "")
	err := <-result
	if got := c.primary().exec(sqlAllRows); got != "a" || err != nil {
		t.Fatalf("got the rows %q, want the acknowledged row a: %v", got, err)
	}
	c.wantFailedRestore("--latest", "but the database has reached") // this time, the primary is not stopped
}

func TestRestoreWithoutPrimaryRefusesToLoseCommits(t *testing.T) {
	c, m := startAlone(t, func(m *machine) {
		withRepository(m)
		m.parameters["archive_timeout"] = "1h"
	})
	m.exec("insert into t values ('archived')")
	m.backUp()
	m.exec("insert into t values ('late')")
	m.Kill()
	c.Must(os.RemoveAll(m.Path("pg/0/data/pg_twophase"))) // the server cannot start any more
	m.start()
	c.AwaitOutput("shard restore pg/0 --latest --dry-run", "would start")
	out, err := c.Try("shard", "restore", "pg/0", "--latest", "--wait")
	c.Must(rig.Contains(fmt.Sprint(out, err), "but the database has reached", "--to-lsn "))
	_, advice, _ := strings.Cut(fmt.Sprint(out, err), "--to-lsn ")
	lsn, _, _ := strings.Cut(advice, ";")
	c.Cairn("shard", "restore", "pg/0", "--to-lsn", lsn, "--wait")
	m.awaitValue(sqlAllRows, "archived")
}
