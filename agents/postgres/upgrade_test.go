//go:build servers

package postgres_test

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/rig"
)

var (
	upgradeScale = flag.Int("upgrade-scale", 1, "pgbench's scale in TestUpgradeUnderLoad; 67 is about 1 GB")
	// The system's packages may have fixes that the pinned later version lacks, and pg_upgrade can fail on those.
	upgradeFrom = flag.String("upgrade-from", "/opt/postgresql-15/bin", "directory of the version to upgrade")
	upgradeTo   = flag.String("upgrade-to", "", "directory of the version to upgrade to (default: the newest one)")

	buildTargetModule = sync.OnceValues(func() (string, error) { return buildModule(targetBinDir()) })
)

const selectMajor = "select current_setting('server_version_num')::int / 10000"

func targetBinDir() string { return cmp.Or(*upgradeTo, newestBinDir()) }

// needLaterVersion skips the test unless there is a version to upgrade to.
func needLaterVersion(t *testing.T) {
	if from := majorVersion(*upgradeFrom); from >= majorVersion(targetBinDir()) {
		t.Skip("SKIPPED: needs two versions of PostgreSQL: run tools/install-postgres.sh 15 18")
	} else if from != majorVersion(*binDir) {
		t.Skip("runs only with the version that is upgraded: pass -postgres", from)
	}
	if _, err := buildTargetModule(); err != nil {
		t.Fatal(err)
	}
}

func withOldVersion(m *machine) { m.config["bin_dir"] = *upgradeFrom }

// wantVersion waits until the machines run the version in a directory.
func wantVersion(bin string, machines ...*machine) {
	for _, m := range machines {
		m.cluster.Helper()
		m.awaitValue(selectMajor, fmt.Sprint(majorVersion(bin)))
	}
}

// depositors are clients that commit on any primary, and remember which commits were acknowledged.
type depositors struct {
	*cluster
	stop func()

	mu           sync.Mutex
	acknowledged []int
	last         time.Time
	longestPause time.Duration
}

// startDepositors creates pgbench's tables. Each transaction adds 1 to an account, and records its own number.
func (c *cluster) startDepositors(scale int) *depositors {
	p := c.primary()
	p.byHand("pgbench", "--initialize", fmt.Sprint("--scale=", scale), "-h", p.IP, "-p", fmt.Sprint(p.port), "postgres")
	p.exec("create table deposits (id int primary key)", "create extension amcheck")
	var hosts []string
	for _, m := range c.machines {
		hosts = append(hosts, m.IP)
	}
	conninfo := fmt.Sprintf("host=%s port=%d user=%s dbname=postgres sslmode=disable target_session_attrs=read-write",
		strings.Join(hosts, ","), p.port, superuser())
	ctx, cancel := context.WithCancel(c.Context())
	var clients sync.WaitGroup
	d := &depositors{cluster: c, last: time.Now(), stop: func() { cancel(); clients.Wait() }}
	const count = 4
	for first := range count {
		clients.Go(func() {
			for id := first; ctx.Err() == nil; <-time.After(200 * time.Millisecond) {
				conn, err := pgx.Connect(ctx, conninfo)
				for ; err == nil; id += count {
					if err = d.deposit(ctx, conn, id, 1+id*7919%(scale*100_000)); err != nil {
						_ = conn.Close(ctx)
					}
					<-time.After(40 * time.Millisecond) // limits the load
				}
			}
		})
	}
	d.awaitCommit()
	return d
}

func (d *depositors) deposit(ctx context.Context, conn *pgx.Conn, id, account int) error {
	if _, err := conn.Exec(ctx, `with d as (insert into deposits values ($1))
		update pgbench_accounts set abalance = abalance + 1 where aid = $2`, id, account); err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.acknowledged = append(d.acknowledged, id)
	d.longestPause, d.last = max(d.longestPause, time.Since(d.last)), time.Now()
	return nil
}

