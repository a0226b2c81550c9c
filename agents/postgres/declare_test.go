//go:build servers

package postgres_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/rig"
)

const shopPassword = `it's "s3cret" \ $1`

const shopDeclaration = `version: 1
policy: {replace_after: 10m}
groups:
  pg:
    storage: postgres
    policy: {replicas: 3, failover_after: 2s}
    settings:
      tls: on
      names: [shop.example.com]
      sizing: auto
      initdb: {locale: C, wal_segment_size: 2}
      parameters: {max_connections: 50}
      pg_hba: [hostssl shop all 127.0.0.0/8 scram-sha-256]
    objects:
      roles:
        shop: {password: "${secret:shop}"}
        reports: {member_of: [pg_read_all_data], connection_limit: 10}
      databases:
        shop: {owner: shop, extensions: [pg_trgm]}
`

const sqlStandbysWithCertificate = `
	select count(*) from pg_stat_replication join pg_stat_ssl using (pid) where client_dn like '%CN=cairn'`

// fastGates shorten a rollout.
var fastGates = []string{"--settle", "1ms", "--bake", "3s", "--stages", "1", "--max-slowdown", "0"}

// apply returns both outputs of cairn apply, and its exit code.
func (c *cluster) apply(declaration string, flags ...string) (string, int) {
	cmd := c.Command(declaration, append(append([]string{"apply", "-f", "-"}, fastGates...), flags...)...)
	out, _ := cmd.CombinedOutput() // the exit code tells
	return string(out), cmd.ProcessState.ExitCode()
}

func (c *cluster) wantApply(code int, text, declaration string, flags ...string) {
	c.Helper()
	out, got := c.apply(declaration, flags...)
	c.Logf("apply %s:\n%s", strings.Join(flags, " "), out)
	if got != code || !strings.Contains(out, text) {
		c.Fatalf("apply of %s: got exit code %d, want %d and %q", declaration, got, code, text)
	}
}

// startShop starts three machines that have no password file, and applies shopDeclaration.
func startShop(t *testing.T, configure func(*machine)) *cluster {
	t.Parallel()
	c := newCluster(t, 3)
	c.Secure = true
	for _, m := range c.machines {
		delete(m.config, "password_file")
		if configure != nil {
			configure(m)
		}
		m.start()
	}
	c.Await("the secret", func() error {
		_, err := rig.Output(c.Command(shopPassword+"\n", "secret", "set", "pg/shop"))
		return err
	})
	c.wantApply(0, "applied", shopDeclaration)
	c.machines[0].Write("ca.crt", c.Cairn("ca", "export", "--group", "pg"))
	return c
}

// asShop runs statements as the application does, with the root that startShop has exported.
func (c *cluster) asShop(statements ...string) (string, error) {
	var hosts []string
	for _, m := range c.machines {
		hosts = append(hosts, m.IP)
	}
	cfg, err := pgx.ParseConfig(fmt.Sprintf("host=%s port=6432 user=shop dbname=shop sslmode=verify-full "+
		"sslrootcert=%s target_session_attrs=read-write connect_timeout=5",
		strings.Join(hosts, ","), c.machines[0].Path("ca.crt")))
	c.Must(err)
	cfg.Password = shopPassword
	conn, err := pgx.ConnectConfig(c.Context(), cfg)
	if err != nil {
		return "", err
	}
	defer conn.Close(context.Background())
	return query(conn, statements...)
}

