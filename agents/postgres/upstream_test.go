//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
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
	old.write("old/main/postgresql.conf", fmt.Sprintf(
		"listen_addresses = '%s'\nport = 6432\nunix_socket_directories = ''\n%s", old.ip, settings))
	old.write("old/main/pg_hba.conf", "host all,replication cairn all scram-sha-256\nhost all all all trust\n")
	old.pgCtl("start")
	old.exec("create table t (v text)", "insert into t values ('1')")
	for _, m := range c.machines {
		c.awaitOutput("node ls", m.name)
	}
	return c, old
}

func (m *machine) pgCtl(args ...string) {
	m.cluster.Helper()
	m.byHand("pg_ctl", append(args, "-D", m.path("old/main"), "-l", m.path("old/log"))...)
}

// The primary archives, so its shutdown record is the first record of a segment.
func TestMigrationPageLosesNoCommit(t *testing.T) {
	c, old := startForeignPrimary(t, 3, "archive_mode = on\narchive_command = true\n")
	c.must(os.Symlink(old.path("password"), filepath.Join(c.dir, "password")))
	p := c.openPage("how-to/postgres/migrate.md", c.machines[0], "old-db", old.ip, "5432", "6432")
	p.next(nil, "CREATE ROLE")
	p.next(nil, "following")
	if out := c.cairn("status"); !strings.Contains(out, "follows "+old.ip) || strings.Contains(out, "no reachable") {
		t.Errorf("got\n%s\nwant the foreign primary, and no alarm", out)
	}
	c.wantRefusal("shard promote pg/0 --accept-data-loss", "still answers")
	behind := c.machines[2]
	behind.kill()
	old.exec("insert into t values ('2')")
	p.next(func(_, _ string) { old.pgCtl("stop") }, "would promote", "promoted pg/0", "it has all writes")
	c.primary().exec("insert into t values ('3')")
	behind.start()
	c.awaitRows("1,2,3")
	c.must(contains(c.cairn("shard", "promote", "pg/0"), "already promoted"))
}

func TestPromotionAfterCrashNeedsConsent(t *testing.T) {
	c, old := startForeignPrimary(t, 3, "")
	follow := []string{"--follow", old.ip + ":6432", "replicas=2", "witnesses=1"}
	c.create(follow...)
	c.awaitOutput("shard show pg/0", "rejects the password of role cairn")
	old.exec("create role cairn login superuser password $$" + password + "$$")
	old.awaitValue("select count(*) from pg_replication_slots", "2")
	c.cairn("shard-group", "drop", "pg", "--yes-delete-all-of", "pg", "--force")
	old.awaitValue("select count(*) from pg_replication_slots", "0")

	c.create(append(follow, "--wait")...)
	const caughtUp = `
		select count(*) from pg_stat_replication where application_name !~ 'copy' and flush_lsn = pg_current_wal_lsn()`
	old.awaitValue(caughtUp, "2")
	old.pgCtl("stop")
	c.awaitOutput("shard promote pg/0 --dry-run", "it has all writes")
	old.pgCtl("start")
	old.exec("insert into t values ('2')")
	old.awaitValue(caughtUp, "2")
	c.await("a refusal", func() error {
		_, err := c.try("shard", "promote", "pg/0", "--dry-run")
		return contains(fmt.Sprint(err), "still answers")
	})
	old.kill()
	c.wantRefusal("shard promote pg/0", "add --accept-data-loss")
	c.must(contains(c.cairn("shard", "promote", "pg/0", "--accept-data-loss", "--wait"), "any later write"))
	c.primary().exec("insert into t values ('3')")
	c.primary().awaitValue("select string_agg(v, ',' order by v) from t", "1,2,3")
}

func TestCopyOfForeignPrimaryIsReplaced(t *testing.T) {
	c, old := startForeignPrimary(t, 4, "")
	old.exec("create role cairn login superuser password $$" + password + "$$")
	c.cairn("policy", "set", "balance=off", "replace_after=5s")
	c.create("--follow", old.ip+":6432", "--wait")
	hasCopy := func(m *machine) bool { return m.read("pg/0/data/PG_VERSION") != "" }
	failed := c.machines[slices.IndexFunc(c.machines, hasCopy)]
	failed.kill()
	c.machines = c.others(failed)
	old.exec("insert into t values ('2')")
	c.await("the replacement", func() error {
		out, err := c.try("shard", "ls", "pg")
		if err != nil || strings.Contains(out, failed.name) {
			return fmt.Errorf("got %q and the error %v, want no copy on %s", out, err, failed.name)
		}
		return nil
	})
	old.pgCtl("stop")
	c.must(contains(c.cairn("shard", "promote", "pg/0", "--wait"), "it has all writes"))
	c.awaitRows("1,2")
}