// awaitCommit waits for another commit, and returns the longest time without one since the previous call.
func (d *depositors) awaitCommit() (pause time.Duration) {
	d.Helper()
	start := time.Now()
	d.Await("a commit", func() error {
		d.mu.Lock()
		defer d.mu.Unlock()
		if d.last.Before(start) {
			return errors.New("none was acknowledged")
		}
		pause, d.longestPause = d.longestPause, 0
		return nil
	})
	return pause.Round(10 * time.Millisecond)
}

// verify stops the clients, and checks that each machine has all acknowledged commits, and intact tables.
func (d *depositors) verify(machines ...*machine) {
	d.Helper()
	d.awaitCommit()
	d.stop()
	ids := strings.ReplaceAll(fmt.Sprint(d.acknowledged), " ", ",")
	for _, m := range machines {
		m.awaitValue("select count(*) from deposits where id = any(array"+ids+")", fmt.Sprint(len(d.acknowledged)))
		m.awaitValue("select sum(abalance) - (select count(*) from deposits) from pgbench_accounts", "0")
		m.awaitValue("select count(*) from verify_heapam('pgbench_accounts')", "0")
		m.exec("select bt_index_check('pgbench_accounts_pkey', true), bt_index_check('deposits_pkey', true)")
	}
	d.Logf("%d copies have all %d acknowledged commits", len(machines), len(d.acknowledged))
}

// faultyVersion is the target version, with a shell script in front of some of its programs.
type faultyVersion struct {
	*cluster
	bin string
}

func (c *cluster) newFaultyVersion() faultyVersion {
	v := faultyVersion{c, filepath.Join(c.Dir, "bin")}
	entries, err := os.ReadDir(targetBinDir())
	c.Must(errors.Join(err, os.Mkdir(v.bin, 0o755)))
	for _, e := range entries {
		switch program, path := filepath.Join(targetBinDir(), e.Name()), filepath.Join(v.bin, e.Name()); e.Name() {
		case "initdb", "pg_upgrade", "pg_dumpall", "vacuumdb":
			const script = "#!/bin/sh\nprogram=%s\n. %s/fault\nexec $program \"$@\"\n"
			c.Must(os.WriteFile(path, fmt.Appendf(nil, script, program, v.bin), 0o755))
		default:
			c.Must(os.Symlink(program, path))
		}
	}
	v.inject("none", "")
	return v
}

// inject runs shell commands before each call that matches a pattern. It replaces the previous fault.
func (v faultyVersion) inject(pattern, commands string) {
	v.Must(os.WriteFile(v.bin+"/fault",
		fmt.Appendf(nil, `case "${0##*/} $*" in %s) %s;; esac`, pattern, commands), 0o644))
}

func (v faultyVersion) command() string { return "shard upgrade pg/0 --bin-dir " + v.bin }

// startAndHold starts an upgrade, and holds it at a call that matches, after some commands. It returns the operation.
func (v faultyVersion) startAndHold(pattern, commands string, flags ...string) (op string, release func()) {
	v.Helper()
	held := filepath.Join(v.machines[0].ownDir("signals"), "held")
	v.Must(os.RemoveAll(held))
	v.inject(pattern, fmt.Sprintf("%s\ntouch %s; while [ -e %[2]s ]; do sleep 0.1; done", commands, held))
	out := v.Cairn(append(strings.Fields(v.command()), flags...)...)
	v.Await("the call "+pattern, func() error {
		_, err := os.Stat(held)
		return err
	})
	return operationIn(out), func() { v.Must(os.Remove(held)) }
}

// operationIn returns the id of the operation that a command has started.
func operationIn(out string) string {
	return regexp.MustCompile(`(?i)operation (\d+)`).FindStringSubmatch(out)[1]
}

// wantFiles waits until a number of the machine's files match a pattern.
func (m *machine) wantFiles(pattern string, want int) (got []string) {
	m.cluster.Helper()
	m.cluster.Await("the files of "+m.Name, func() error {
		got, _ = filepath.Glob(m.Path(pattern))
		if len(got) != want {
			return fmt.Errorf("got %v, want %d", got, want)
		}
		return nil
	})
	return got
}

