//go:build servers

package postgres_test

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/internal/rig"
)

// These cases are about standbys that do not stream or differ from their primary, and about the servers' parameters.

func TestAdviceAboutReplicationEndsWarnings(t *testing.T) {
	startAsSetUp(t, initial.Layout{Replicas: 3}).followAdvice(replicationCases)
}

const rebuildCommand = `cairn shard rebuild \S+ --node \w+`

var replicationCases = []warningCase{
	{"not-replicating", "commits wait", func(c *cluster, p, s *machine) (*machine, remedy) {
		c.pause()
		for _, m := range c.others(p) {
			m.byHand("pg_ctl", "stop", "-D", m.Path("pg/0/data"))
		}
		return p, func(w rig.Warning) {
			w.Do("resolve their warnings", func() { s.AwaitWarning("not streaming").Run(`cairn shard resume \S+`) })
			p.psql("create table after_pause ()")
		}
	}},
	{"not-replicating", "address already in use", func(c *cluster, _, s *machine) (*machine, remedy) {
		s.Kill()
		intruder, err := net.Listen("tcp", fmt.Sprint(s.IP, ":", s.port))
		c.Must(err)
		s.start()
		return s, func(w rig.Warning) {
			w.Do("stop the process that uses the port", func() { c.Must(intruder.Close()) })
		}
	}},
	{"not-replicating", "was promoted by hand", func(_ *cluster, _, s *machine) (*machine, remedy) {
		s.MayLoseCopy()
		s.byHand("pg_ctl", "promote", "-D", s.Path("pg/0/data"), "--no-wait")
		return s, func(w rig.Warning) { w.Run(rebuildCommand) }
	}},
	{"databases", "of database shop is not installed", func(c *cluster, p, s *machine) (*machine, remedy) {
		source := filepath.Join(p.psql("select setting from pg_config where name = 'PKGLIBDIR'"), "plpgsql.so")
		install := func(m *machine) { m.byHand("cp", source, m.Path("pg/0/data/own.so")) }
		for _, m := range c.others(s) {
			install(m)
		}
		p.psql(`\connect shop`,
			"create function f() returns language_handler as './own', 'plpgsql_call_handler' language c")
		return s, func(w rig.Warning) {
			w.Do("install it", func() { s.byHand("touch", s.Path("pg/0/data/own.so")) })
			s.AwaitWarning("is damaged").Do("install it again", func() { install(s) })
		}
	}},
	{"databases", "database shop refuses logins", func(c *cluster, _, s *machine) (*machine, remedy) {
		s.MayLoseCopy()
		oid := s.psql("select oid from pg_database where datname = 'shop'")
		c.Must(os.Remove(s.Path("pg/0/data/base/" + oid + "/PG_VERSION")))
		return s, func(w rig.Warning) {
			w.Run(rebuildCommand)
			s.awaitFiles("pg/0/data/base/"+oid+"/PG_VERSION", 1)
		}
	}},
	{"drift", "reverted a change of wal_sender_timeout", func(c *cluster, p, _ *machine) (*machine, remedy) {
		appendLine([]*machine{p}, "pg/0/data/postgresql.auto.conf", "wal_sender_timeout = '20s'")
		return p, func(w rig.Warning) {
			w.Do("in the declaration", func() { c.declareParameter("wal_sender_timeout: 20s") })
			w.Run(reloadCommand)
			p.wantValue("show wal_sender_timeout", "20s")
		}
	}},
	{"differences", "would change max_connections", func(c *cluster, p, s *machine) (*machine, remedy) {
		undo := appendLine(c.machines, confFile, "max_connections = 200")
		c.redeclare("max_connections: 200", "max_connections: null")
		undo()
		appendLine(c.others(s), confFile, "max_connections = 200")
		return s, func(w rig.Warning) { w.Do("in the declaration", func() { c.redeclare() }) }
	}},
	{"missing-slots", "when all others stream", func(c *cluster, _, _ *machine) (*machine, remedy) {
		p := c.createSlotThatStandbysLack()
		return c.others(p)[0], func(w rig.Warning) {
			c.MayReportLoss()
			w.Run(`cairn shard transfer \S+ --force`)
			next := c.healthy()
			p.AwaitWarning("the primary lacks logical slot idle").Run(`cairn-postgres psql .*"`)
			next.AwaitWarning("logical slot idle was lost").Run(reloadCommand)
		}
	}},
	{"orphaned-slots", "lacks logical slot idle", func(c *cluster, _, _ *machine) (*machine, remedy) {
		p := c.createSlotThatStandbysLack()
		p.psql("create table t (v text)", "insert into t values ('a')")
		c.MayReportLoss()
		c.Cairn("shard", "transfer", "pg/0", "--force")
		c.healthy().psql("insert into t values ('b')")
		return p, func(w rig.Warning) {
			w.Run(`cairn shard transfer [^;]+`)
			p.wantValue(sqlReadChanges, "a,b")
			p.psql("select pg_drop_replication_slot('idle')")
		}
	}},
	// This case is the last, because the cluster has backups afterwards.
	{"archive", "without an archive_command", func(c *cluster, _, _ *machine) (*machine, remedy) {
		c.declareParameter(`archive_mode: "on"`)
		return c.healthy(), func(w rig.Warning) {
			w.Do("null in the declaration", func() { c.declareParameter("archive_mode: null") })
			c.awaitProblem(noProblems)
			p := c.healthy()
			for _, m := range append(c.others(p), p) {
				w.Do("add the section backup", func() { m.config["backup"] = c.backupSection() })
				w.Do("restart the agents", m.restartAgent)
				c.healthy()
			}
			c.Cairn("shard", "backup", "create", "pg/0", "--wait")
		}
	}},
}

// declareParameter applies the declaration of cairn setup with one more parameter.
func (c *cluster) declareParameter(line string) {
	c.Helper()
	c.redeclare("parameters:\n", "parameters:\n"+strings.Repeat(" ", 8)+line+"\n")
}

// createSlotThatStandbysLack creates the logical slot idle, and returns the primary. A session holds the lock that the
// standbys need for the restart that installs a slot, until the primary stops.
func (c *cluster) createSlotThatStandbysLack() *machine {
	c.declareParameter("wal_level: logical")
	p := c.healthy()
	_, err := p.Shell(fmt.Sprintf(`cairn-postgres psql -c %q -c %q -c "select pg_sleep(3600)" >/dev/null 2>&1 &`,
		"select pg_advisory_lock(hashtext('cairn-postgres restart'))", sqlCreateSlot))
	c.Must(err)
	for _, m := range c.others(p) {
		m.AwaitWarning("logical slot idle is not on this standby yet")
	}
	return p
}

// wantValue checks the result of a statement of the local superuser.
func (m *machine) wantValue(sql, want string) {
	m.cluster.Helper()
	if got := m.psql(sql); got != want {
		m.cluster.Errorf("%s on %s: got %q, want %q", sql, m.Name, got, want)
	}
}
