//go:build servers

package postgres_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/internal/rig"
)

// These tests run the binaries and real servers, as an operator would. Each machine has its own loopback address.

const patience = rig.Patience

var (
	binDir  = flag.String("bin-dir", "", "directory of PostgreSQL's programs, instead of -postgres")
	tlsMode = flag.String("tls", "", "give each new group this `MODE` of the setting tls, in a secure cluster")
	tools   string // the directory with cairn, cairn-postgres and cairn.so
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
	if tools, err = rig.Build("" /* moduleDir */, rig.Commands+"cairn", rig.Commands+"cairn-postgres"); err != nil {
		return err
	}
	module, err := buildModule(*binDir)
	if err != nil {
		return err
	}
	return os.Link(module, filepath.Join(tools, "cairn.so"))
}

type cluster struct {
	*rig.Cluster
	machines []*machine
	tls      string // the setting that create rolls out first, if any

	declaration string // as cairn setup writes it; set by startAsSetUp
}

// machine has a Cairn node, an agent and servers. Change its configuration before it starts.
type machine struct {
	*rig.Machine
	cluster      *cluster
	config       map[string]any
	parameters   map[string]any
	port         int    // of shard 0
	withoutAgent bool   // it runs only a Cairn node
	mount        string // a path at which only this machine sees its directory "volume"
}

// newCluster returns n machines that have not started.
func newCluster(t *testing.T, n int) *cluster {
	c := &cluster{tls: *tlsMode}
	c.Cluster = rig.New(t, rig.Config{
		Tools:    tools,
		Agent:    "postgres",
		Shard:    "pg/0",
		Founders: n,
		Env:      []string{"PGPASSWORD=other", "PGTARGETSESSIONATTRS=read-write"}, // as in an operator's shell
		Logs:     []string{"pg/agent.log", "old/log", "pg/0/server.log", "pg/0/pg_upgrade.log"},
		Database: tableT{c},
	})
	c.Cleanup(c.recordTransitions)
	c.Secure = *tlsMode != ""
	for range n {
		c.add()
	}
	return c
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
	m := c.newMachine(c.Add())
	c.machines = append(c.machines, m)
	return m
}

// outsider returns a machine for a server that Cairn does not manage. host is the last byte of its address.
func (c *cluster) outsider(name string, host int) *machine {
	return c.newMachine(c.Outsider(name, host))
}

func (c *cluster) newMachine(base *rig.Machine) *machine {
	m := &machine{Machine: base, cluster: c, port: 6432, parameters: map[string]any{"shared_buffers": "16MB"}}
	m.config = map[string]any{
		"directory":          "pg",
		"listen":             fmt.Sprint(m.IP, ":", m.port),
		"bin_dir":            *binDir,
		"module":             filepath.Join(tools, "cairn.so"),
		"password_file":      "password",
		"parameters":         m.parameters,
		"pg_hba":             []string{"host all all 127.0.0.0/8 trust"},
		"unresponsive_after": "30s",
	}
	m.Write("password", password+"\n")
	return m
}

const password = `s3cr:e\t'word`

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
	c.Await("the document", func() error {
		_, err := rig.Output(c.Command("tls: "+mode, "config", "set", "pg", "-f", "-"))
		return err
	})
	c.Await("the rollout", func() error {
		_, err := c.Try(append([]string{"config", "rollout", "pg", "--wait"}, fastGates...)...)
		return err
	})
}

func (c *cluster) create(flags ...string) {
	c.Helper()
	if c.tls != "" {
		c.rollOutTLS(c.tls)
	}
	c.Await("the group", func() error {
		_, err := c.Try(append([]string{"shard-group", "create", "pg", "--storage", "postgres"}, flags...)...)
		return err
	})
}