// startWithTablespace returns a cluster whose table t is in a tablespace, if the test has the right to mount.
func startWithTablespace(t *testing.T) *cluster {
	if exec.Command("unshare", "--mount", "true").Run() != nil {
		return startCluster(t, withOldVersion)
	}
	c := startCluster(t, func(m *machine) {
		withOldVersion(m)
		m.mount = m.cluster.machines[0].ownDir("mnt")
		m.byHand("mkdir", m.ownDir("volume")+"/fast")
	})
	p := c.primary()
	p.exec("create tablespace fast location '"+p.mount+"/fast'", "alter table t set tablespace fast")
	return c
}

func (c *cluster) wantNoLeftovers() {
	c.Helper()
	for _, m := range c.machines {
		m.wantFiles("pg/0/data*", 1)
		if m.mount != "" {
			m.wantFiles("volume/fast/*", 1)
		}
	}
}

//test:ci
func TestUpgradeUnderLoad(t *testing.T) {
	needLaterVersion(t)
	c := startWithTablespace(t)
	c.transfer(c.others(c.primary())[0]) // pg_upgrade returns to timeline 1, and the shard must not
	p := c.primary()
	p.exec("insert into t values ('a')", "select lo_from_bytea(7000, 'large')", "alter system set work_mem = '7MB'",
		"create database shop", "create unlogged table cache as select 1",
		"create statistics pair on v, length(v) from t")
	clients := c.startDepositors(*upgradeScale)
	page := c.openPage("how-to/postgres/upgrade.md", c.healthy(), "/usr/lib/postgresql/18/bin", targetBinDir())

	postmaster := p.postmaster()
	page.next(nil, "unlogged tables (1) are emptied", "the way back ends here")
	p.wantPrimary(postmaster, "after a dry run")
	c.wantNoLeftovers()

	clients.awaitCommit()
	clones := c.countClones()
	page.next(nil, "the shard serves the new data")
	t.Logf("time without writes: %s, with %s", clients.awaitCommit(),
		c.healthy().exec("select pg_size_pretty(pg_database_size('postgres'))"))
	if got := c.countClones() - clones; got != 0 {
		t.Errorf("got %d clones, want the standbys to keep their tables", got)
	}
	c.wantNoLeftovers()
	p.awaitValue("show work_mem", "7MB")
	for _, m := range c.machines {
		m.awaitValue("select encode(lo_get(7000), 'escape')", "large")
		m.awaitValue("select count(*) from pg_statistic_ext_data", "1")
		m.awaitValue("select count(*) from pg_settings where name = 'cairn.lease_file'", "1")
	}

	// A failover and a restart keep the version, although bin_dir still names the old one.
	p = c.primary()
	p.Kill()
	c.successor(p).exec("insert into cache values (2)")
	p.start()
	c.awaitRows("a")
	clients.verify(c.machines...)

	// So does a copy on a machine that has not seen the upgrade.
	late := c.add()
	late.mount = p.mount
	late.byHand("mkdir", late.ownDir("volume")+"/fast")
	late.start()
	c.AwaitOutput("policy set --keyspace pg observers=1")
	wantVersion(targetBinDir(), c.machines...)
}

func (c *cluster) countClones() (n int) {
	for _, m := range c.machines {
		n += strings.Count(m.Read("pg/agent.log"), "cloning the leader")
	}
	return n
}

func TestUpgradeIsRefusedWhileDatabaseServes(t *testing.T) {
	needLaterVersion(t)
	c := startCluster(t, withOldVersion)
	p := c.primary()
	postmaster, command := p.postmaster(), "shard upgrade pg/0 --bin-dir "+targetBinDir()
	c.wantRefusal("shard upgrade pg/0 --bin-dir /nowhere", "/nowhere has no PostgreSQL")
	c.wantRefusal("shard upgrade pg/0 --bin-dir "+*upgradeFrom, "name a later major version")
	c.wantRefusal(command+" --option mode=fast", "unknown option")

	p.exec("create table calls (f regproc)")
	c.wantRefusal(command, "reg* data types")
	c.Must(rig.Contains(p.Read("pg/0/pg_upgrade.log"), "public.calls.f"))
	p.exec("drop table calls")

	if majorVersion(*upgradeFrom) < 17 && majorVersion(targetBinDir()) >= 17 { // that version has removed all three
		p.exec("create extension adminpack")
		c.wantRefusal(command, "lacks the extension adminpack in database postgres")
		p.exec("drop extension adminpack", "create view checkpoints as select checkpoints_timed from pg_stat_bgwriter")
		c.wantRefusal(command, "checkpoints_timed does not exist")
		p.exec("drop view checkpoints")
		c.others(p)[0].exec("alter system set db_user_namespace = off")
		c.wantRefusal(command, `unrecognized configuration parameter "db_user_namespace"`)
	}
	p.wantPrimary(postmaster, "after the refusals")
	c.wantNoLeftovers()
}

