//go:build servers

package postgres_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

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

// shell runs a script as root would on the machine, where the commands know their node and their agent's file.
func (m *machine) shell(script string) (string, error) {
	ctx, cancel := context.WithTimeout(m.cluster.Context(), patience)
	defer cancel()
	defaultFile := fmt.Sprintf(`cairn-postgres() {
		case $1 in psql | reload) set -- $1 %s "${@:2}"; esac
		command cairn-postgres "$@"
	}`, m.Path("postgres.yaml"))
	args := []string{"bash", "-ec", defaultFile + "\n" + script}
	if m.network != "" {
		args = append([]string{"nsenter", "--net=" + m.network}, args...)
	}
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env = append(os.Environ(), "PATH="+tools+":"+os.Getenv("PATH"), "CAIRN_HOST="+m.Host())
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // without a terminal, psql reads passwords from its input
	cmd.WaitDelay = time.Second                          // a child of the shell may hang
	return rig.Output(cmd)
}

// psql runs statements in one session of the local superuser, and returns their output.
func (m *machine) psql(statements ...string) string {
	m.cluster.Helper()
	script := "cairn-postgres psql -Atq -v ON_ERROR_STOP=1"
	for _, s := range statements {
		script += " -c '" + strings.ReplaceAll(s, "'", `'\''`) + "'"
	}
	out, err := m.shell(script)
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

// warningCase is a fault that causes a warning of the agent.
type warningCase struct {
	topic string
	cause string // a part of the warning
	// inject returns the machine that will have the warning, and what its operator does after reading it.
	inject func(c *cluster, primary, standby *machine) (*machine, func(warning))
}

var warningCases = []warningCase{
	{"takeover", "role cairn is missing", func(c *cluster, p, s *machine) (*machine, func(warning)) {
		c.pause()
		p.psql("drop role cairn")
		return p, func(w warning) { w.run(`cairn shard resume \S+`) }
	}},
	{"takeover", "replay is paused", func(_ *cluster, _, s *machine) (*machine, func(warning)) {
		s.psql("select pg_wal_replay_pause()")
		return s, func(w warning) { w.run(`cairn-postgres psql -c '.*'`) }
	}},
	{"takeover", "unrecognized configuration parameter", func(_ *cluster, _, s *machine) (*machine, func(warning)) {
		undo := appendLine([]*machine{s}, confFile, "wrok_mem = 8MB")
		return s, func(w warning) { w.do(s.Path(confFile), undo) }
	}},
	{"restart-pending", "max_files_per_process", func(_ *cluster, p, _ *machine) (*machine, func(warning)) {
		appendLine([]*machine{p}, confFile, "max_files_per_process = 900")
		p.psql("select pg_reload_conf()")
		return p, func(w warning) { w.run(`cairn shard transfer \S+`) }
	}},
	{"process-stopped", "checkpointer", func(_ *cluster, p, _ *machine) (*machine, func(warning)) {
		p.SignalMatching("postgres: checkpointer", syscall.SIGSTOP)
		return p, func(w warning) { w.run(`kill -CONT \d+`) }
	}},
	{"unreadable", "the server cannot read", func(c *cluster, p, _ *machine) (*machine, func(warning)) {
		file := p.Path("pg/0/data/notes")
		c.Must(os.WriteFile(file, nil, 0))
		return p, func(w warning) { w.do("move it away", func() { c.Must(os.Rename(file, p.Path("notes"))) }) }
	}},
	{"delay", "recovery_min_apply_delay", func(_ *cluster, _, s *machine) (*machine, func(warning)) {
		undo := appendLine([]*machine{s}, confFile, "recovery_min_apply_delay = 1h")
		return s, func(w warning) { w.do("remove it", undo) }
	}},
	{"settings", "synchronous_commit = off", func(_ *cluster, p, _ *machine) (*machine, func(warning)) {
		p.psql("alter system set synchronous_commit = off", "select pg_reload_conf()")
		return p, func(w warning) {
			w.do("remove it", func() { p.psql("alter system reset synchronous_commit", "select pg_reload_conf()") })
		}
	}},
	{"logins", "a test login over TCP fails", func(_ *cluster, p, _ *machine) (*machine, func(warning)) {
		p.psql("alter role cairn set session_preload_libraries = missing")
		return p, func(w warning) { w.do(`"missing"`, func() { p.psql("alter role cairn reset all") }) }
	}},
	{"primary-databases", "database shop refuses logins", func(_ *cluster, p, _ *machine) (*machine, func(warning)) {
		p.psql("alter database shop set session_preload_libraries = missing")
		return p, func(w warning) { w.do(`"missing"`, func() { p.psql("alter database shop reset all") }) }
	}},
	{"damage", "the data of this copy is damaged", func(c *cluster, p, _ *machine) (*machine, func(warning)) {
		file := p.psql("create table victim as select generate_series(1, 1000) n", "vacuum freeze analyze victim",
			"checkpoint", "select pg_relation_filepath('victim')")
		c.overwrite(p.Path("pg/0/data/"+file), 8000)
		c.wantFailure("shard backup create pg/0 --wait", "is damaged")
		return p, func(w warning) {
			p.MayLoseCopy()
			w.run(`cairn shard transfer [^;]+`)
			c.healthy()
			w.run(rebuildCommand)
			c.healthy().awaitWarning("is damaged").run(`cairn shard backup create \S+ --wait`)
		}
	}},
	// This case is the last, because a copy that is rebuilt would need the slot again.
	{"shortfalls", "physical slot barman", func(c *cluster, p, s *machine) (*machine, func(warning)) {
		p.psql("select pg_create_physical_replication_slot('barman', true)")
		return s, func(warning) {
			for _, m := range c.others(p) {
				m.awaitWarning("physical slot barman").run(`cairn-postgres psql -c ".*"`)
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
			follow(m.awaitWarning(fault.cause))
			c.awaitProblem(noProblems)
		})
	}
}

// warning is a problem that cairn status has printed about a machine, with its next step.
type warning struct {
	machine *machine
	cause   string // the part of the text by which it was found
	text    string
}

func (m *machine) awaitWarning(cause string) warning {
	m.cluster.Helper()
	w := warning{machine: m, cause: cause}
	m.cluster.Await("the problem "+cause, func() error {
		out, err := m.cluster.Try("status", "-o", "json")
		var status struct {
			Problems []struct{ Cause, Next string }
		}
		err = errors.Join(err, json.Unmarshal([]byte(out), &status))
		for _, p := range status.Problems {
			if rig.Contains(p.Cause, "pg/0 on "+m.Name, cause) == nil {
				w.text = p.Cause + "\n" + p.Next
				return nil
			}
		}
		return errors.Join(err, fmt.Errorf("got the problems %q", status.Problems))
	})
	m.cluster.Log(w.text)
	return w
}

// find returns the part of the warning that a pattern matches. values has pairs of a placeholder and its value.
func (w warning) find(pattern string, values ...string) string {
	w.machine.cluster.Helper()
	found := regexp.MustCompile(pattern).FindString(w.text)
	if found == "" {
		w.machine.cluster.Fatalf("got the warning %q, want %#q in it", w.text, pattern)
	}
	return strings.NewReplacer(values...).Replace(found)
}

// run runs the command that find returns, and returns its output.
func (w warning) run(pattern string, values ...string) string {
	w.machine.cluster.Helper()
	out, err := w.machine.shell(w.find(pattern, values...))
	w.machine.cluster.Must(err)
	return out
}

// awaitEnd waits until cairn status no longer has the warning, although it may have others.
func (w warning) awaitEnd() {
	c := w.machine.cluster
	c.Helper()
	c.Await("the end of the problem "+w.cause, func() error {
		out, err := c.Try("status", "-o", "json")
		if strings.Contains(out, w.cause) {
			return errors.New(out)
		}
		return err
	})
}

// do takes an action that is no command, after checking that the warning names it.
func (w warning) do(named string, action func()) {
	w.machine.cluster.Helper()
	w.machine.cluster.Must(rig.Contains(w.text, named))
	action()
}