// primary waits for the primary of shard 0.
func (c *cluster) primary() (found *machine) {
	c.Helper()
	c.Await("a primary", func() error {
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
	c.Await("three complete copies", func() error {
		out, err := c.Try("shard", "show", "pg/0", "-o", "json")
		if strings.Count(out, `"caught up"`) != 2 || !strings.Contains(out, `"led"`) {
			return errors.Join(err, errors.New(out))
		}
		return nil
	})
	p := c.primary()
	for _, m := range c.others(p) {
		c.Await("a standby on "+m.Name, func() error { return m.check("/replica") })
	}
	return p
}

// successor waits until another machine than m has the primary.
func (c *cluster) successor(m *machine) (next *machine) {
	c.Helper()
	c.Await("another primary", func() error {
		next = c.primary()
		if next == m {
			return errors.New(m.Name + " still leads")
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
	c.Await("the hand-over", func() error {
		_, err := c.Try("shard", "transfer", "pg/0", "--to", to.Name)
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

func (m *machine) writeConfig() {
	config, err := yaml.Marshal(m.config)
	m.cluster.Must(err)
	m.Write("postgres.yaml", string(config))
}

// start starts the Cairn node, which starts the agent.
func (m *machine) start() {
	m.writeConfig()
	m.Wrapper = nil
	if m.mount != "" {
		const script = `mount --bind "$0" "$1"; shift; exec "$@"`
		m.Wrapper = append(m.Wrapper, "unshare", "--mount", "sh", "-ec", script, m.ownDir("volume"), m.mount)
	}
	if m.withoutAgent {
		m.StartNode()
	} else {
		m.StartNode("--agent", "program=cairn-postgres,file="+m.Path("postgres.yaml"))
	}
}

func (m *machine) postmaster() int {
	pid, _ := strconv.Atoi(strings.SplitN(m.Read("pg/0/data/postmaster.pid"), "\n", 2)[0])
	return pid
}

func (m *machine) signalPostmaster(sig syscall.Signal) {
	m.cluster.Helper()
	if m.SignalPIDs(sig, m.postmaster()) == 0 {
		m.cluster.Fatalf("%s has no postmaster", m.Name)
	}
}

func (m *machine) killPostmaster() { m.signalPostmaster(syscall.SIGKILL) }

// agent runs a command of cairn-postgres.
func (m *machine) agent(command string) (string, error) {
	if command == "stop" {
		m.MayFailOver()
	}
	m.writeConfig()
	return rig.Output(exec.Command(filepath.Join(tools, "cairn-postgres"), command, m.Path("postgres.yaml")))
}

// byHand runs a program as the user of the servers.
func (m *machine) byHand(program string, args ...string) {
	m.cluster.Helper()
	if program == "pg_ctl" && args[0] != "start" {
		m.MayFailOver()
	}
	if _, err := os.Stat(filepath.Join(*binDir, program)); err == nil {
		program = filepath.Join(*binDir, program)
	}
	if os.Geteuid() == 0 {
		program, args = "runuser", append([]string{"-u", "postgres", "--", program}, args...)
	}
	cmd := exec.Command(program, args...)
	cmd.Dir = "/"
	_, err := rig.Output(cmd)
	m.cluster.Must(err)
}

// ownDir creates a directory that belongs to the user of the servers.
func (m *machine) ownDir(name string) string {
	m.cluster.Must(errors.Join(os.MkdirAll(m.Path(name), 0o755), os.Chmod(m.Path(name), 0o777)))
	return m.Path(name)
}

func (m *machine) get(path string) (string, error) {
	resp, err := (&http.Client{Timeout: time.Second}).Get("http://" + m.IP + ":8008" + path)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s on %s: %s: %s", path, m.Name, resp.Status, body)
	}
	return string(body), err
}

func (m *machine) check(path string) error {
	_, err := m.get(path)
	if err == nil && path == "/primary" {
		m.cluster.Established()
	}
	return err
}

func superuser() string {
	if os.Geteuid() == 0 {
		return "postgres"
	}
	return os.Getenv("USER")
}

func (m *machine) dial(shard int) (*pgx.Conn, error) {
	conn, err := pgx.Connect(m.cluster.Context(), m.conninfo(shard))
	if err == nil && shard == 0 && slices.Contains(m.cluster.machines, m) {
		conn.PgConn().CustomData()[recorderKey] = &recorder{cluster: m.cluster.Cluster}
	}
	return conn, err
}

func (m *machine) conninfo(shard int) string {
	return fmt.Sprintf("host=%s port=%d user=%s dbname=postgres sslmode=disable connect_timeout=10",
		m.IP, m.port+shard, superuser())
}

// session returns a session on shard 0 that lasts until the end of the test.
func (m *machine) session() *pgx.Conn {
	m.cluster.Helper()
	conn, err := m.dial(0)
	m.cluster.Must(err)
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
		if r, ok := conn.PgConn().CustomData()[recorderKey].(*recorder); ok {
			r.onStatement(s, err, conn.PgConn().TxStatus() != 'I')
		}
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
	m.cluster.Must(err)
	return value
}

func (m *machine) awaitValue(sql, want string) {
	m.cluster.Helper()
	m.cluster.Await(sql+" on "+m.Name, func() error {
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
	if got := strings.Count(m.Read("pg/agent.log"), text); got != times {
		m.cluster.Errorf("the log of %s has %q %d times, want %d", m.Name, text, got, times)
	}
}

// stallReplication stops the primary's WAL senders, so that its later writes reach no standby.
func (m *machine) stallReplication() {
	m.cluster.Helper()
	if n := m.SignalMatching("walsender cairn", syscall.SIGSTOP); n != 2 {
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
