//go:build servers

package postgres_test

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard"
)

func TestSettings(t *testing.T) {
	c := startCluster(t, nil)
	reload := func(name string, value any) {
		t.Helper()
		for _, m := range c.machines {
			m.parameters[name] = value
			_, err := m.agent("reload")
			c.Must(err)
		}
	}
	p := c.primary()
	reload("work_mem", "7MB")
	for _, m := range c.machines {
		m.awaitValue("show work_mem", "7MB")
	}

	p.parameters["work_mem"] = "much"
	_, err := p.agent("reload")
	c.Must(rig.Contains(fmt.Sprint(err), `invalid value for parameter "work_mem"`))
	p.parameters["work_mem"], p.config["pg_hba"] = "8MB", []string{"host all all 127.0.0.0/8 trsut"}
	_, err = p.agent("reload")
	c.Must(rig.Contains(fmt.Sprint(err), `invalid authentication method "trsut"`))
	p.parameters["work_mem"], p.config["pg_hba"] = "7MB", []string{"host all all 127.0.0.0/8 trust"}
	p.awaitValue("show work_mem", "7MB")

	_, err = p.query("alter system set synchronous_standby_names = ''")
	c.Must(rig.Contains(fmt.Sprint(err), "is managed by Cairn"))
	p.exec("alter system set lock_timeout = '77s'", "select pg_reload_conf()")

	writer := p.session()
	reload("max_connections", 120)
	for _, m := range c.others(p) {
		m.awaitValue("show max_connections", "120")
	}
	_, err = query(writer, "insert into t values ('a')")
	c.Must(err)
	c.wantRestartsApart(c.others(p))
	c.AwaitOutput("shard show pg/0", "max_connections: applied when the server restarts at its next hand-over")
	next := c.others(c.healthy())[0]
	c.transfer(next)
	p.awaitValue("select current_setting('max_connections') || current_setting('lock_timeout')", "12077s")

	reload("max_connections", 60) // standbys must not go below the primary
	c.Await("the restart of a standby", func() error {
		return rig.Contains(p.Read("pg/agent.log"), "--max_connections=120")
	})
	c.Await("the restart of the other", func() error {
		third := slices.DeleteFunc(c.others(p), func(m *machine) bool { return m == next })[0]
		return rig.Contains(third.Read("pg/agent.log"), "--max_connections=120")
	})
	c.healthy()
	c.transfer(p)
	p.awaitValue("show max_connections", "60")
	p.wantLog("need a restart", 1)
	for _, m := range c.others(p) {
		m.awaitValue("show max_connections", "60")
	}
	c.awaitProblem("No problems found")
}

// wantRestartsApart checks that one standby streamed again before the other stopped.
func (c *cluster) wantRestartsApart(standbys []*machine) {
	c.Helper()
	c.healthy()
	restart := regexp.MustCompile(
		`(?s)(\S+ \S+) \S+ \S+ LOG:  received fast shutdown request.*?\n(\S+ \S+) \S+ \S+ LOG:  started streaming`)
	a, b := restart.FindStringSubmatch(standbys[0].Read("pg/0/server.log")),
		restart.FindStringSubmatch(standbys[1].Read("pg/0/server.log"))
	if a == nil || b == nil {
		c.Fatal("a standby has not restarted")
	} else if a[1] < b[2] && b[1] < a[2] {
		c.Errorf("the restarts overlap: %s to %s, and %s to %s", a[1], a[2], b[1], b[2])
	}
}

func TestAlterSystemIsRevertedWithoutModule(t *testing.T) {
	c := startCluster(t, withoutModule)
	p := c.primary()
	rule := p.exec("show synchronous_standby_names")
	p.exec("alter system set synchronous_standby_names = ''", "select pg_reload_conf()")
	c.AwaitOutput("shard show pg/0", "reverted a change of synchronous_standby_names")
	p.awaitValue("show synchronous_standby_names", rule)
	p.exec("alter system set synchronous_commit = off")
	c.AwaitOutput("shard show pg/0", "synchronous_commit = off, so a failover may lose acknowledged commits")
}