//test:ci
func TestApplyCreatesSecureDatabase(t *testing.T) {
	c := startShop(t, func(m *machine) { delete(m.parameters, "shared_buffers") })
	primary := c.healthy()
	_, err := c.asShop("create table t (v text)", "insert into t values ('a')", "select similarity('a', 'b')")
	c.Must(err)
	c.awaitLoginsByCertificate()
	primary.awaitValue(`select pg_size_bytes(current_setting('effective_cache_size')) /
		pg_size_bytes(current_setting('shared_buffers')) || current_setting('wal_segment_size')`, "32MB")
	c.wantApply(0, "no change", shopDeclaration)
	exported := c.Cairn("export")
	c.Must(rig.Contains(exported, "password: ${secret:shop}", "- pg_trgm", "replace_after: 10m", "storage: postgres"))
	c.wantApply(0, "no change", exported, "--dry-run")
	c.wantApply(0, "no change", "version: 1\ngroups: {pg: {settings: {}, objects: {}}}")
	c.AwaitOutput("status", "No problems found")

	primary.Kill()
	c.Await("a write after the failover", func() error {
		_, err := c.asShop("insert into t values ('b')")
		return err
	})
	primary.start()
	primary = c.healthy()

	group := func(keys string) string { return "version: 1\ngroups:\n  pg:\n    " + keys }
	c.wantApply(3, "restart and switchover", group("settings: {parameters: {max_connections: 60}}"), "--dry-run")
	c.wantApply(0, "applied 3 changes",
		group("objects: {roles: {reports: {member_of: [shop], connection_limit: null}}}"))
	c.wantApply(0, "applied 2 changes", group("objects: {databases: {scratch: {extensions: [citext]}}}"))
	drop := group("objects: {databases: {scratch: {absent: true}}, roles: {reports: {absent: true}}}")
	c.wantApply(2, "-:4: groups.pg.objects.databases.scratch: this deletes all data", drop)
	c.wantApply(0, "applied 2 changes", drop, "--yes-delete-all-of", "scratch")

	primary.exec("create role admin createrole", "create role helper in role admin")
	_, err = c.asShop("create function f() returns int return 1")
	c.Must(err)
	before := c.Cairn("export")
	for keys, want := range map[string]string{
		"shards: 2":                              `groups.pg.shards: it was fixed as "1"`,
		"settings: {initdb: {encoding: LATIN1}}": "settings.initdb: these options were fixed",
		`settings: {"${secret:shop}": 1}`:        "a key must not refer to a secret",
		"objects: {databases: {shop: {extensions: [earthdistance]}}}": "would run as the superuser",
		"settings: {tsl: on}":                   "settings.tsl: unknown key",
		"settings: {tls: off}":                  "settings.tls: the copies cannot log in",
		"settings: {parameters: {ssl: off}}":    "ssl must not be off",
		"settings: {parameters: {work_mem: x}}": "settings.parameters.work_mem: parameters:",

		`settings: {parameters: {work_mem: "${secret:none}"}}`:                     "cairn secret set pg/none",
		`settings: {parameters: {work_mem: "${secret:shop}"}}`:                     `"(secret)"`,
		"settings: {parameters: {archive_command: sh}}":                            "gives access to the machine",
		"settings: {overlays: {node=db2: {parameters: {max_connections: 20}}}}":    "on db2: an overlay must not",
		"objects: {roles: {a: {password: s3cret}}}":                                "a.password: want ${secret:NAME}",
		`objects: {roles: {a: {password: "${secret:none}"}}}`:                      "the secret none does not exist",
		"objects: {roles: {a: {superuser: true}}}":                                 "roles.a.superuser: unknown key",
		`objects: {roles: {cairn: {password: "${secret:shop}"}}}`:                  "privileged",
		`objects: {roles: {helper: {password: "${secret:shop}"}}}`:                 "privileged",
		"objects: {roles: {shop: {member_of: [helper]}}}":                          "privileged",
		"objects: {roles: {shop: {member_of: [pg_execute_server_program]}}}":       "privileged",
		"objects: {databases: {postgres: {owner: shop}}}":                          "can only have extensions",
		"objects: {databases: {shop: {encoding: LATIN1}}}":                         "it was fixed as UTF8",
		"objects: {databases: {shop: {extensions: [missing]}}, roles: {fine: {}}}": "missing is not installed",
	} {
		out, code := c.apply(group(keys))
		if code != 2 || !strings.Contains(out, "-:4: groups.pg.") || !strings.Contains(out, want) ||
			strings.Contains(out, "s3cret") {
			t.Errorf("%s: got exit code %d and %q, want 2 and %q, with the line and no secret", keys, code, out, want)
		}
	}
	if after := c.Cairn("export"); after != before {
		t.Errorf("the refused declarations have changed\n%s\nto\n%s", before, after)
	}
	c.Must(rig.Contains(c.Cairn("secret", "ls"), "pg/shop", "db1", "db2", "db3"))
	c.wantNoFileWith("s3cret")
}

// wantNoFileWith searches all files of all machines: stores, logs and databases.
func (c *cluster) wantNoFileWith(text string) {
	c.Must(filepath.WalkDir(c.Dir, func(path string, e fs.DirEntry, _ error) error { // files come and go
		if e != nil && e.Type().IsRegular() && e.Name() != "password" && !strings.Contains(path, "reserve") {
			if content, _ := os.ReadFile(path); strings.Contains(string(content), text) {
				c.Errorf("%s contains %q", path, text)
			}
		}
		return nil
	}))
}

