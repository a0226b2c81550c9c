//go:build servers

package postgres_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/rig"
)

// patroniConfig follows Debian's template, with a shorter cycle. The ports 8008 and 8009 are swapped compared with the
// page, because the other tests expect the agents on 8008.
const patroniConfig = `scope: 15-main
name: {name}
restapi: {listen: "{ip}:8009", connect_address: "{ip}:8009"}
etcd3: {hosts: "{etcd}"}
bootstrap:
  initdb: [no-sync]
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    check_timeline: true
    synchronous_mode: {sync}
    synchronous_mode_strict: {sync}
    postgresql:
      use_pg_rewind: true
      parameters: {max_connections: 120, work_mem: 9MB, shared_preload_libraries: pg_stat_statements}
      pg_hba:
      - local all,replication all peer
      - host all {user} 127.0.0.0/8 trust
      - host replication replicator 127.0.0.0/8 md5
postgresql:
  listen: "{ip}:6432"
  connect_address: "{ip}:6432"
  use_unix_socket: true
  bin_dir: {bin}
  data_dir: {dir}/old/main
  config_dir: {dir}/{config}
  pgpass: {dir}/old/pgpass
  basebackup: {checkpoint: fast}
  authentication:
    superuser: {username: {user}}
    replication: {username: replicator, password: rep-pass}
  recovery_conf:
    restore_command: pgbackrest --config={dir}/pgbackrest.conf --stanza=main archive-get %f %p
  parameters:
    shared_buffers: 16MB
    unix_socket_directories: {dir}/old
    logging_collector: "on"
    log_directory: {dir}/old
    log_filename: log
    archive_mode: "on"
    archive_command: pgbackrest --config={dir}/pgbackrest.conf --stanza=main archive-push %p
`

const patroniArchiveConfig = `[global]
repo1-path={repository}
repo1-bundle=y
compress-type=lz4
start-fast=y
log-level-file=off
lock-path={dir}/old
[main]
pg1-path={dir}/old/main
pg1-port=6432
pg1-socket-path={dir}/old
`

// patroniCluster is a cluster whose servers were created by Patroni. Its first machine has the primary.
type patroniCluster struct {
	*cluster
	members   []*machine
	processes map[*machine]*rig.Process
}

// insertLoad inserts numbers into the table t, on whichever server is the primary.
type insertLoad struct {
	stop     func()
	failures atomic.Int64

	mu           sync.Mutex
	acknowledged []int64
	slowest      time.Duration // of the inserts since the last report
}

// The configuration is outside the data directory, as on Debian.
//
//test:ci
func TestPatroniPage(t *testing.T) {
	startPatroni(t, 3, "{sync}", "true", "{config}", "etc").runPage()
}

func TestAsynchronousPatroniPairGetsWitness(t *testing.T) {
	startPatroni(t, 2, "{sync}", "false", "{config}", "old/main").
		runPage(" db3;", ";", ", 'db3'", "", "--storage postgres", "--storage postgres replicas=2 witnesses=1")
}

// Patroni's postgresql.conf has recovery targets, a rule for synchronous standbys, and absolute paths. On Debian, the
// backup lacks that file.
func TestRestoreBackupOfPatroni(t *testing.T) {
	for name, dir := range map[string]string{"Debian": "etc", "plain": "old/main"} {
		t.Run(name, func(t *testing.T) {
			c := startPatroni(t, 2, "{sync}", "true", "{config}", dir)
			p := c.members[0]
			p.byHand("patronictl", "-c", p.Path("patroni.yml"), "pause")
			c.awaitPaused(true)
			for _, m := range c.members {
				c.stopMember(m)
			}
			target := p.exec("insert into t values (1)", "select pg_current_wal_lsn()")
			for _, m := range c.machines {
				m.start()
			}
			c.create("replicas=2", "witnesses=1", "--wait")
			p.exec("insert into t values (2)")
			c.Cairn("shard", "restore", "pg/0", "--to-lsn", target, "--wait")
			c.primary().exec("insert into t values (3)")
			for _, m := range c.members {
				m.awaitValue("select array_agg(n order by n) from t", "{1,3}")
				m.awaitValue("show hba_file", m.Path(dir+"/pg_hba.conf"))
			}
		})
	}
}

