//go:build servers

package postgres_test

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"go.yaml.in/yaml/v3"
)

// These tests run the binaries and real servers, as an operator would. Each machine has its own loopback address.

const patience = 90 * time.Second // limits every wait; a passing test never reaches it

var (
	binDir   = flag.String("bin-dir", "", "directory of PostgreSQL's programs, instead of -postgres")
	tlsMode  = flag.String("tls", "", "give each new group this `MODE` of the setting tls, in a secure cluster")
	tools    string // the directory with cairn, cairn-postgres and cairn.so
	clusters atomic.Int32
)

func TestMain(m *testing.M) {
	flag.Parse()
	tools = os.Getenv(toolsVariable)
	if tools != "" {
		m.Run()
		return
	}
	var err error
	*binDir, err = chooseBinDir()
	if err != nil {
		fmt.Println(err)
		os.Exit(1)
	} else if *binDir == "" {
		fmt.Println("SKIPPED agents/postgres: PostgreSQL is not installed")
		return
	}
	if err := errors.Join(useNewerTools(*binDir), build()); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	defer os.RemoveAll(tools)
	m.Run()
}

func build() (err error) {
	if tools, err = publicTempDir(); err != nil {
		return err
	}
	cmd := exec.Command("go", "build", "-trimpath", "-o", tools+"/", "../../cmd/cairn", "../../cmd/cairn-postgres")
	cmd.Env = append([]string{"CGO_ENABLED=0"}, os.Environ()...) // CGO_ENABLED=1 GOFLAGS=-race finds races in the agent
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	module, err := buildModule(*binDir)
	if err != nil {
		return err
	}
	return os.Link(module, filepath.Join(tools, "cairn.so"))
}

// publicTempDir creates a directory whose path is short enough for sockets, and that is accessible to the user of the
// servers.
func publicTempDir() (string, error) {
	dir, err := os.MkdirTemp("", "pg")
	if err != nil {
		return "", err
	}
	return dir, os.Chmod(dir, 0o755)
}

type cluster struct {
	*testing.T
	dir      string
	subnet   string
	founders int
	machines []*machine
	secure   bool   // the nodes use TLS; set it before they start
	tls      string // the setting that create rolls out first, if any
	token    string // of the founders of a secure cluster
}

// machine has a Cairn node, an agent and servers. Change its configuration before it starts.
type machine struct {
	cluster       *cluster
	name, ip, dir string
	config        map[string]any
	parameters    map[string]any
	program       string    // the path of cairn
	flags         []string  // additional flags of cairn start
	cairn         *exec.Cmd // nil while it is down
	port          int       // of shard 0
	withoutAgent  bool      // it runs only a Cairn node
	network       string    // the path of its network namespace, if it has one
	mount         string    // a path at which only this machine sees its directory "volume"
}

// newCluster returns n machines that have not started.
func newCluster(t *testing.T, n int) *cluster {
	dir, err := publicTempDir()
	c := &cluster{
		T:        t,
		dir:      dir,
		founders: n,
		secure:   *tlsMode != "",
		tls:      *tlsMode,
		subnet:   reserveSubnet(t),
	}
	c.must(err)
	t.Cleanup(func() {
		for _, m := range c.machines {
			m.kill()
			if log := m.read("pg/agent.log"); strings.Contains(log, "DATA RACE") || strings.Contains(log, "panic: ") {
				t.Errorf("the agent of %s has failed:\n%s", m.name, log)
			}
		}
		if t.Failed() {
			c.keepLogs()
		}
		c.must(os.RemoveAll(dir))
	})
	for range n {
		c.add()
	}
	return c
}

// reserveSubnet returns the prefix of loopback addresses that no other running test has, not even in another process.
func reserveSubnet(t *testing.T) string {
	for {
		subnet := fmt.Sprintf("127.%d.%d.", 100+os.Getpid()%100, clusters.Add(1)%250)
		lock, err := net.Listen("tcp", subnet+"254:7399")
		if err == nil {
			t.Cleanup(func() { _ = lock.Close() })
			return subnet
		} else if !errors.Is(err, syscall.EADDRINUSE) {
			t.Fatal(err)
		}
	}
}

// keepLogs writes the logs of all machines to a file. In the test's output, they would bury the reason of the failure.
func (c *cluster) keepLogs() {
	var logs bytes.Buffer
	for _, m := range c.machines {
		for _, name := range []string{
			"cairn.log", "pg/agent.log", "old/log", "pg/0/server.log", "pg/0/pg_upgrade.log",
		} {
			fmt.Fprintf(&logs, "== %s: %s\n%s\n", m.name, name, m.read(name))
		}
	}
	if os.Getenv(toolsVariable) != "" { // this user cannot write to the repository
		c.Log(&logs)
		return
	}
	path, err := filepath.Abs(filepath.Join("../../out/servers", c.Name()+".log"))
	c.must(errors.Join(err, os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, logs.Bytes(), 0o644)))
	c.Log("the logs are in", path)
}