// The agent rewrites postgresql.auto.conf within a second after each ALTER SYSTEM.
//
//test:sanitizers
func TestAgentKeepsConcurrentAlterSystem(t *testing.T) {
	c := startCluster(t, nil)
	p, count := c.primary(), 0
	for start := time.Now(); time.Since(start) < 10*time.Second; {
		var script []string
		for range 20 {
			count++
			set := fmt.Sprintf("set test.p%d = on", count) // before version 17, ALTER SYSTEM needs a known name
			script = append(script, set, "alter system "+set)
		}
		p.exec(script...)
	}
	const file = "pg/0/data/postgresql.auto.conf"
	c.Await("the agent's upkeep", func() error { return rig.Contains(p.Read(file), "include") })
	if got := strings.Count(p.Read(file), "test.p"); got != count {
		t.Errorf("got %d parameters after %d times ALTER SYSTEM", got, count)
	}
	p.wantLog("in postgresql.auto.conf: set parameters", 0)
}

func TestPausedShardIsLeftAlone(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	standby := c.others(p)[0]
	c.pause()
	standby.byHand("pg_ctl", "stop", "-D", standby.Path("pg/0/data"))
	c.AwaitOutput("shard show pg/0", "the shard is paused, so the agent leaves the server alone")
	if standby.postmaster() != 0 {
		t.Error("the agent has started the standby")
	}

	next := p.nextTimeline()
	p.byHand("pg_ctl", "restart", "-D", p.Path("pg/0/data"), "-l", p.Path("pg/0/server.log"), "--no-wait")
	c.Await("a new epoch on the same node", func() error {
		out, err := p.get("/primary")
		return errors.Join(err, rig.Contains(out, `"timeline":`+next))
	})
	p.exec("insert into t values ('a')")
	c.Cairn("shard", "resume", "pg/0")
	c.awaitRows("a")
}

func (c *cluster) pause() {
	c.Helper()
	c.Cairn("shard", "pause", "pg/0")
	for _, m := range c.machines {
		c.Await("the pause", func() error {
			out, err := m.get("/status")
			return errors.Join(err, rig.Contains(out, `"paused":true`))
		})
	}
}

// The primary has its configuration outside the data directory, as on Debian. One other machine has a standby, and the
// third nothing.
func TestAdoptAndRelease(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	p, standby := c.machines[1], c.machines[2]
	for _, m := range c.machines {
		m.adopt(m.ownDir("old") + "/main")
	}
	p.byHand("initdb", "-D", p.Path("old/main"), "--auth=trust", "--no-sync")
	p.byHand("mv", p.Path("old/main/postgresql.conf"), p.Path("old/main/pg_hba.conf"),
		p.Path("old/main/pg_ident.conf"), p.Path("old"))
	startByHand := func(m *machine) {
		m.Write("old/postgresql.conf", fmt.Sprintf(
			"data_directory = '%[1]s/main'\nhba_file = '%[1]s/pg_hba.conf'\nunix_socket_directories = '%[1]s'\n"+
				"listen_addresses = '%[2]s'\nport = 6432\nwork_mem = 9MB\n", m.Path("old"), m.IP))
		m.Write("old/pg_hba.conf", "local all all peer\nhost all,replication all 127.0.0.0/8 trust\n")
		m.byHand("pg_ctl", "start", "-D", m.Path("old/main"), "-l", m.Path("old/log"),
			"-o", "--config-file="+m.Path("old/postgresql.conf"))
	}
	startByHand(p)
	standby.byHand("pg_basebackup", "-D", standby.Path("old/main"), "-h", p.IP,
		"-p", "6432", "--write-recovery-conf", "--checkpoint=fast")
	startByHand(standby)
	writer, reader := p.session(), standby.session()
	_, err := query(writer, "create table t (v text)", "insert into t values ('before')")
	c.Must(err)

	for _, m := range c.machines {
		m.start()
	}
	c.create()
	if got := c.healthy(); got != p {
		t.Fatalf("%s leads, want the running primary on %s", got.Name, p.Name)
	}
	c.AwaitOutput("shard show pg/0", p.Name+": without the module",
		"applied when the server restarts after the first hand-over")
	_, err = query(writer, "insert into t values ('adopted')")
	c.Must(err)
	_, err = query(reader, "select 1")
	c.Must(err)
	c.machines[0].awaitValue("show work_mem", "9MB")

	c.transfer(standby)
	c.Await("the end of all warnings", func() error {
		if out := c.Cairn("shard", "show", "pg/0"); strings.Contains(out, "warning") {
			return errors.New(out)
		}
		return nil
	})
	c.awaitRows("adopted,before")

	_, err = standby.agent("release")
	c.Must(rig.Contains(fmt.Sprint(err), "is not paused"))
	c.pause()
	writer = standby.session()
	for _, m := range c.machines {
		_, err := m.agent("release")
		c.Must(err)
	}
	c.Cairn("shard-group", "drop", "pg", "--yes-delete-all-of", "pg", "--force")
	for _, m := range c.machines {
		m.StopNode(syscall.SIGTERM)
		_, err := m.agent("stop")
		c.Must(err)
	}
	_, err = query(writer, "insert into t values ('released')")
	c.Must(err)
	for _, m := range c.machines {
		m.awaitValue("select count(*) from t", "3")
	}
	p.exec("select pg_promote()", "insert into t values ('promoted by its owner')")
}

