//go:build servers

package postgres_test

import (
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/profile"
)

// These tests follow the advice that Cairn prints, on clusters with the settings of cairn setup.

// startAsSetUp returns three machines with the agents' files and the declaration that cairn setup writes. So they use
// TLS, have no password file, and admit no superuser over TCP. The database shop has the empty table orders.
// prepare may change the machines before they start.
func startAsSetUp(t *testing.T, layout initial.Layout, prepare ...func(*cluster)) *cluster {
	t.Parallel()
	c := newCluster(t, 3)
	for _, f := range prepare {
		f(c)
	}
	c.Secure = true
	for i, m := range c.machines {
		for _, key := range []string{"password_file", "parameters", "pg_hba", "unresponsive_after"} {
			delete(m.config, key)
		}
		if layout.Backups {
			m.config["backup"] = c.backupSection()
		}
		m.withoutAgent = i < layout.Witnesses
		m.start()
	}
	c.Await("the secret", func() error {
		_, err := rig.Output(c.Command(shopPassword+"\n", "secret", "set", "pg/shop"))
		return err
	})
	text, err := initial.Declaration(postgres.Profile(), profile.Values{App: "shop", Clients: "127.0.0.0/8"}, layout)
	c.Must(err)
	c.declaration = text
	c.redeclare()
	c.Cairn("policy", "set", "balance=off")
	c.primary().psql(`\connect shop`, "create table orders (item text)")
	c.awaitProblem(noProblems)
	return c
}

// redeclare applies the declaration of cairn setup, after replacing texts in it that are given in pairs.
func (c *cluster) redeclare(replacements ...string) {
	c.Helper()
	if out, code := c.apply(strings.NewReplacer(replacements...).Replace(c.declaration)); code != 0 {
		c.Fatal(out)
	}
}

const noProblems = "No problems found"

// psql runs statements in one session of the local superuser, and returns their output.
func (m *machine) psql(statements ...string) string {
	m.cluster.Helper()
	script := "cairn-postgres psql -Atq -v ON_ERROR_STOP=1"
	for _, s := range statements {
		script += " -c '" + strings.ReplaceAll(s, "'", `'\''`) + "'"
	}
	out, err := m.Shell(script)
	m.cluster.Must(err)
	return strings.TrimSpace(out)
}

// Without its role, no standby can connect again, so a commit that repairs the role would wait for the standbys.
//
//test:ci
func TestRoleOfAgentsIsRepaired(t *testing.T) {
	c := startAsSetUp(t, initial.Layout{Replicas: 3})
	const disconnect = "select pg_terminate_backend(pid) from pg_stat_activity where client_addr is not null"
	p := c.healthy()
	for _, mistake := range []string{"drop role cairn", "alter role cairn nologin nosuperuser noreplication"} {
		p.psql(mistake, disconnect, "create table after_repair ()", "drop table after_repair")
		c.healthy()
		c.awaitProblem(noProblems)
	}
	p.psql("drop role cairn")
	p.Kill()
	c.successor(p).psql("create table after_failover ()")
}

func TestKeptDataCanBeReadAsDocumented(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: the page needs root")
	}
	c := startAsSetUp(t, initial.Layout{Replicas: 2, Witnesses: 1})
	c.MayReportLoss()
	primary, standby := c.awaitPair()
	standby.Kill()
	primary.psql(`\connect shop`, "insert into orders values ('lost by the recovery')")
	primary.Kill()
	standby.start()
	c.AwaitOutput("shard recover pg/0 --accept-data-loss")
	c.Await("a primary", func() error { return standby.check("/primary") })
	primary.start()
	c.Await("a standby", func() error { return primary.check("/replica") })
	c.openPage("how-to/kept-data.md", primary,
		"/var/lib/cairn-postgres/0/data.cairn-kept-1798789304", primary.awaitFiles("pg/0/data.cairn-kept-*", 1)[0],
		"/var/lib/cairn-postgres", primary.Path("pg"), "/usr/lib/postgresql/$(cat $kept/PG_VERSION)/bin", *binDir,
	).next(nil /* systemctl */, "lost by the recovery")
}

// remedy is what an operator does after reading a warning.
type remedy func(rig.Warning)

// warningCase is a fault that causes a warning of the agent.
type warningCase struct {
	topic string
	cause string // a part of the warning
	// inject returns the machine that will have the warning.
	inject func(c *cluster, primary, standby *machine) (*machine, remedy)
}

