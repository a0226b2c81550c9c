//go:build servers

package postgres_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// wantDrill runs a drill, and checks its exit code and both of its outputs.
func (c *cluster) wantDrill(flags string, code int, pattern string) {
	c.Helper()
	cmd := c.Command("", strings.Fields("drill --yes "+flags)...)
	out, _ := cmd.CombinedOutput() // the exit code tells
	c.Logf("drill %s:\n%s", flags, out)
	if got := cmd.ProcessState.ExitCode(); got != code || !regexp.MustCompile(pattern).Match(out) {
		c.Fatalf("drill %s: got exit code %d, want %d and %#q", flags, got, code, pattern)
	}
}

// awaitNoTraceOfDrill waits until no copy has the scratch area or restored data.
func (c *cluster) awaitNoTraceOfDrill() {
	c.Helper()
	for _, m := range c.machines {
		m.awaitValue(`select count(*) from (select datname from pg_database union select rolname from pg_roles) n
			where datname = 'cairn_drill'`, "0")
		m.awaitFiles("pg/0/data.*", 0)
	}
}

func (c *cluster) findInRepository(pattern string) string {
	paths, _ := filepath.Glob(filepath.Join(c.repository(), pattern)) // the pattern is valid
	if len(paths) != 1 {
		c.Fatalf("%s: got %v, want one file in\n%s", pattern, paths, c.listRepository())
	}
	return paths[0]
}

//test:ci
func TestDrillFindsDamagedBackup(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		m.cluster.Secure = true
		m.cluster.tls = "on"
		withRepository(m)
	})
	c.Cairn("policy", "set", "balance=off")
	primary := c.healthy()
	primary.exec("insert into t values ('a')")
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.wantDrill("", 0, `switchover +passed .*\nrestore +passed`)
	c.Must(primary.check("/primary"))
	c.awaitNoTraceOfDrill()

	c.Must(os.Truncate(c.findInRepository("backup/pg-0/latest/bundle/1"), 100))
	c.AwaitOutput("status", "No problems found") // only a restore can notice the damage
	c.wantDrill("--only restore", 4, "cannot restore the shard")
	c.AwaitOutput("status", "the restore drill of pg/0 failed")
	c.awaitNoTraceOfDrill()
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.wantDrill("--only restore", 0, "passed")
	c.AwaitOutput("status", "No problems found")
	c.awaitRows("a")
}

func TestDrillFindsGapAndSparesObjectsOfUser(t *testing.T) {
	c := startCluster(t, withRepository)
	primary := c.healthy()
	for _, object := range []string{"database cairn_drill", "role cairn_drill"} {
		primary.exec("create " + object)
		c.wantDrill("", 1, "which the drill needs")
		primary.exec("drop " + object) // fails if the drill has dropped it
	}
	primary.exec("create unlogged table sessions as select 1")
	c.wantDrill("--only switchover", 3, "would discard the rows of all unlogged tables")
	primary.awaitValue("select count(*) from sessions", "1")
	c.wantDrill("--only switchover --accept-data-loss", 0, "passed")
	primary.awaitValue("select count(*) from sessions", "0")
	c.wantDrill("--only restore", 4, "has no backup")
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	segments := primary.writeSegments(2)
	primary.archiveAll()
	c.Must(os.Remove(c.findInRepository("archive/pg-0/*/*/" + segments[1] + "*")))
	c.wantDrill("--only restore", 4, `the archive has a gap [^:]*: take a new backup\n`)
	c.awaitNoTraceOfDrill()
}

// The restore command waits while the file "hold" exists, so that each fault meets a running test restore.
func TestDrillGivesWayAndCleansUp(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		withCommands(m)
		commands := m.config["backup"].(map[string]any)["commands"].(map[string]string)
		commands["restore"] += " && while [ -e " + m.cluster.Dir + "/hold ]; do sleep 0.1; done"
	})
	c.healthy().exec("insert into t values ('a')")
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.Must(os.WriteFile(c.Dir+"/hold", nil, 0o644))
	disturb := func(fault func(drill *os.Process)) string {
		var out strings.Builder
		c.AwaitOutput("drill --only restore --dry-run", "planned")
		cmd := c.Command("", "drill", "--only", "restore", "--yes")
		cmd.Stdout = &out
		c.Must(cmd.Start())
		c.machines[0].awaitFiles("../*/pg/0/data.cairn-staged/PG_VERSION", 1)
		fault(cmd.Process)
		_ = cmd.Wait() // the output tells
		c.awaitNoTraceOfDrill()
		return out.String()
	}
	disturb(func(drill *os.Process) { c.Must(drill.Kill()) })
	disturb(func(*os.Process) {
		for _, m := range c.machines {
			m.Kill()
		}
		for _, m := range c.machines {
			m.start()
		}
	})
	out := disturb(func(*os.Process) { c.Cairn("shard", "restore", "pg/0", "--latest", "--dry-run") })
	c.Must(rig.Contains(out, "skipped", "the test restore was cancelled"))
	c.Must(os.Remove(c.Dir + "/hold"))
	c.wantDrill("--only restore", 0, "passed")
	c.restore("--latest")
	c.awaitRows("a")
}