// underLoad runs pgbench on the primary during f, and fails if a transaction or a login fails.
func (c *cluster) underLoad(f func()) {
	primary := c.healthy()
	primary.Write("insert.sql", "insert into t values ('load')")
	ctx, stop := context.WithCancel(c.Context())
	defer stop()
	failed := make(chan error, 1)
	go func() {
		for ctx.Err() == nil { // each run logs in again, and its exit code covers all its transactions
			out, err := rig.Output(exec.Command(filepath.Join(*binDir, "pgbench"),
				"-n", "-T", "2", "-R", "50", "-c", "2",
				"-f", primary.Path("insert.sql"), "-h", primary.IP, "-p", "6432", "-U", superuser(), "postgres"))
			if err := errors.Join(err, rig.Contains(out, "number of failed transactions: 0 ")); err != nil {
				failed <- err
				return
			}
		}
		failed <- nil
	}()
	f()
	stop()
	c.Must(<-failed)
	c.Logf("pgbench has committed %s transactions", primary.exec("select count(*) from t where v = 'load'"))
}

// awaitLoginsByCertificate waits until the primary admits agents only by certificate, and both standbys have shown one.
func (c *cluster) awaitLoginsByCertificate() {
	c.Helper()
	primary := c.primary()
	primary.awaitValue("select string_agg(auth_method, ',') from pg_hba_file_rules where user_name = '{cairn}'",
		"cert,reject")
	primary.awaitValue(sqlStandbysWithCertificate, "2")
}

func (c *cluster) awaitIssuer(number int) {
	for _, m := range c.machines {
		c.Await("a new certificate on "+m.Name, func() error {
			client := exec.Command("openssl", "s_client", "-starttls", "postgres", "-connect", m.IP+":6432")
			out, err := rig.Output(client)
			return errors.Join(err, rig.Contains(out, fmt.Sprintf("issuer=OU = pg, CN = Cairn group CA %d ", number)))
		})
	}
}

// The first apply is killed in each of its rollouts.
func TestTLSTurnsOnAndRotatesUnderLoad(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.cluster.Secure = true })
	const declaration = "version: 1\ngroups: {pg: {settings: {tls: on}}}"
	c.wantApply(3, "3 reloads", declaration, "--dry-run")
	primary := c.healthy()
	c.Cairn("policy", "set", "balance=off")
	c.underLoad(func() {
		for _, version := range []string{"v1", "v2"} {
			cmd := c.Command(declaration, append([]string{"apply", "-f", "-"}, fastGates...)...)
			c.Must(cmd.Start())
			c.AwaitOutput("op ls", "pg "+version)
			c.Must(cmd.Process.Kill())
			_ = cmd.Wait() // it was killed
		}
		c.wantApply(0, "waiting: another apply or a drill runs", declaration)
		c.wantApply(0, "no change", declaration)
		c.awaitLoginsByCertificate()
		c.machines[0].Write("first.crt", c.Cairn("ca", "export", "--group", "pg"))
		c.Cairn("ca", "rotate", "--group", "pg")
		c.awaitIssuer(2)
		c.Await("the end of the rotation", func() error {
			if n := strings.Count(primary.Read("pg/tls/ca.crt"), "BEGIN"); n != 1 {
				return fmt.Errorf("the primary trusts %d roots", n)
			}
			return nil
		})
		verifyWithFirstRoot := func() error {
			_, err := rig.Output(exec.Command(filepath.Join(*binDir, "psql"), "-c", "", fmt.Sprintf(
				"host=%s port=6432 user=%s dbname=postgres sslmode=verify-full sslrootcert=%s",
				primary.IP, superuser(), c.machines[0].Path("first.crt"))))
			return err
		}
		c.Must(verifyWithFirstRoot())
		c.Cairn("ca", "rotate", "--group", "pg", "--now")
		c.awaitIssuer(3)
		if verifyWithFirstRoot() == nil {
			t.Error("a client with the first root accepts the server after rotate --now")
		}
	})
	c.transfer(c.others(primary)[0])
	c.primary().exec("alter role cairn password 'another'")
	c.wantApply(4, "lacks the password", "version: 1\ngroups: {pg: {settings: {tls: off}}}")
}