// startCluster returns three machines with one shard, whose table t is empty.
func startCluster(t *testing.T, configure func(*machine), createFlags ...string) *cluster {
	t.Parallel()
	c := newCluster(t, 3)
	for _, m := range c.machines {
		if configure != nil {
			configure(m)
		}
		m.start()
	}
	c.create(createFlags...)
	c.healthy().exec("create table t (v text)")
	return c
}

func (c *cluster) add() *machine {
	n := fmt.Sprint(len(c.machines) + 1)
	m := &machine{
		cluster:    c,
		name:       "db" + n,
		port:       6432,
		program:    filepath.Join(tools, "cairn"),
		ip:         c.subnet + n,
		dir:        filepath.Join(c.dir, "db"+n),
		parameters: map[string]any{"shared_buffers": "16MB"},
	}
	m.config = map[string]any{
		"directory":          "pg",
		"listen":             fmt.Sprint(m.ip, ":", m.port),
		"bin_dir":            *binDir,
		"module":             filepath.Join(tools, "cairn.so"),
		"password_file":      "password",
		"parameters":         m.parameters,
		"pg_hba":             []string{"host all all 127.0.0.0/8 trust"},
		"unresponsive_after": "30s",
	}
	c.must(os.Mkdir(m.dir, 0o755))
	m.write("password", password+"\n")
	c.machines = append(c.machines, m)
	return m
}

const password = `s3cr:e\t'word`

func (c *cluster) must(err error) {
	c.Helper()
	if err != nil {
		c.Fatal(err)
	}
}

// await waits until f returns nil.
func (c *cluster) await(what string, f func() error) {
	c.Helper()
	c.awaitWithin(patience, what, f)
}

// awaitWithin is await for work that takes longer than one step of one shard.
func (c *cluster) awaitWithin(limit time.Duration, what string, f func() error) {
	c.Helper()
	for deadline := time.Now().Add(limit); ; <-time.After(50 * time.Millisecond) {
		err := f()
		if err == nil {
			return
		} else if time.Now().After(deadline) {
			out, _ := c.try("shard", "show", "pg/0")
			c.Fatalf("waiting for %s: %v\n%s", what, err, out)
		}
	}
}

// host returns the value of --host for a node that is up, or "".
func (c *cluster) host() string {
	i := slices.IndexFunc(c.machines, func(m *machine) bool { return m.cairn != nil })
	if i < 0 {
		return ""
	}
	return c.machines[i].hostFlag()
}

// hostFlag returns the value of --host for this machine's node.
func (m *machine) hostFlag() string {
	if m.cluster.secure {
		return m.path("cairn")
	}
	return m.ip + ":7400"
}

// try runs a command of cairn against a node that is up.
func (c *cluster) try(args ...string) (string, error) {
	if c.host() == "" {
		return "", errors.New("no node is up")
	}
	return run(c.command("", args...))
}

// joinToken returns the token with which a machine of a secure cluster starts.
func (m *machine) joinToken() string {
	c := m.cluster
	if slices.Index(c.machines, m) >= c.founders && c.host() != "" {
		if token, err := c.try("token", "create"); err == nil { // otherwise the machine is a member already
			return strings.TrimSpace(token)
		}
	}
	if c.token == "" {
		token, err := run(exec.Command(filepath.Join(tools, "cairn"), "token", "create", "--bootstrap"))
		c.must(err)
		c.token = strings.TrimSpace(token)
	}
	return c.token
}

func (c *cluster) cairn(args ...string) string {
	c.Helper()
	out, err := c.try(args...)
	c.must(err)
	return out
}

func run(cmd *exec.Cmd) (string, error) {
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return string(out), fmt.Errorf("%s: %w: %s", cmd, err, stderr.String())
	}
	return string(out), nil
}

// adopt makes the agent adopt a server. Such a server has no certificate yet, so its standbys must not demand one.
func (m *machine) adopt(data string) {
	m.config["adopt"] = map[int]string{0: data}
	if m.cluster.tls != "" {
		m.cluster.tls = "serve"
	}
}

// rollOutTLS replaces the document of the group with one that only sets the mode of TLS.
func (c *cluster) rollOutTLS(mode string) {
	c.Helper()
	c.await("the document", func() error {
		_, err := run(c.command("tls: "+mode, "config", "set", "pg", "-f", "-"))
		return err
	})
	c.await("the rollout", func() error {
		_, err := c.try(append([]string{"config", "rollout", "pg", "--wait"}, fastGates...)...)
		return err
	})
}

