//go:build servers

package postgres_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// withRepository configures a machine for the pgBackRest repository of its cluster.
func withRepository(m *machine) { m.config["backup"] = m.cluster.backupSection() }

// backupSection returns the section of an agent's file that selects the cluster's repository.
func (c *cluster) backupSection() map[string]any {
	needPgBackRest(c.T)
	return map[string]any{"pgbackrest": map[string]any{
		"repo1-path": c.repository(), "repo1-retention-full": 9, "repo1-bundle": "y", "compress-type": "lz4",
	}}
}

func needPgBackRest(t *testing.T) { needTool(t, "pgbackrest", "pgBackRest 2.55") }

// repository returns a directory that all machines share.
func (c *cluster) repository() string {
	dir := filepath.Join(c.Dir, "repository")
	if err := os.Mkdir(dir, 0o777); !os.IsExist(err) {
		c.Must(errors.Join(err, os.Chmod(dir, 0o777)))
	}
	return dir
}

// pgbackrest runs a command for the stanza of shard 0, as the user of the servers.
func (m *machine) pgbackrest(args ...string) (string, error) {
	args = append([]string{"pgbackrest", "--config=" + m.Path("pg/backup/pgbackrest.conf"), "--stanza=pg-0"}, args...)
	if os.Geteuid() == 0 {
		args = append([]string{"runuser", "-u", "postgres", "--"}, args...)
	}
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir = "/"
	return rig.Output(cmd)
}

// backUp takes a full backup of the primary m.
func (m *machine) backUp() {
	m.cluster.Helper()
	m.archiveAll()
	_, err := m.pgbackrest("backup", "--type=full", "--pg1-path="+m.Path("pg/0/data"),
		"--pg1-socket-path="+m.Path("pg"), fmt.Sprint("--pg1-port=", m.port))
	m.cluster.Must(err)
}

// archiveAll waits until the archive has all that was written so far. m is the primary.
func (m *machine) archiveAll() {
	m.cluster.Helper()
	lsn, err := strconv.ParseUint(m.exec("select pg_switch_wal() - '0/0'"), 10, 64)
	m.cluster.Must(err)
	m.cluster.Await("the archive", func() error {
		var progress struct {
			Next uint64
			Gaps []any
		}
		text := m.Read("pg/0/data/pg_replslot/cairn-archive.json")
		if json.Unmarshal([]byte(text), &progress) != nil || progress.Next < lsn || len(progress.Gaps) > 0 {
			return fmt.Errorf("got %s, want no gap before %d", text, lsn)
		}
		return nil
	})
}

// startPlain restores the last backup with pgBackRest alone, and starts it on a machine that has no agent.
func (c *cluster) startPlain(from *machine) *machine {
	c.Helper()
	m := c.outsider("plain", 99)
	data := filepath.Join(m.ownDir("."), "data")
	_, err := from.pgbackrest("restore", "--pg1-path="+data)
	c.Must(err)
	m.byHand("pg_ctl", "start", "-D", data, "-l", m.Path("log"), "-o", "-p 6432 -h "+m.IP+" -k "+m.Dir)
	m.awaitValue("select pg_is_in_recovery()", "f")
	return m
}

func TestBackupStartsAsPlainPostgreSQL(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		withRepository(m)
		m.parameters["max_connections"], m.parameters["shared_preload_libraries"] = 120, "pg_stat_statements"
	})
	p := c.primary()
	// ALTER SYSTEM rewrites postgresql.auto.conf. That must not unfence the server, even before the agent reacts.
	const fencing = `select string_agg(setting, ' ' order by name) from pg_file_settings
		where applied and name in ('cairn.lease_file', 'synchronous_standby_names', 'shared_preload_libraries')`
	before := p.exec(fencing)
	if after := p.exec("alter system set work_mem = '7MB'", fencing); after != before {
		t.Fatalf("after ALTER SYSTEM: got %q, want %q", after, before)
	}
	p.Write(confFile, p.Read(confFile)+"synchronous_standby_names = former\narchive_mode = on\n")
	c.Await("the agent's upkeep", func() error {
		return rig.Contains(p.Read("pg/0/data/postgresql.auto.conf"), "include")
	})
	c.openPage("how-to/postgres/back-up.md", p).next(nil /* systemctl */, "full")
	c.Cairn("shard", "backup", "create", "pg/0", "--incremental", "--wait")
	c.AwaitOutput("shard backup ls pg/0", "incremental")
	p.exec("insert into t values ('archived')")
	p.archiveAll()

	plain := c.startPlain(p)
	plain.exec("insert into t values ('new')")
	plain.awaitValue("select string_agg(v, ',' order by v) from t", "archived,new")
	for name, want := range map[string]string{
		"shared_preload_libraries": "pg_stat_statements",
		"archive_mode":             "off",
		"work_mem":                 "7MB",
		"max_connections":          "120",
	} {
		plain.awaitValue("show "+name, want)
	}
	p.wantLog("in postgresql.auto.conf: set parameters", 0)
	p.wantLog("applied when the server restarts", 0)
}

// An empty directory takes the place of the repository, as when its file system is not mounted.
func TestMissingRepositoryIsNotCreatedAgain(t *testing.T) {
	c := startCluster(t, withRepository)
	old := c.primary()
	old.backUp()
	dir := c.repository()
	c.Must(os.Rename(dir, dir+".unmounted"))
	c.repository()
	old.writeSegments(1)
	c.awaitProblem("is missing, although")
	p := c.others(old)[0]
	c.transfer(p)
	p.writeSegments(1)
	c.wantRefusal("shard backup create pg/0 --wait", "is missing, although")
	c.Must(errors.Join(os.Remove(dir), os.Rename(dir+".unmounted", dir))) // Remove fails unless it is still empty
	p.wantRestorable(2)

	// Now the repository is really lost, and the operator starts a new one.
	c.Must(os.Rename(dir, dir+".lost"))
	c.repository()
	p.writeSegments(1)
	c.awaitProblem("is missing, although")
	_, err := p.pgbackrest("stanza-create", "--no-online", "--pg1-path="+p.Path("pg/0/data"))
	c.Must(err)
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.AwaitOutput("shard restore pg/0 --latest --dry-run", "would start")
}