// A standby's connection string must stop working when it follows another primary, even before it has reloaded.
//
//test:ci
func TestReceiverCannotLogInToFormerPrimary(t *testing.T) {
	c := startCluster(t, func(m *machine) { m.cluster.Secure, m.cluster.tls = true, "on" })
	former := c.healthy()
	standby, next := c.others(former)[0], c.others(former)[1]
	conninfo := standby.exec("show primary_conninfo")
	logIn := func() error {
		cmd := exec.Command(filepath.Join(*binDir, "psql"), "-wc", "", conninfo+" dbname=postgres")
		if os.Geteuid() == 0 {
			cmd = exec.Command("runuser", append([]string{"-u", "postgres", "--"}, cmd.Args...)...)
		}
		_, err := rig.Output(cmd)
		return err
	}
	c.Must(logIn())
	c.transfer(next)
	c.Must(rig.Contains(fmt.Sprint(logIn()), "requires a valid client certificate"))
}

func withWALDirectory(m *machine) { m.config["wal_directory"] = m.ownDir("wal") }

// wantWAL checks that the server's WAL is in the WAL directory, and how many data directories have theirs there.
func (m *machine) wantWAL(directories int) {
	m.cluster.Helper()
	target, err := os.Readlink(m.Path("pg/0/data/pg_wal"))
	found, _ := filepath.Glob(m.Path("wal/cairn-wal-*")) // the pattern is valid
	if err != nil || filepath.Dir(target) != m.Path("wal") || len(found) != directories {
		m.cluster.Fatalf("%s: got the link %q, the error %v and %v, want %d directories", m.Name, target, err, found,
			directories)
	}
}

func TestWALDirectorySurvivesRestore(t *testing.T) {
	c := startCluster(t, func(m *machine) { withWALDirectory(m); withRepository(m) })
	c.Cairn("shard", "backup", "create", "pg/0", "--wait")
	c.primary().exec("insert into t values ('a')")
	target := present()
	c.primary().exec("insert into t values ('b')")
	c.restore("--to-time", target)
	c.primary().exec("insert into t values ('c')")
	c.awaitRows("a,c")
	for _, m := range c.machines {
		m.wantWAL(2)
		m.awaitFiles("pg/0/data.cairn-kept-*/pg_wal/archive_status", 1) // the former data keeps its WAL
	}
	c.restore("--latest") // needs the WAL that was archived from the new directory
	c.awaitRows("a,c")
}

func TestWALDirectorySurvivesUpgrade(t *testing.T) {
	needLaterVersion(t)
	c := startCluster(t, func(m *machine) { withWALDirectory(m); withOldVersion(m) })
	c.primary().exec("insert into t values ('a')")
	clones := c.countClones()
	c.Cairn("shard", "upgrade", "pg/0", "--bin-dir", targetBinDir(), "--wait")
	c.primary().exec("insert into t values ('b')")
	c.awaitRows("a,b")
	wantVersion(targetBinDir(), c.machines...)
	for _, m := range c.machines {
		m.awaitFiles("pg/0/data.*", 0)
		m.wantWAL(1)
	}
	if got := c.countClones(); got != clones {
		t.Errorf("the upgrade has caused %d clones, want none", got-clones)
	}
}

func TestWALDirectorySurvivesClones(t *testing.T) {
	c := startCluster(t, withWALDirectory)
	primary := c.healthy()
	primary.exec("insert into t values ('a')")
	for _, m := range c.machines {
		m.wantWAL(1)
	}
	standby := c.others(primary)[0]
	c.Cairn("shard", "rebuild", "pg/0", "--node", standby.Name, "--wait")
	c.awaitRows("a")
	standby.wantWAL(2) // the data that was set aside keeps its WAL

	primary.diverge()
	primary.Kill()
	c.successor(primary)
	c.Must(os.Rename(primary.Path("wal"), primary.Path("unmounted")))
	primary.ownDir("wal")
	primary.start()
	c.AwaitOutput("shard show pg/0", "mount its disk")
	c.Must(errors.Join(os.Remove(primary.Path("wal")), os.Rename(primary.Path("unmounted"), primary.Path("wal"))))
	c.awaitRows("a")
	primary.wantWAL(1)

	c.Cairn("shard-group", "drop", "pg", "--yes-delete-all-of", "pg", "--force")
	c.Await("the deletion of the WAL", func() error {
		if found, _ := filepath.Glob(primary.Path("wal/cairn-wal-*")); len(found) > 0 {
			return fmt.Errorf("got %v", found)
		}
		return nil
	})
}