func (c *cluster) create(flags ...string) {
	c.Helper()
	if c.tls != "" {
		c.rollOutTLS(c.tls)
	}
	c.await("the group", func() error {
		_, err := c.try(append([]string{"shard-group", "create", "pg", "--storage", "postgres"}, flags...)...)
		return err
	})
}

// awaitOutput waits until the output of a command of cairn contains all texts.
func (c *cluster) awaitOutput(command string, texts ...string) {
	c.Helper()
	c.await("cairn "+command, func() error {
		out, err := c.try(strings.Fields(command)...)
		return errors.Join(err, contains(out, texts...))
	})
}

func contains(s string, texts ...string) error {
	for _, text := range texts {
		if !strings.Contains(s, text) {
			return fmt.Errorf("got\n%s\nwant %q in it", s, text)
		}
	}
	return nil
}

// primary waits for the primary of shard 0.
func (c *cluster) primary() (found *machine) {
	c.Helper()
	c.await("a primary", func() error {
		for _, m := range c.machines {
			found = m
			if m.check("/primary") == nil {
				return nil
			}
		}
		return errors.New("no machine passes /primary")
	})
	return found
}

// healthy waits until all copies of shard 0 have caught up, and returns the primary.
func (c *cluster) healthy() *machine {
	c.Helper()
	c.await("three complete copies", func() error {
		out, err := c.try("shard", "show", "pg/0", "-o", "json")
		if strings.Count(out, `"caught up"`) != 2 || !strings.Contains(out, `"led"`) {
			return errors.Join(err, errors.New(out))
		}
		return nil
	})
	p := c.primary()
	for _, m := range c.others(p) {
		c.await("a standby on "+m.name, func() error { return m.check("/replica") })
	}
	return p
}

// successor waits until another machine than m has the primary.
func (c *cluster) successor(m *machine) (next *machine) {
	c.Helper()
	c.await("another primary", func() error {
		next = c.primary()
		if next == m {
			return errors.New(m.name + " still leads")
		}
		return nil
	})
	return next
}

func (c *cluster) others(m *machine) []*machine {
	return slices.DeleteFunc(slices.Clone(c.machines), func(o *machine) bool { return o == m })
}

// transfer hands shard 0 over, and returns when all copies are healthy again.
func (c *cluster) transfer(to *machine) {
	c.Helper()
	c.await("the hand-over", func() error {
		_, err := c.try("shard", "transfer", "pg/0", "--to", to.name)
		return errors.Join(err, to.check("/primary"))
	})
	c.healthy()
}

// awaitRows waits until every copy has exactly these rows in t.
func (c *cluster) awaitRows(want string) {
	c.Helper()
	c.healthy()
	for _, m := range c.machines {
		m.awaitValue("select coalesce(string_agg(v, ',' order by v), '') from t", want)
	}
}

func (m *machine) path(name string) string { return filepath.Join(m.dir, name) }

func (m *machine) read(name string) string {
	data, _ := os.ReadFile(m.path(name))
	return string(data)
}

func (m *machine) write(name, content string) {
	m.cluster.must(os.WriteFile(m.path(name), []byte(content), 0o644))
}

func (m *machine) writeConfig() {
	config, err := yaml.Marshal(m.config)
	m.cluster.must(err)
	m.write("postgres.yaml", string(config))
}