func TestUpgradeGoesBackFromEachStep(t *testing.T) {
	needLaterVersion(t)
	c := startWithTablespace(t)
	c.primary().exec("insert into t values ('a')")
	v, clients := c.newFaultyVersion(), c.startDepositors(1)
	wentBack := func(fault string) {
		t.Helper()
		t.Logf("%s: no writes for %s", fault, clients.awaitCommit())
		c.awaitRows("a")
		wantVersion(*upgradeFrom, c.machines...)
		c.wantNoLeftovers()
	}
	fail := func(step, pattern, commands, reason string) {
		t.Helper()
		v.inject(pattern, commands)
		c.Must(rig.Contains(fmt.Sprint(c.Try(strings.Fields(v.command()+" --wait")...)), reason, "keeps its data"))
		wentBack(step)
	}
	const (
		prepare   = "initdb*staged?--no-sync*"
		dump      = "pg_dumpall*--globals-only*" // pg_upgrade runs a primary on the old data
		pgUpgrade = "pg_upgrade*--jobs*"
		runIt     = `$program "$@";`
	)
	fail("prepare", prepare, runIt+"echo disk full >&2; exit 1", "disk full")

	// The primary crashes just before its shutdown.
	p := c.primary()
	op, release := v.startAndHold(prepare, "")
	stuck := p.session().PgConn().Exec(t.Context(), "copy (select) to program '"+fmt.Sprintf(
		`trap "" TERM INT; until grep -q stopping postmaster.pid; do sleep 0.1; done; kill -QUIT %d'`, p.postmaster()))
	release()
	c.AwaitOutput("op show "+op, "has not shut down in order", "keeps its data")
	_ = stuck.Close()
	wentBack("stop")

	fail("pg_upgrade", dump, "exit 1", "pg_upgrade has failed")
	fail("first start", pgUpgrade, `$program "$@" && chmod 777 ../data.cairn-staged; exit`, "does not start")
	fail("standby", "initdb?--sync-only*/"+c.others(c.primary())[0].Name+"/*",
		"echo I/O error >&2; exit 1", "I/O error")

	op, _ = v.startAndHold(dump, "")
	c.Cairn("op", "cancel", op)
	wentBack("cancel")

	// The machine of the primary also drives the operation, and dies after pg_upgrade has disabled the old data.
	p = c.primary()
	op, _ = v.startAndHold(pgUpgrade, runIt)
	c.driveFrom(p)
	p.Kill()
	p.wantFiles("pg/0/data/global/pg_control.old", 1)
	c.successor(p)
	c.AwaitOutput("op show "+op, "keeps its data")
	p.start()
	wentBack("lost primary")

	// After the switch, a failure is only reported.
	op, release = v.startAndHold("vacuumdb?--all*", "program=false")
	c.wantRefusal("op cancel "+op, "cannot go back")
	release()
	c.AwaitOutput("op show "+op, "serves the new data, but", "run vacuumdb")
	c.awaitRows("a")
	wantVersion(v.bin, c.machines...)
	clients.verify(c.machines...)
}