// Each mistake is made on the same standby in turn, and corrected.
func TestBadInputIsNamedAndLeftAlone(t *testing.T) {
	c := startCluster(t, nil)
	m := c.others(c.primary())[0]
	data, saved := m.Path("pg/0/data"), m.Path("pg/saved")
	mistake := func(want string, make, correct func()) {
		t.Helper()
		m.Kill()
		make()
		m.start()
		c.AwaitOutput("shard show pg/0", want)
		if m.check("/health") == nil {
			t.Errorf("%s: the copy is shown as healthy", want)
		}
		m.Kill()
		correct()
	}
	var l net.Listener
	mistake("address already in use", func() {
		var err error
		l, err = net.Listen("tcp", m.IP+":6432")
		c.Must(err)
	}, func() { l.Close() })
	mistake("password_file must have the same content on all nodes", func() { m.Write("password", "wrong") }, func() {
		m.Write("password", password)
	})
	version := m.Read("pg/0/data/PG_VERSION")
	mistake("has data of PostgreSQL 14", func() { m.Write("pg/0/data/PG_VERSION", "14\n") }, func() {
		m.Write("pg/0/data/PG_VERSION", version)
	})
	var control string
	mistake("belongs to another cluster", func() {
		c.Must(os.Rename(data, saved))
		m.byHand("initdb", "-D", data, "--no-sync")
		control = m.Read("pg/0/data/global/pg_control") + m.Read("pg/0/data/postgresql.auto.conf")
	}, func() {
		if m.Read("pg/0/data/global/pg_control")+m.Read("pg/0/data/postgresql.auto.conf") != control {
			t.Error("the agent has changed the data of another cluster")
		}
		c.Must(errors.Join(os.RemoveAll(data), os.Rename(saved, data)))
	})
	m.start()
	c.healthy()

	m.byHand("pg_ctl", "promote", "-D", data, "--no-wait")
	c.AwaitOutput("shard show pg/0", "was promoted by hand")
	c.Cairn("shard-group", "drop", "pg", "--yes-delete-all-of", "pg", "--force")
	c.Await("the drop", func() error { return rig.Contains(m.Read("pg/agent.log"), "deleting the copy") })
	if kept, _ := filepath.Glob(data + ".cairn-kept-*/PG_VERSION"); len(kept) != 1 {
		t.Error("the drop has deleted the data of the server that was promoted by hand")
	}
}

// A failover ignores obstacles, so Lead has to check the files too.
func TestServerWithBrokenConfigurationDoesNotLead(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	broken, other := c.others(p)[0], c.others(p)[1]
	broken.Write("pg/0/data/postgresql.conf", "work_mme = 1MB\n")
	c.AwaitOutput("shard show pg/0", "PostgreSQL cannot reload its configuration: unrecognized configuration parameter")

	// Only that copy and the primary have the last commit, so Cairn chooses it first.
	other.Kill()
	p.exec("insert into t values ('a')")
	p.Kill()
	other.start()
	c.Await("the refusal", func() error {
		return rig.Contains(broken.Read("cairn.log"), "cannot lead: PostgreSQL cannot reload its configuration")
	})
}

var instances = flag.Int("instances", 10, "number of shards in TestInstancesStayBalanced")

