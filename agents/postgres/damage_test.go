//go:build servers

package postgres_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// createVictim creates a table that no later WAL record changes, and returns the path of its file in a data directory.
func (m *machine) createVictim() string {
	return m.exec("create table victim as select generate_series(1, 1000) n", "vacuum freeze analyze victim",
		"checkpoint", "select pg_relation_filepath('victim')")
}

// overwrite changes eight bytes of a file, as a failing disk would.
func (c *cluster) overwrite(path string, offset int64) {
	c.Helper()
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	c.Must(err)
	_, err = f.WriteAt([]byte("XXXXXXXX"), offset)
	c.Must(errors.Join(err, f.Close()))
}

// wantFailure checks that a command of cairn fails, and that its output contains all texts.
func (c *cluster) wantFailure(command string, texts ...string) {
	c.Helper()
	out, err := c.Try(strings.Fields(command)...)
	if err == nil {
		c.Errorf("cairn %s has succeeded:\n%s", command, out)
	} else if err := rig.Contains(out+err.Error(), texts...); err != nil {
		c.Errorf("cairn %s: %v", command, err)
	}
}

// backups returns the names of the backups in the pgBackRest repository.
func (c *cluster) backups() (names []string) {
	paths, _ := filepath.Glob(filepath.Join(c.repository(), "backup/pg-0/2*")) // the pattern is valid
	for _, path := range paths {
		names = append(names, filepath.Base(path))
	}
	return names
}

//test:ci
func TestDamageIsReportedAndDoesNotSpread(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		withRepository(m)
		m.config["backup"].(map[string]any)["pgbackrest"].(map[string]any)["repo1-retention-full"] = 2
	})
	c.Cairn("policy", "set", "balance=off")
	damaged := c.healthy()
	file := damaged.createVictim()
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	good := c.backups()[0]
	c.overwrite(damaged.Path("pg/0/data/"+file), 8000)

	c.wantFailure("shard backup create pg/0 --wait", "is damaged", file)
	c.wantFailure("shard backup create pg/0 --wait", file)
	if got := c.backups(); len(got) != 2 || got[0] != good {
		t.Errorf("got the backups %v, want %s and one that is damaged", got, good)
	}
	c.wantFailure("drill --yes --only restore", "is damaged")
	standbys := c.others(damaged)
	c.wantFailure("shard rebuild pg/0 --wait --node "+standbys[0].Name, "damaged", "cairn shard transfer")
	standbys[0].reclone()
	if _, err := standbys[0].query("select sum(n) from victim"); err != nil || t.Failed() {
		t.Fatalf("reading the table on the new copy: %v", err)
	}
	c.AwaitOutput("shard backup ls pg/0", "full, damaged")
	c.AwaitOutput("shard restore pg/0 --latest --dry-run", "restores backup "+good, "is damaged")
	c.awaitProblem("is damaged", file, "cairn shard transfer pg/0", "cairn shard rebuild pg/0")

	c.transfer(standbys[1])
	c.Cairn("shard", "backup", "create", "pg/0", "--incremental", "--wait")
	if got := c.backups(); len(got) != 2 || got[0] != good || !strings.HasSuffix(got[1], "F") {
		t.Errorf("got the backups %v, want %s and a new full one", got, good)
	}
	c.awaitProblem(file) // the former primary still has the damage
	c.Cairn("shard", "rebuild", "pg/0", "--wait", "--node", damaged.Name)
	damaged.awaitValue("select sum(n) from victim", "500500")
	c.wantDrill("--only restore", 0, "passed")
	c.AwaitOutput("status", "No problems found")
}

// pg_basebackup takes a page with a high LSN for one that has changed during the backup, and does not verify it.
func TestDamageThatToolsMissIsFound(t *testing.T) {
	c := startCluster(t, withCommands)
	c.Cairn("policy", "set", "balance=off")
	p := c.healthy()
	file := p.createVictim()
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.overwrite(c.findInRepository("base*/"+file), 0)
	c.wantFailure("drill --yes --only restore", file)
	standby := c.others(p)[0]
	standby.reclone()
	if _, err := standby.query("select sum(n) from victim"); err != nil {
		t.Errorf("reading the table on the new copy: %v", err)
	}
	c.overwrite(p.Path("pg/0/data/"+file), 0)
	c.wantFailure("shard backup create pg/0 --wait", file)
	c.wantFailedRestore("--latest", file, "allow-damage=true")
	c.restore("--latest", "--option", "allow-damage=true")
}

// failOverToDamagedCopy damages a page on the new primary that a rewind of the former one has to copy.
func (c *cluster) failOverToDamagedCopy() (old, damaged *machine, file string) {
	c.Cairn("policy", "set", "balance=off")
	old = c.healthy()
	file = old.createVictim()
	old.exec("insert into t values ('a')")
	c.awaitRows("a")
	old.diverge("delete from victim where n = 1")
	old.Kill()
	damaged = c.successor(old)
	damaged.exec("checkpoint")
	c.overwrite(damaged.Path("pg/0/data/"+file), 8000)
	return old, damaged, file
}