// Both faults occur while pg_upgrade runs a server, and last longer than the agent tolerates a hang.
func TestUpgradeGoesBackIfPgUpgradeHangsButNotIfItIsSlow(t *testing.T) {
	needLaterVersion(t)
	c, m := startAlone(t, func(m *machine) {
		withOldVersion(m)
		m.config["unresponsive_after"] = "1s"
	})
	m.exec("create table kept as select 'a' v")
	v := c.newFaultyVersion()
	const dump = "pg_dumpall*--globals-only*"

	v.inject(dump, "kill -STOP $$")
	op := operationIn(c.Cairn(strings.Fields(v.command())...))
	c.AwaitOutput("op show "+op, "pg_upgrade has done no work for 12s", "keeps its data")
	wantVersion(*upgradeFrom, m)
	m.exec("insert into kept values ('b')")

	v.inject(dump, "for i in $(seq 16); do sleep 1; done")
	c.Cairn(strings.Fields(v.command() + " --wait")...)
	wantVersion(v.bin, m)
	m.awaitValue("select string_agg(v, ',' order by v) from kept", "a,b")
}

// driveFrom makes a node the leader of the range that stores the operations.
func (c *cluster) driveFrom(m *machine) {
	c.Helper()
	c.AwaitOutput("range transfer --range r3 --to " + m.Name)
}

func TestUpgradeWithWitnessSurvivesLossOfDriver(t *testing.T) {
	needLaterVersion(t)
	c := startWithWitness(t, withOldVersion)
	c.Cairn("policy", "set", "--keyspace", "pg", "constraints=-use=reports")
	witness, observer, delayed := c.machines[0], c.add(), c.add()
	delayed.config["replay_delay"] = "1h"
	for _, m := range []*machine{observer, delayed} {
		withOldVersion(m)
		m.Flags = []string{"--locality", "use=reports"}
		m.start()
	}
	c.AwaitOutput("policy set --keyspace pg observers=2 observer_constraints=+use=reports")
	c.Await("the observers", func() error {
		return errors.Join(observer.check("/observer"), delayed.check("/observer"))
	})
	v, clients := c.newFaultyVersion(), c.startDepositors(1)
	primary, standby := c.awaitPair()

	op, release := v.startAndHold("pg_upgrade*--jobs*", "", "--option", "keep-former=true")
	c.driveFrom(witness)
	witness.Kill()
	release()
	c.AwaitOutput("op show "+op, "the shard serves the new data")
	c.awaitPair()
	wantVersion(v.bin, c.machines[1:]...)
	c.primary().exec("insert into t values ('new')")
	clients.verify(primary, standby, observer)
	observer.wantLog("cloning the leader", 1)
	delayed.wantFiles("pg/0/data.cairn-kept-*", 1)

	// The old version still runs on what the standby has kept.
	standby.awaitValue(selectRows, "new")
	standby.exec("checkpoint")
	kept := *standby
	kept.port++
	kept.byHand(*upgradeFrom+"/pg_ctl", "start", "-D", kept.wantFiles("pg/0/data.cairn-kept-*", 1)[0],
		"-l", kept.Path("pg/kept.log"),
		"-o", fmt.Sprint("-p ", kept.port))
	kept.awaitValue("select pg_relation_size('t')", "0")
	kept.awaitValue("select sum(abalance) - (select count(*) from deposits) from pgbench_accounts", "0")
}

// As on Debian, the configuration files are outside of the data directory, and the data has no checksums.
func TestUpgradeAdoptedDatabase(t *testing.T) {
	needLaterVersion(t)
	t.Parallel()
	c := newCluster(t, 3)
	p := c.machines[0]
	p.byHand(*upgradeFrom+"/initdb", "-D", p.ownDir("old")+"/main", "--auth=trust",
		"--no-sync", "--locale=C", "--encoding=LATIN1")
	p.byHand("sh", "-c", "cd $0 && mv main/postgresql.conf main/pg_*.conf .", p.Path("old"))
	p.Write("old/postgresql.conf", fmt.Sprintf("data_directory = '%[1]s/main'\nhba_file = '%[1]s/pg_hba.conf'\n"+
		"unix_socket_directories = '%[1]s'\nlisten_addresses = '%[2]s'\nport = 6432\nwork_mem = 9MB\n",
		p.Path("old"), p.IP))
	p.byHand(*upgradeFrom+"/pg_ctl", "start", "-D", p.Path("old/main"), "-l", p.Path("old/log"),
		"-o", "--config-file="+p.Path("old/postgresql.conf"))
	for _, m := range c.machines {
		withOldVersion(m)
		m.adopt(m.ownDir("old") + "/main")
		m.start()
	}
	c.create()
	c.healthy().exec("create table t as select 'a' v")
	c.Cairn("shard", "upgrade", "pg/0", "--bin-dir", targetBinDir(), "--wait")
	c.awaitRows("a")
	wantVersion(targetBinDir(), c.machines...)
	p.awaitValue("select current_setting('work_mem') || ' ' || current_setting('server_encoding')", "9MB LATIN1")
}