func TestCloneForgetsPatronisPaths(t *testing.T) {
	c := startCluster(t, nil)
	p := c.primary()
	const settings, rules = "pg/0/data/postgresql.conf", "pg/0/data/pg_hba.conf"
	p.Write(settings, p.Read(settings)+"hba_file = '"+p.Path(rules)+"'\n")
	m := c.others(p)[0]
	m.Kill()
	c.Must(os.RemoveAll(m.Path("pg/0/data")))
	m.start()
	m.awaitValue("show hba_file", m.Path(rules))
}

func (c *patroniCluster) runPage(replacements ...string) {
	db1, db2 := c.members[0], c.members[1]
	p := c.openPage("how-to/postgres/patroni.md", db1, append(replacements,
		"/etc/patroni/config.yml", db1.Path("patroni.yml"), "db2:8008", db2.IP+":8009",
		"-h db2", "-v ON_ERROR_STOP=1 -h "+db2.IP, "-h $host", "-v ON_ERROR_STOP=1 -h "+c.Subnet+"${host#db}")...)
	p.env = append(p.env, "no_proxy=*")
	load := c.startInserts()
	for _, m := range c.machines {
		m.start()
	}

	c.undisturbed("the take-over", load, func() {
		p.next(nil)
		c.awaitPaused(true)
		p.next(c.onMembers(func(m *machine) {
			if m == c.members[len(c.members)-1] {
				c.wantAdoptionRefused()
			}
			c.stopMember(m)
		}))
		p.next(nil, "active")
		p.next(nil)
	})
	c.AwaitOutput("shard show pg/0", db1.Name+": shared_preload_libraries: applied when the server restarts")
	p.next(nil, "transferred")
	c.awaitNoWarnings()
	db2.awaitValue("select current_setting('work_mem') || current_setting('max_connections')", "9MB120")
	db2.Kill()
	c.awaitInserts(load)
	db2.start()
	c.awaitNoWarnings()
	c.AwaitOutput("shard transfer pg/0 --to db2")
	c.awaitNoWarnings()

	if c.tls != "" {
		c.rollOutTLS("off")
	}
	c.undisturbed("the hand-back", load, func() {
		p.next(nil, "released")
		p.next(c.onMembers(func(m *machine) {
			m.StopNode(syscall.SIGTERM)
			_, err := m.agent("stop")
			c.Must(err)
		}))
		p.next(c.onMembers(c.startMember))
		p.next(c.onMembers(c.startMember))
		p.next(nil)
		c.awaitPaused(false)
	})
	for _, m := range c.members {
		m.wantLog("cloning", 0)
		m.awaitValue("select string_agg(name, ',') from pg_file_settings where sourcefile ~ 'auto.conf'", "")
		m.awaitValue("select count(*) from pg_replication_slots where slot_name ~ 'cairn'", "0")
	}
	last := c.switchOver(db2)
	c.awaitInserts(load)
	load.stop()
	for _, m := range append(c.members, c.restoreFirstBackup(last)) {
		m.awaitValue(load.countMissingSQL(), "0")
	}
	c.Logf("all servers and the restored backup have all %d acknowledged commits", len(load.acknowledged))
}