//test:ci
func TestRewindDoesNotCopyDamage(t *testing.T) {
	c := startCluster(t, nil)
	old, _, file := c.failOverToDamagedCopy()
	old.start()
	old.awaitLogged("rewinding")
	c.Await("a standby", func() error { return old.check("/replica") })
	c.Await("the first read", func() error { // the server admits clients once it has reloaded its settings
		_, err := old.query("select 1")
		return err
	})
	if sum, err := old.query("select sum(n) from victim"); err != nil || sum != "500500" {
		t.Errorf("reading the table on the former primary: got %q, %v", sum, err)
	}
	old.awaitLogged(file)
}

// No clone could succeed, and the primary needs this standby for its commits.
func TestLastStandbyKeepsIntactPageAndReportsDamage(t *testing.T) {
	c := startCluster(t, nil)
	old, damaged, file := c.failOverToDamagedCopy()
	for _, m := range c.others(old) {
		if m != damaged {
			m.Kill()
		}
	}
	c.MayReportLoss()
	old.start()
	c.Await("a standby", func() error { return old.check("/replica") })
	c.primary().exec("insert into t values ('b')")
	c.awaitProblem("is damaged", file)
	c.AwaitOutput("events --kind possible-loss", "the primary is damaged", file)
	saved, _ := filepath.Glob(old.Path("pg/0/set-aside/*/0000*[0-9A-F]"))
	if len(saved) == 0 {
		t.Fatal("the former primary has kept no WAL")
	}
	records, _ := rig.Output(exec.Command(filepath.Join(*binDir, "pg_waldump"), saved[0])) // it fails at the end
	c.Must(rig.Contains(records, strings.TrimPrefix(file, "base")+" blk 0 FPW"))
}

// PostgreSQL ignores the half page that a full disk leaves, but pgBackRest does not.
func TestIncompletePageIsNamedAndNotBackedUpAgain(t *testing.T) {
	c := startCluster(t, withRepository)
	c.Cairn("policy", "set", "balance=off")
	p := c.healthy()
	file := p.createVictim()
	info, err := os.Stat(p.Path("pg/0/data/" + file))
	c.Must(err)
	c.Must(os.Truncate(p.Path("pg/0/data/"+file), info.Size()+4096))
	for range 2 {
		c.wantFailure("shard backup create pg/0 --wait", file, "cairn shard rebuild")
	}
	if got := c.backups(); len(got) != 1 {
		t.Errorf("got the backups %v, want only the first", got)
	}
}

func TestDrillDoesNotPassWithoutChecksums(t *testing.T) {
	c, _ := startAlone(t, func(m *machine) {
		withRepository(m)
		data := m.ownDir("old") + "/main"
		m.byHand("initdb", "-D", data, "--no-sync", "--auth=trust", "--data-checksums") // the default varies
		m.byHand("pg_checksums", "--disable", "--no-sync", data)
		m.byHand("pg_ctl", "start", "-D", data, "-l", m.Path("old/log"), "-o",
			"-p 6432 -h "+m.IP+" -k "+m.Path("old")+" --archive_mode=on")
		m.adopt(data)
	})
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.wantDrill("--only restore", 3, `restore +unverified .*no data checksums`)
}

// These statements destroy files before they commit, so a replay that stops only at their commit goes too far.
//
//test:ci
func TestRestoreToJustBeforeDrop(t *testing.T) {
	c, m := startAlone(t, withRepository)
	m.byHand("mkdir", m.ownDir("volume")+"/fast")
	m.exec("create database shop", "create tablespace fast location '"+m.Path("volume/fast")+"'")
	m.backUp()
	m.exec("insert into t values ('a')")
	beforeDatabase := present()
	m.exec("drop database shop")
	beforeTablespace := present()
	m.exec("drop tablespace fast")

	c.restore("--to-time", beforeTablespace)
	if _, err := c.primary().query("create table placed (v text) tablespace fast"); err != nil {
		t.Errorf("using the restored tablespace: %v", err)
	}
	c.restore("--to-time", beforeDatabase)
	if _, err := c.primary().query("create database copied template shop"); err != nil {
		t.Errorf("using the restored database: %v", err)
	}
	m.awaitValue(sqlAllRows, "a")
}

func TestRestoreRefusesHalfDroppedDatabase(t *testing.T) {
	c, m := startAlone(t, withRepository)
	m.exec("create database shop", "create extension pg_walinspect")
	m.backUp()
	before := m.exec("select pg_current_wal_flush_lsn()")
	m.exec("drop database shop")
	lsn := m.exec("select start_lsn from pg_get_wal_records_info('" + before + "', pg_current_wal_flush_lsn()) " +
		"where resource_manager = 'Database'")
	c.wantFailedRestore("--to-lsn "+lsn, "database shop", "earlier target")
}