// Without bin_dir, an agent's default becomes the newer version as soon as that is installed.
func TestNewerDefaultVersionDoesNoHarm(t *testing.T) {
	needLaterVersion(t)
	c := startCluster(t, nil)
	c.primary().exec("insert into t values ('a')")
	for i, m := range c.others(c.primary()) {
		m.Kill()
		if i == 1 {
			c.Must(os.RemoveAll(m.Path("pg/0/data")))
		}
		m.config["bin_dir"] = targetBinDir()
		m.start()
		c.awaitRows("a")
	}
	wantVersion(*upgradeFrom, c.machines...)
}

func TestBackupsContinueAfterUpgrade(t *testing.T) {
	needLaterVersion(t)
	c := startCluster(t, func(m *machine) { withOldVersion(m); withCommands(m) })
	c.Cairn("shard", "backup", "create", "pg/0", "--wait") // on timeline 1, with which the upgraded data starts too
	c.transfer(c.others(c.primary())[0])
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.primary().exec("insert into t values ('a')")
	out := c.Cairn("shard", "upgrade", "pg/0", "--bin-dir", targetBinDir(), "--wait")
	c.awaitProblem("all backups are outdated")
	c.Must(rig.Contains(out, "nothing can be restored until the next backup"))
	c.wantRefusal("shard restore pg/0 --latest --dry-run", "no backup that leads to")
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.healthy().exec("insert into t values ('b')")
	c.primary().archiveAll()
	c.AwaitOutput("status") // fails if the archive has a problem
	c.Cairn("shard", "restore", "pg/0", "--latest", "--wait")
	c.awaitRows("a,b")
	wantVersion(targetBinDir(), c.machines...)
}

// Which half of this test runs depends on the version of pgBackRest.
func TestUpgradeWithPgBackRest(t *testing.T) {
	needLaterVersion(t)
	c := startCluster(t, func(m *machine) { withOldVersion(m); withRepository(m) })
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	if _, err := c.Try("shard", "upgrade", "pg/0", "--bin-dir", targetBinDir(), "--wait"); err != nil {
		c.Must(rig.Contains(err.Error(), "the backup tool cannot handle PostgreSQL", "unexpected control version"))
		wantVersion(*upgradeFrom, c.machines...)
	} else {
		wantVersion(targetBinDir(), c.machines...)
	}
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.healthy().exec("insert into t values ('a')")
	c.Cairn("shard", "restore", "pg/0", "--latest", "--wait")
	c.awaitRows("a")
	t.Log("backed up and restored version", c.primary().exec(selectMajor))
}

// pg_upgrade changes the system identifier. Here, the repository gets another one instead, so that the test does not
// need a pgBackRest that knows two versions.
func TestRepositoryFollowsOnlyItsUpgradedDatabase(t *testing.T) {
	c := startCluster(t, withRepository)
	p := c.primary()
	p.archiveAll()
	former := p.ownDir("former") + "/data"
	p.byHand("initdb", "-D", former, "--no-sync")
	_, err := p.pgbackrest("stanza-upgrade", "--no-online", "--pg1-path="+former)
	c.Must(err)
	c.wantRefusal("shard backup create pg/0 --wait", "belongs to another database")
	systemID := binary.NativeEndian.Uint64([]byte(p.Read("former/data/global/pg_control")))
	p.Write("pg/0/data/cairn-upgraded-from", fmt.Sprintln(systemID))
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
}