var warningCases = []warningCase{
	{"takeover", "role cairn is missing", func(c *cluster, p, s *machine) (*machine, remedy) {
		c.pause()
		p.psql("drop role cairn")
		return p, func(w rig.Warning) { w.Run(`cairn shard resume \S+`) }
	}},
	{"takeover", "replay is paused", func(_ *cluster, _, s *machine) (*machine, remedy) {
		s.psql("select pg_wal_replay_pause()")
		return s, func(w rig.Warning) { w.Run(`cairn-postgres psql -c '.*'`) }
	}},
	{"takeover", "unrecognized configuration parameter", func(_ *cluster, _, s *machine) (*machine, remedy) {
		undo := appendLine([]*machine{s}, confFile, "wrok_mem = 8MB")
		return s, func(w rig.Warning) { w.Do(s.Path(confFile), undo) }
	}},
	{"restart-pending", "max_files_per_process", func(_ *cluster, p, _ *machine) (*machine, remedy) {
		appendLine([]*machine{p}, confFile, "max_files_per_process = 900")
		p.psql("select pg_reload_conf()")
		return p, func(w rig.Warning) { w.Run(`cairn shard transfer \S+`) }
	}},
	{"process-stopped", "checkpointer", func(_ *cluster, p, _ *machine) (*machine, remedy) {
		p.SignalMatching("postgres: checkpointer", syscall.SIGSTOP)
		return p, func(w rig.Warning) { w.Run(`kill -CONT \d+`) }
	}},
	{"unreadable", "the server cannot read", func(c *cluster, p, _ *machine) (*machine, remedy) {
		file := p.Path("pg/0/data/notes")
		c.Must(os.WriteFile(file, nil, 0))
		return p, func(w rig.Warning) { w.Do("move it away", func() { c.Must(os.Rename(file, p.Path("notes"))) }) }
	}},
	{"delay", "recovery_min_apply_delay", func(_ *cluster, _, s *machine) (*machine, remedy) {
		undo := appendLine([]*machine{s}, confFile, "recovery_min_apply_delay = 1h")
		return s, func(w rig.Warning) { w.Do("remove it", undo) }
	}},
	{"settings", "synchronous_commit = off", func(_ *cluster, p, _ *machine) (*machine, remedy) {
		p.psql("alter system set synchronous_commit = off", "select pg_reload_conf()")
		return p, func(w rig.Warning) {
			w.Do("remove it", func() { p.psql("alter system reset synchronous_commit", "select pg_reload_conf()") })
		}
	}},
	{"logins", "a test login over TCP fails", func(_ *cluster, p, _ *machine) (*machine, remedy) {
		p.psql("alter role cairn set session_preload_libraries = missing")
		return p, func(w rig.Warning) { w.Do(`"missing"`, func() { p.psql("alter role cairn reset all") }) }
	}},
	{"primary-databases", "database shop refuses logins", func(_ *cluster, p, _ *machine) (*machine, remedy) {
		p.psql("alter database shop set session_preload_libraries = missing")
		return p, func(w rig.Warning) { w.Do(`"missing"`, func() { p.psql("alter database shop reset all") }) }
	}},
	{"damage", "the data of this copy is damaged", func(c *cluster, p, _ *machine) (*machine, remedy) {
		file := p.psql("create table victim as select generate_series(1, 1000) n", "vacuum freeze analyze victim",
			"checkpoint", "select pg_relation_filepath('victim')")
		c.overwrite(p.Path("pg/0/data/"+file), 8000)
		c.wantFailure("shard backup create pg/0 --wait", "is damaged")
		return p, func(w rig.Warning) {
			p.MayLoseCopy()
			w.Run(`cairn shard transfer [^;]+`)
			c.healthy()
			w.Run(rebuildCommand)
			c.healthy().AwaitWarning("is damaged").Run(`cairn shard backup create \S+ --wait`)
		}
	}},
	// This case is the last, because a copy that is rebuilt would need the slot again.
	{"shortfalls", "physical slot barman", func(c *cluster, p, s *machine) (*machine, remedy) {
		p.psql("select pg_create_physical_replication_slot('barman', true)")
		return s, func(rig.Warning) {
			for _, m := range c.others(p) {
				m.AwaitWarning("physical slot barman").Run(`cairn-postgres psql -c ".*"`)
			}
		}
	}},
}

func TestAdviceOfWarningsEndsThem(t *testing.T) {
	startAsSetUp(t, initial.Layout{Replicas: 3, Backups: true}).followAdvice(warningCases)
}

// followAdvice runs each case as a subtest that is named after its topic.
func (c *cluster) followAdvice(cases []warningCase) {
	for _, fault := range cases {
		c.Step(fault.topic, func() {
			primary := c.healthy()
			m, follow := fault.inject(c, primary, c.others(primary)[0])
			follow(m.AwaitWarning(fault.cause))
			c.awaitProblem(noProblems)
		})
	}
}