// start starts the Cairn node, which starts the agent. Leases are long, so that a busy machine causes no failover.
func (m *machine) start() {
	m.writeConfig()
	log, err := os.OpenFile(m.path("cairn.log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	m.cluster.must(err)
	defer log.Close()
	env := append(os.Environ(), "PGPASSWORD=other", "PGTARGETSESSIONATTRS=read-write") // as in an operator's shell
	if m.cluster.secure {
		env = append(env, "CAIRN_TOKEN="+m.joinToken())
	}
	var join []string
	for _, o := range m.cluster.machines[:m.cluster.founders] {
		join = append(join, o.ip+":7400")
	}
	m.cairn = exec.Command(m.program, "start", "--name", m.name,
		"--store", m.path("cairn"), "--listen", m.ip+":7400",
		"--join", strings.Join(join, ","), "--support-duration", "1s")
	if !m.withoutAgent {
		m.cairn.Args = append(m.cairn.Args, "--postgres", m.path("postgres.yaml"))
	}
	if slices.Index(m.cluster.machines, m) < m.cluster.founders {
		m.cairn.Args = append(m.cairn.Args, "--bootstrap-expect", fmt.Sprint(m.cluster.founders))
	}
	m.cairn.Args = append(m.cairn.Args, m.flags...)
	if m.mount != "" {
		const script = `mount --bind "$0" "$1"; shift; exec "$@"`
		args := []string{"--mount", "sh", "-ec", script, m.ownDir("volume"), m.mount}
		m.cairn = exec.Command("unshare", append(args, m.cairn.Args...)...)
	}
	if m.network != "" {
		m.cairn = exec.Command("nsenter", append([]string{"--net=" + m.network}, m.cairn.Args...)...)
	}
	m.cairn.Stderr, m.cairn.Env = log, env
	m.cluster.must(m.cairn.Start())
}

// agent runs a command of cairn-postgres.
func (m *machine) agent(command string) (string, error) {
	m.writeConfig()
	return run(exec.Command(filepath.Join(tools, "cairn-postgres"), command, m.path("postgres.yaml")))
}

// byHand runs a program as the user of the servers.
func (m *machine) byHand(program string, args ...string) {
	m.cluster.Helper()
	if _, err := os.Stat(filepath.Join(*binDir, program)); err == nil {
		program = filepath.Join(*binDir, program)
	}
	if os.Geteuid() == 0 {
		program, args = "runuser", append([]string{"-u", "postgres", "--", program}, args...)
	}
	cmd := exec.Command(program, args...)
	cmd.Dir = "/"
	_, err := run(cmd)
	m.cluster.must(err)
}

// ownDir creates a directory that belongs to the user of the servers.
func (m *machine) ownDir(name string) string {
	m.cluster.must(errors.Join(os.MkdirAll(m.path(name), 0o755), os.Chmod(m.path(name), 0o777)))
	return m.path(name)
}

func (m *machine) get(path string) (string, error) {
	resp, err := (&http.Client{Timeout: time.Second}).Get("http://" + m.ip + ":8008" + path)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s on %s: %s: %s", path, m.name, resp.Status, body)
	}
	return string(body), err
}

func (m *machine) check(path string) error {
	_, err := m.get(path)
	return err
}

func superuser() string {
	if os.Geteuid() == 0 {
		return "postgres"
	}
	return os.Getenv("USER")
}

func (m *machine) dial(shard int) (*pgx.Conn, error) {
	return pgx.Connect(m.cluster.Context(),
		fmt.Sprintf("host=%s port=%d user=%s dbname=postgres sslmode=disable connect_timeout=10",
			m.ip, m.port+shard, superuser()))
}

// session returns a session on shard 0 that lasts until the end of the test.
func (m *machine) session() *pgx.Conn {
	m.cluster.Helper()
	conn, err := m.dial(0)
	m.cluster.must(err)
	m.cluster.Cleanup(func() { runtime.KeepAlive(conn) }) // the garbage collector would close it, and release its locks
	return conn
}

// query runs statements in a new session on shard 0, and returns the first value of the last result.
func (m *machine) query(statements ...string) (string, error) {
	conn, err := m.dial(0)
	if err != nil {
		return "", err
	}
	defer conn.Close(context.Background())
	return query(conn, statements...)
}

func query(conn *pgx.Conn, statements ...string) (value string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	for _, s := range statements {
		results, err := conn.PgConn().Exec(ctx, s).ReadAll()
		if err != nil {
			return "", fmt.Errorf("%s: %w", s, err)
		}
		if rows := results[len(results)-1].Rows; len(rows) > 0 {
			value = string(rows[0][0])
		}
	}
	return value, nil
}

func (m *machine) exec(statements ...string) string {
	m.cluster.Helper()
	value, err := m.query(statements...)
	m.cluster.must(err)
	return value
}

func (m *machine) awaitValue(sql, want string) {
	m.cluster.Helper()
	m.cluster.await(sql+" on "+m.name, func() error {
		got, err := m.query(sql)
		if err == nil && got != want {
			err = fmt.Errorf("got %q, want %q", got, want)
		}
		return err
	})
}

// wantLog checks the agent's log.
func (m *machine) wantLog(text string, times int) {
	m.cluster.Helper()
	if got := strings.Count(m.read("pg/agent.log"), text); got != times {
		m.cluster.Errorf("the log of %s has %q %d times, want %d", m.name, text, got, times)
	}
}

// stallReplication stops the primary's WAL senders, so that its later writes reach no standby.
func (m *machine) stallReplication() {
	m.cluster.Helper()
	if n := m.signal("walsender cairn", syscall.SIGSTOP); n != 2 {
		m.cluster.Fatalf("stopped %d WAL senders, want 2", n)
	}
}

// nextTimeline returns the number after the primary's timeline. A database need not start on timeline 1, because its
// first election may be repeated.
func (m *machine) nextTimeline() string {
	return m.exec("select ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int + 1")
}

// diverge gives the primary a row that no standby has.
func (m *machine) diverge(more ...string) {
	m.cluster.Helper()
	m.stallReplication()
	m.exec(append([]string{"set synchronous_commit = local", "insert into t values ('tail')"}, more...)...)
}

func tail(s string, n int) string {
	lines := strings.Split(s, "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}
