//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

// startForeignPrimary starts some machines without a group, and a plain server whose table t has one row.
func startForeignPrimary(t *testing.T, machines int, settings string) (c *cluster, old *machine) {
	t.Parallel()
	c = newCluster(t, machines)
	old = c.outsider("foreign", 97)
	for _, m := range c.machines {
		m.start()
	}
	old.byHand("initdb", "-D", old.ownDir("old")+"/main", "--auth=trust", "--no-sync")
	old.Write("old/main/postgresql.conf", fmt.Sprintf(
		"listen_addresses = '%s'\nport = 6432\nunix_socket_directories = ''\n%s", old.IP, settings))
	old.Write("old/main/pg_hba.conf", "host all,replication cairn all scram-sha-256\nhost all all all trust\n")
	old.pgCtl("start")
	old.exec("create table t (v text)", "insert into t values ('1')")
	for _, m := range c.machines {
		c.AwaitOutput("node ls", m.Name)
	}
	return c, old
}

func (m *machine) pgCtl(args ...string) {
	m.cluster.Helper()
	m.byHand("pg_ctl", append(args, "-D", m.Path("old/main"), "-l", m.Path("old/log"))...)
}

// The primary archives, so its shutdown record is the first record of a segment.
//
//test:ci
func TestMigrationPageLosesNoCommit(t *testing.T) {
	c, old := startForeignPrimary(t, 3, "archive_mode = on\narchive_command = true\n")
	c.Must(os.Symlink(old.Path("password"), filepath.Join(c.Dir, "password")))
	p := c.openPage("how-to/postgres/migrate.md", c.machines[0], "old-db", old.IP, "5432", "6432")
	p.next(nil, "CREATE ROLE")
	p.next(nil, "following")
	if out := c.Cairn("status"); !strings.Contains(out, "follows "+old.IP) || strings.Contains(out, "no reachable") {
		t.Errorf("got\n%s\nwant the foreign primary, and no alarm", out)
	}
	c.wantRefusal("shard promote pg/0 --accept-data-loss", "still answers")
	behind := c.machines[2]
	behind.Kill()
	old.exec("insert into t values ('2')")
	p.next(func(_, _ string) { old.pgCtl("stop") }, "would promote", "promoted pg/0", "it has all writes")
	c.primary().exec("insert into t values ('3')")
	behind.start()
	c.awaitRows("1,2,3")
	c.Must(rig.Contains(c.Cairn("shard", "promote", "pg/0"), "already promoted"))
}

func TestPromotionAfterCrashNeedsConsent(t *testing.T) {
	c, old := startForeignPrimary(t, 3, "")
	follow := []string{"--follow", old.IP + ":6432", "replicas=2", "witnesses=1"}
	c.create(follow...)
	c.AwaitOutput("shard show pg/0", "rejects the password of role cairn")
	old.exec("create role cairn login superuser password $$" + password + "$$")
	old.awaitValue("select count(*) from pg_replication_slots", "2")
	c.Cairn("shard-group", "drop", "pg", "--yes-delete-all-of", "pg", "--force")
	old.awaitValue("select count(*) from pg_replication_slots", "0")

	c.create(append(follow, "--wait")...)
	const caughtUp = `
		select count(*) from pg_stat_replication where application_name !~ 'copy' and flush_lsn = pg_current_wal_lsn()`
	old.awaitValue(caughtUp, "2")
	old.pgCtl("stop")
	c.AwaitOutput("shard promote pg/0 --dry-run", "it has all writes")
	old.pgCtl("start")
	old.exec("insert into t values ('2')")
	old.awaitValue(caughtUp, "2")
	c.Await("a refusal", func() error {
		_, err := c.Try("shard", "promote", "pg/0", "--dry-run")
		return rig.Contains(fmt.Sprint(err), "still answers")
	})
	old.Kill()
	c.wantRefusal("shard promote pg/0", "add --accept-data-loss")
	c.Must(rig.Contains(c.Cairn("shard", "promote", "pg/0", "--accept-data-loss", "--wait"), "any later write"))
	c.primary().exec("insert into t values ('3')")
	c.primary().awaitValue("select string_agg(v, ',' order by v) from t", "1,2,3")
}

// Each attempt costs the foreign primary a process and some lines of its log, and may set off its intrusion detection.
func TestRefusedLoginAtForeignPrimaryIsSpacedOut(t *testing.T) {
	c, old := startForeignPrimary(t, 3, "")
	c.create("--follow", old.IP+":6432")
	c.AwaitOutput("shard show pg/0", "rejects the password of role cairn")
	refusals := func() int { return strings.Count(old.Read("old/log"), "password authentication failed") }
	before, start := refusals(), time.Now()
	c.Await("30 further logins", func() error {
		if n := refusals() - before; n < 30 {
			return fmt.Errorf("got %d", n)
		}
		return nil
	})
	took := time.Since(start)
	t.Logf("30 logins have taken %s", took)
	if took < 6*time.Second {
		t.Error("want at least 6s")
	}
	old.exec("create role cairn login superuser password $$" + password + "$$")
	old.awaitValue("select count(*) from pg_replication_slots", "3")
}

func TestCopyOfForeignPrimaryIsReplaced(t *testing.T) {
	c, old := startForeignPrimary(t, 4, "")
	old.exec("create role cairn login superuser password $$" + password + "$$")
	c.Cairn("policy", "set", "balance=off", "replace_after=5s")
	c.create("--follow", old.IP+":6432", "--wait")
	hasCopy := func(m *machine) bool { return m.Read("pg/0/data/PG_VERSION") != "" }
	failed := c.machines[slices.IndexFunc(c.machines, hasCopy)]
	failed.Kill()
	c.machines = c.others(failed)
	old.exec("insert into t values ('2')")
	c.Await("the replacement", func() error {
		out, err := c.Try("shard", "ls", "pg")
		if err != nil || strings.Contains(out, failed.Name) {
			return fmt.Errorf("got %q and the error %v, want no copy on %s", out, err, failed.Name)
		}
		return nil
	})
	old.pgCtl("stop")
	c.Must(rig.Contains(c.Cairn("shard", "promote", "pg/0", "--wait"), "it has all writes"))
	c.awaitRows("1,2")
}