// startPatroni returns three machines, of which n have a member of a Patroni cluster with one backup. Cairn is
// configured, but has not started.
func startPatroni(t *testing.T, n int, replacements ...string) *patroniCluster {
	if _, err := exec.LookPath("etcd"); err != nil {
		t.Skip("SKIPPED: etcd is not installed")
	}
	needPgBackRest(t)
	needTool(t, "patronictl", "patronictl version 4")
	t.Parallel()
	c := &patroniCluster{cluster: newCluster(t, 3), processes: map[*machine]*rig.Process{}}
	c.members, c.machines[2].withoutAgent = c.machines[:n:n], n < 3
	primary, etcd := c.members[0], c.Subnet+"9:2379"
	primary.spawn("etcd", "--data-dir", primary.ownDir("old")+"/etcd",
		"--listen-peer-urls", "http://"+c.Subnet+"9:2380",
		"--listen-client-urls", "http://"+etcd, "--advertise-client-urls", "http://"+etcd)
	for _, m := range c.members {
		fill := strings.NewReplacer(append(replacements, "{name}", m.Name, "{ip}", m.IP, "{dir}", m.Dir, "{etcd}", etcd,
			"{bin}", *binDir, "{user}", superuser(), "{repository}", c.repository())...).Replace
		m.Write("patroni.yml", fill(patroniConfig))
		m.Write("pgbackrest.conf", fill(patroniArchiveConfig))
		m.byHand("touch", m.ownDir("etc")+"/postgresql.conf", m.Path("etc/pg_ident.conf"))
		m.adopt(m.ownDir("old") + "/main")
		m.config["backup"] = map[string]any{
			"pgbackrest": map[string]string{"config": m.Path("pgbackrest.conf"), "stanza": "main"},
		}
		m.parameters["shared_preload_libraries"] = "pg_stat_statements"
		c.startMember(m)
		if m == primary {
			m.awaitValue("select count(*) from pg_roles where rolname = 'replicator'", "1")
			m.onPatroniArchive("stanza-create")
		}
	}
	primary.awaitValue("select count(*) from pg_stat_replication where application_name ~ '^db'", fmt.Sprint(n-1))
	primary.exec("create table t (n int8 primary key)")
	primary.onPatroniArchive("backup")
	return c
}

// spawn starts a program as the user of the servers. It ends with the machine.
func (m *machine) spawn(args ...string) *rig.Process {
	if os.Geteuid() == 0 {
		args = append([]string{"setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "--reset-env",
			"env", "PATH=" + os.Getenv("PATH")}, args...)
	}
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir = m.ownDir("old")
	return m.Spawn(cmd, "patroni.log")
}

func (m *machine) onPatroniArchive(args ...string) {
	m.cluster.Helper()
	m.byHand("pgbackrest", append(args, "--config="+m.Path("pgbackrest.conf"), "--stanza=main")...)
}

func (c *patroniCluster) startMember(m *machine) {
	c.processes[m] = m.spawn("patroni", m.Path("patroni.yml"))
}

// stopMember signals only Patroni itself, as its unit does.
func (c *patroniCluster) stopMember(m *machine) {
	c.processes[m].Signal(syscall.SIGTERM)
	if state := c.processes[m].Wait(); !state.Success() {
		c.Fatalf("Patroni on %s: %s", m.Name, state)
	}
}

// awaitPaused asks the members, because patronictl waits for only one cycle.
func (c *patroniCluster) awaitPaused(want bool) {
	c.Helper()
	for _, m := range c.members {
		c.Await(fmt.Sprintf("pause=%t on %s", want, m.Name), func() error {
			out, err := rig.Output(exec.Command("curl", "-fs", "--noproxy", "*", "http://"+m.IP+":8009/patroni"))
			if strings.Contains(out, `"pause": true`) != want {
				return errors.New(out)
			}
			return err
		})
	}
}

// onMembers returns a stand-in for systemctl.
func (c *patroniCluster) onMembers(action func(*machine)) func(name, verb string) {
	return func(name, _ string) {
		for _, m := range c.members {
			if m.Name == name {
				action(m)
			}
		}
	}
}

// wantAdoptionRefused creates the group too early, and drops it again. That must not touch the primary.
func (c *patroniCluster) wantAdoptionRefused() {
	c.create(fmt.Sprint("replicas=", len(c.members)), fmt.Sprint("witnesses=", 3-len(c.members)))
	c.AwaitOutput("shard show pg/0", "Patroni still manages the server")
	c.Cairn("shard-group", "drop", "pg", "--yes-delete-all-of", "pg", "--force")
	c.members[0].wantLog("adopting", 0)
}

// undisturbed checks that steps fail no insert, and end no session on any server.
func (c *patroniCluster) undisturbed(name string, load *insertLoad, steps func()) {
	c.Helper()
	c.awaitInserts(load)
	var sessions []*pgx.Conn
	for _, m := range c.members {
		sessions = append(sessions, m.session())
	}
	load.failures.Store(0)
	load.takeSlowest()
	steps()
	c.awaitInserts(load)
	if n := load.failures.Load(); n > 0 {
		c.Errorf("%d inserts failed during %s, want none", n, name)
	}
	for _, conn := range sessions {
		c.Must(conn.Ping(c.Context()))
	}
	c.Logf("the slowest commit during %s took %s", name, load.takeSlowest().Round(time.Millisecond))
}