func TestInstancesStayBalanced(t *testing.T) {
	c := newCluster(t, 5)
	for _, m := range c.machines {
		m.start()
	}
	c.Await("five nodes", func() error {
		if out, err := c.Try("node", "ls"); strings.Count(out, "active") != 5 {
			return errors.Join(err, errors.New(out))
		}
		return nil
	})
	c.create("--shards", fmt.Sprint(*instances))
	rows := 0
	step := func(name string, leading, holding []*machine) {
		t.Helper()
		start := time.Now()
		// On a busy machine, creating thirty servers and spreading their primaries can take more than 90 seconds.
		c.AwaitWithin(3*patience, "balance "+name, func() error { return c.checkBalance(name, leading, holding) })
		rows++
		for id := range *instances {
			c.writeAndCount(id, rows)
		}
		t.Logf("%s: took %s", name, time.Since(start).Round(time.Second))
	}
	step("at first", c.machines, c.machines)

	m := c.machines[4]
	c.Cairn("node", "drain", m.Name, "--wait")
	step("after the drain", c.others(m), c.machines)
	m.StopNode(syscall.SIGTERM)
	_, err := m.agent("stop")
	c.Must(err)
	m.start()
	c.Cairn("node", "uncordon", m.Name)
	step("after the restart", c.machines, c.machines)

	c.add().start()
	c.Await("the new node", func() error {
		out, err := c.Try("shard-group", "show", "pg")
		return errors.Join(err, rig.Contains(out, "db6"))
	})
	c.Await("the decommission", func() error { _, err := c.Try("node", "decommission", m.Name, "--wait"); return err })
	step("after the replacement", c.others(m), c.others(m))
	for id := range *instances {
		if m.Read(fmt.Sprintf("pg/%d/data/PG_VERSION", id)) != "" {
			t.Errorf("the removed node still has shard %d", id)
		}
	}
}

// checkBalance requires all copies to be healthy, each machine to be within two of its share of copies, and that no
// hand-over would spread the primaries more evenly.
func (c *cluster) checkBalance(name string, leading, holding []*machine) error {
	primaries, copies, all, led := map[string]int{}, map[string]int{}, 0, 0
	leader, standbys := map[shard.ID]string{}, map[shard.ID][]string{}
	for _, m := range holding {
		var reports []postgres.Report
		out, err := m.get("/status")
		if err := errors.Join(err, json.Unmarshal([]byte(out), &reports)); err != nil {
			return err
		}
		for _, r := range reports {
			switch mayLead := slices.Contains(leading, m); {
			case r.State == "primary" && mayLead:
				leader[r.Shard], primaries[m.Name], led = m.Name, primaries[m.Name]+1, led+1
			case r.State != "standby":
				return fmt.Errorf("shard %d on %s is %s", r.Shard, m.Name, r.State)
			case mayLead:
				standbys[r.Shard] = append(standbys[r.Shard], m.Name)
			}
		}
		copies[m.Name], all = len(reports), all+len(reports)
	}
	even := led == *instances && all == 3**instances
	for id, names := range standbys {
		even = even &&
			!slices.ContainsFunc(names, func(name string) bool { return primaries[leader[id]] > primaries[name]+1 })
	}
	for _, n := range copies {
		even = even && math.Abs(float64(n)-float64(all)/float64(len(holding))) <= 2
	}
	if !even {
		return fmt.Errorf("primaries: %v, copies: %v", primaries, copies)
	}
	c.Logf("%s: primaries %v, copies %v", name, primaries, copies)
	return nil
}

// writeAndCount adds the row n to a shard, and checks that it has all earlier ones.
func (c *cluster) writeAndCount(shard, n int) {
	c.Helper()
	var got string
	c.Await("a write", func() error {
		errs := []error{errors.New("no primary")}
		for _, m := range c.machines {
			conn, err := m.dial(shard)
			if err == nil {
				got, err = query(conn, "create table if not exists t (n int primary key)",
					fmt.Sprintf("insert into t values (%d) on conflict do nothing", n), "select count(*) from t")
				_ = conn.Close(c.Context())
			}
			errs = append(errs, err)
			if err == nil {
				return nil
			}
		}
		return errors.Join(errs...)
	})
	if got != fmt.Sprint(n) {
		c.Errorf("shard %d has %s rows, want %d", shard, got, n)
	}
}
