//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
)

// These tests call the package provision as cairn setup and the sidecar of the Helm chart do.

// provisionOne provisions a group with one copy and the role shop. With a repository, it has a schedule of backups.
func (c *cluster) provisionOne(db provision.Database) error {
	c.Helper()
	policy := "replicas: 1"
	if db.HasRepository {
		policy += ", full_backups: '@weekly'"
	}
	const text = "{version: 1, groups: {pg: {storage: postgres, policy: {%s}, objects: {roles: {shop: {}}}}}}"
	file, err := declaration.Parse("cluster.yaml", fmt.Sprintf(text, policy))
	c.Must(err)
	db.Group, db.File = "pg", file
	_, err = c.provisioner().Provision(c.Context(), db)
	return err
}

func (c *cluster) provisioner() *provision.Provisioner {
	target := c.machines[0].Address()
	if c.Secure {
		target = "unix://" + c.machines[0].Path("cairn/admin.sock")
	}
	conn, err := dial.Direct(target)
	c.Must(err)
	c.Cleanup(func() { _ = conn.Close() })
	return provision.New(provision.Config{Conn: conn, Report: func(line string) { c.Log(line) }})
}

func (c *cluster) wantExists(want bool) {
	c.Helper()
	if got, err := c.provisioner().Exists(c.Context(), "pg"); got != want || err != nil {
		c.Errorf("got that the database exists: %t, and the error %v; want %t", got, err, want)
	}
}

// startOne starts a cluster of one machine. configure may add a repository to the agent's file.
func startOne(t *testing.T, configure func(*machine)) (*cluster, *machine) {
	c := newCluster(t, 1)
	m := c.machines[0]
	configure(m)
	m.start()
	c.AwaitOutput("node ls", "db1")
	return c, m
}

//test:ci
func TestRefusedRestoreIsRefusedAgain(t *testing.T) {
	t.Parallel()
	c, m := startOne(t, func(m *machine) { m.config["backup"] = m.cluster.backupSection() })
	restore := provision.Database{HasRepository: true, Restore: &provision.Restore{TakeOver: true}}
	for attempt := 1; attempt <= 2; attempt++ {
		if err := c.provisionOne(restore); !strings.Contains(fmt.Sprint(err), "has no backup") {
			t.Fatalf("attempt %d to restore from an empty path: got the error %v, want a refusal", attempt, err)
		}
		// A shard without a backup takes one as soon as it has a schedule.
		if strings.Contains(c.Cairn("export", "--no-objects"), "full_backups") {
			t.Error("the empty database has a schedule of backups")
			c.AwaitOutput("shard backup ls pg/0", "full")
		}
	}
	c.wantExists(false)
	m.awaitValue("select count(*) from pg_roles where rolname = 'shop'", "0")

	// An operator puts the database to use by hand, and a backup makes the restore possible.
	m.exec("create role reports")
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	if err := c.provisionOne(restore); !strings.Contains(fmt.Sprint(err), "cairn config rm pg.placeholder") {
		t.Fatalf("a restore over a database with a role: got the error %v, want a refusal", err)
	}

	// The user gives up the restore. From then on the database is in use, and no request replaces it.
	c.Must(c.provisionOne(provision.Database{HasRepository: true}))
	c.wantExists(true)
	m.exec("create table t (v text)", "insert into t values ('kept')")
	c.Must(c.provisionOne(restore))
	// A secure cluster also records the calls that it has refused.
	for event := range strings.Lines(c.Cairn("events", "--all")) {
		if strings.Contains(event, "restore") && !strings.Contains(event, "FailedPrecondition") {
			t.Errorf("a database in use was restored: %s", event)
		}
	}
}

//test:ci
func TestCloneOnlyReadsUnlessItTakesOver(t *testing.T) {
	t.Parallel()
	production, p := startOne(t, func(m *machine) { m.config["backup"] = m.cluster.backupSection() })
	production.Must(production.provisionOne(provision.Database{HasRepository: true}))
	p.exec("create table t (v text)", "insert into t values ('a')")
	beforeMistake := time.Now()
	p.exec("insert into t values ('b')")
	p.archiveAll()
	production.MayLoseAll()
	p.Kill()
	production.Must(os.RemoveAll(p.Dir))
	before := production.listRepository()

	// These agents could write to the repository, but the user has not said that production is gone.
	successor, s := startOne(t, func(m *machine) { m.config["backup"] = production.backupSection() })
	successor.MayReportLoss()
	for _, restore := range []*provision.Restore{{}, nil} {
		err := successor.provisionOne(provision.Database{HasRepository: true, Restore: restore})
		if _, ok := errors.AsType[*provision.InvalidError](err); !ok {
			t.Errorf("the restore %v on the repository of another database: got the error %v, want a refusal",
				restore, err)
		}
	}

	staging, clone := startOne(t, func(m *machine) { m.config["restore_from"] = production.backupSection() })
	staging.MayReportLoss()
	staging.Must(staging.provisionOne(provision.Database{Restore: &provision.Restore{Time: beforeMistake}}))
	clone.awaitValue(sqlAllRows, "a")
	provisioner := staging.provisioner()
	staging.Must(provisioner.CheckRestored(t.Context(), "pg", provision.Restore{Time: beforeMistake}))
	if err := provisioner.CheckRestored(t.Context(), "pg", provision.Restore{}); err == nil {
		t.Error("the clone passes for a restore to the latest time")
	}
	clone.exec("insert into t values ('staging')", "select pg_switch_wal()")
	if after := production.listRepository(); after != before {
		t.Fatalf("the repository has changed from\n%s\nto\n%s", before, after)
	}

	takeOver := provision.Database{HasRepository: true, Restore: &provision.Restore{TakeOver: true}}
	successor.Must(successor.provisionOne(takeOver))
	s.awaitValue(sqlAllRows, "a,b")
}