// awaitNoWarnings waits until all servers have the module, and could take over.
func (c *patroniCluster) awaitNoWarnings() {
	c.Helper()
	for _, m := range c.members {
		m.awaitValue("select current_setting('shared_preload_libraries') ~ 'cairn.*pg_stat_statements'", "t")
	}
	c.Await("healthy copies without warnings", func() error {
		out, err := c.Try("shard", "show", "pg/0", "-o", "json")
		if strings.Contains(out, `"warnings"`) || strings.Count(out, `"caught up"`) != len(c.members)-1 {
			return errors.New(out)
		}
		_, statusErr := c.Try("status") // fails while a standby is not in sync
		return errors.Join(err, statusErr)
	})
}

// switchOver lets Patroni choose another primary, and returns its machine.
func (c *patroniCluster) switchOver(from *machine) (to *machine) {
	c.Await("Patroni's switchover", func() error {
		out, err := rig.Output(exec.Command("patronictl", "-c", from.Path("patroni.yml"),
			"switchover", "--leader", from.Name, "--force"))
		for _, to = range c.others(from) {
			if standby, _ := to.query("select pg_is_in_recovery()"); standby == "f" {
				return nil
			}
		}
		return errors.Join(err, errors.New(out))
	})
	return to
}

// restoreFirstBackup replays the whole archive, which both managers have written, on a further machine.
func (c *patroniCluster) restoreFirstBackup(primary *machine) *machine {
	primary.exec("select pg_switch_wal()") // the restored server is a standby, and waits for this segment
	m := c.add()
	data := filepath.Join(m.ownDir("old"), "main")
	primary.onPatroniArchive("restore", "--pg1-path="+data, "--type=standby")
	m.Write("old/main/postgresql.conf", fmt.Sprintf(
		"listen_addresses = '%s'\nport = 6432\nunix_socket_directories = ''\nmax_connections = 120\n", m.IP))
	m.Write("old/main/pg_hba.conf", "host all all all trust\n")
	m.pgCtl("start")
	return m
}

func (c *patroniCluster) startInserts() *insertLoad {
	const clients, pause = 4, 20 * time.Millisecond
	var hosts []string
	for _, m := range c.members {
		hosts = append(hosts, m.IP)
	}
	conninfo := fmt.Sprintf("host=%s port=6432 user=%s dbname=postgres sslmode=disable target_session_attrs=read-write",
		strings.Join(hosts, ","), superuser())
	ctx, cancel := context.WithCancel(c.Context())
	var running sync.WaitGroup
	var last atomic.Int64
	l := &insertLoad{stop: func() { cancel(); running.Wait() }}
	for range clients {
		running.Go(func() {
			for ; ctx.Err() == nil; <-time.After(10 * pause) {
				conn, err := pgx.Connect(ctx, conninfo)
				if err != nil {
					continue
				}
				for l.insert(ctx, conn, last.Add(1)) {
					<-time.After(pause)
				}
				_ = conn.Close(ctx)
			}
		})
	}
	return l
}

// awaitInserts waits until a hundred more inserts have been acknowledged.
func (c *patroniCluster) awaitInserts(l *insertLoad) {
	c.Helper()
	want := l.count() + 100
	c.Await("inserts", func() error {
		if got := l.count(); got < want {
			return fmt.Errorf("got %d commits, want %d", got, want)
		}
		return nil
	})
}

func (l *insertLoad) insert(ctx context.Context, conn *pgx.Conn, n int64) (ok bool) {
	start := time.Now()
	if _, err := conn.Exec(ctx, "insert into t values ($1)", n); err != nil {
		l.failures.Add(1)
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.acknowledged, l.slowest = append(l.acknowledged, n), max(l.slowest, time.Since(start))
	return true
}

func (l *insertLoad) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.acknowledged)
}

func (l *insertLoad) takeSlowest() (d time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	d, l.slowest = l.slowest, 0
	return d
}

// countMissingSQL returns a query for the number of acknowledged inserts that a server lacks. The load has stopped.
func (l *insertLoad) countMissingSQL() string {
	list := strings.ReplaceAll(fmt.Sprint(l.acknowledged), " ", ",")
	return "select count(*) from (select unnest(array" + list + ") except select n from t) missing"
}
