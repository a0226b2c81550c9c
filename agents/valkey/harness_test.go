//go:build servers

package valkey_test

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

const password = "s3cret" // in each machine's password_file

const patience = rig.Patience

var (
	binDir string // has Valkey's programs
	tools  string // has cairn, cairn-valkey and cairn-valkey.so
)

// fastGates shorten a rollout.
var fastGates = []string{"--settle", "1ms", "--bake", "3s", "--stages", "1", "--max-slowdown", "0"}

func TestMain(m *testing.M) {
	server, err := exec.LookPath("/opt/valkey/bin/valkey-server") // see tools/install-valkey.sh
	if err != nil {
		server, err = exec.LookPath("valkey-server")
	}
	if err != nil {
		fmt.Println("SKIPPED agents/valkey: Valkey is not installed")
		return
	}
	binDir = filepath.Dir(server)
	if err := build(); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	defer os.RemoveAll(tools)
	m.Run()
}

func build() (err error) {
	if tools, err = rig.Build("" /* moduleDir */, rig.Commands+"cairn", rig.Commands+"cairn-valkey"); err != nil {
		return err
	}
	return valkey.InstallModule(context.Background(), filepath.Join(tools, "cairn-valkey.so"))
}

// cluster runs Cairn, the agent and Valkey as processes. It has a loopback network, so its ports are the usual ones.
type cluster struct {
	*rig.Cluster
	machines []*machine

	// name, login and roots are what the test's clients use.
	name  string // of shard 0
	login []redis.DialOption
	roots *tls.Config
}

// machine has a Cairn node, which starts the agent. Change its configuration before it starts.
type machine struct {
	*rig.Machine
	cluster *cluster
	config  map[string]any
}

// newCluster returns n machines that have not started. The first three found the cluster.
func newCluster(t *testing.T, n int) *cluster {
	t.Parallel()
	return newSerialCluster(t, n)
}

// newSerialCluster is newCluster for a test that needs the whole host.
func newSerialCluster(t *testing.T, n int) *cluster {
	c := &cluster{name: "valkey", login: []redis.DialOption{redis.DialPassword(password)}}
	c.Cluster = rig.New(t, rig.Config{
		Tools:    tools,
		Agent:    "valkey",
		Shard:    "valkey/0",
		Founders: 3,
		Logs:     []string{"valkey/agent.log", "valkey/*/server.log"},
		Database: keyspace{c},
		Volatile: true,
	})
	for range n {
		c.add()
	}
	return c
}

func (c *cluster) add() *machine {
	self, err := user.Current()
	c.Must(err)
	m := &machine{Machine: c.Add(), cluster: c}
	m.Write("password", password+"\n")
	m.config = map[string]any{
		"directory":     "valkey",
		"listen":        m.IP + ":6379",
		"user":          self.Username,
		"bin_dir":       binDir,
		"module":        filepath.Join(tools, "cairn-valkey.so"),
		"password_file": "password",
	}
	c.machines = append(c.machines, m)
	return m
}

// startCluster returns n machines with the group "valkey", whose copies have caught up.
func startCluster(t *testing.T, n int) *cluster {
	c := newCluster(t, n)
	c.start()
	c.create()
	return c
}

func (c *cluster) start() {
	for _, m := range c.machines {
		m.start()
	}
}

// create creates the group "valkey", with further arguments of the command.
func (c *cluster) create(args ...string) {
	c.Helper()
	c.Await("the group", func() error {
		_, err := c.Try(append([]string{"shard-group", "create", "valkey", "--storage", "valkey"}, args...)...)
		return err
	})
	if !slices.Contains(args, "--follow") {
		c.settle(0)
	}
}

// settle waits until a shard has a primary and two replicas that stream, and returns the machine of the primary.
func (c *cluster) settle(shard int) (primary *machine) {
	c.Helper()
	c.Await("a primary with two replicas", func() error {
		states := map[string]int{}
		for _, m := range c.machines {
			state := m.report(shard).State
			states[state]++
			if state == health.StatePrimary {
				primary = m
			}
		}
		out, _ := c.Try("shard", "show", fmt.Sprint("valkey/", shard))
		if states[health.StatePrimary] != 1 || states[health.StateStandby] != 2 ||
			strings.Count(out, " streaming ") < 2 {
			return fmt.Errorf("got the states %v", states)
		}
		return nil
	})
	return primary
}

// awaitPrimary returns the machine whose server of shard 0 is the primary, once that is none of the given ones.
func (c *cluster) awaitPrimary(not ...*machine) (primary *machine) {
	c.Helper()
	c.Await("a primary", func() error {
		for _, m := range c.others(not...) {
			if m.report(0).State == health.StatePrimary {
				primary = m
				return nil
			}
		}
		return errors.New("there is none")
	})
	return primary
}

func (c *cluster) others(not ...*machine) []*machine {
	return slices.DeleteFunc(slices.Clone(c.machines), func(m *machine) bool { return slices.Contains(not, m) })
}

// transfer hands shard 0 over. Cairn refuses that until it has heard that all copies have caught up.
func (c *cluster) transfer(to *machine) {
	c.Helper()
	c.Await("the switchover", func() error {
		_, err := c.Try("shard", "transfer", "valkey/0", "--to", to.Name)
		return err
	})
}

func (c *cluster) dial(address string, options ...redis.DialOption) (redis.Conn, error) {
	timeouts := []redis.DialOption{redis.DialConnectTimeout(5 * time.Second), redis.DialReadTimeout(5 * time.Second)}
	return redis.Dial("tcp", address, append(timeouts, options...)...)
}

// dialServer connects as an application does. It tries TLS if the cluster has roots, and the server refuses plain text.
func (c *cluster) dialServer(address string) (redis.Conn, error) {
	conn, err := c.dial(address, c.login...)
	if err != nil && c.roots != nil {
		return c.dial(address, append(slices.Clone(c.login), redis.DialUseTLS(true), redis.DialTLSConfig(c.roots))...)
	}
	return conn, err
}

// dialPrimary asks one agent after the other for the primary with a name, and connects to that.
func (c *cluster) dialPrimary(name string) (_ redis.Conn, err error) {
	for _, m := range c.machines {
		var address []string
		if address, err = redis.Strings(m.askSentinel("get-master-addr-by-name", name)); err == nil {
			return c.dialServer(net.JoinHostPort(address[0], address[1]))
		}
	}
	return nil, err
}

// do runs a command on the primary of shard 0, as soon as there is one.
func (c *cluster) do(command string, args ...any) (reply any) {
	c.Helper()
	c.Await(command, func() error {
		conn, err := c.dialPrimary(c.name)
		if err != nil {
			return err
		}
		defer conn.Close()
		reply, err = conn.Do(command, args...)
		return err
	})
	c.Acknowledged(rowsOf(command, args...)...)
	return reply
}

func (m *machine) start() {
	m.writeConfig()
	m.StartNode("--agent", "program=cairn-valkey,file="+m.Path("valkey.yaml"))
}

// shutDown stops the machine as systemd does.
func (m *machine) shutDown() {
	m.StopNode(syscall.SIGTERM)
	m.agent("stop")
}

// pids returns the processes of this machine whose ids are in the files that match a pattern.
func (m *machine) pids(pattern string) (all []int) {
	files, _ := filepath.Glob(m.Path(pattern))
	for _, name := range files {
		var pid int
		text, _ := os.ReadFile(name)
		_, _ = fmt.Sscan(string(text), &pid)
		if log, _ := os.Readlink(fmt.Sprintf("/proc/%d/fd/2", pid)); strings.HasPrefix(log, m.Dir+"/") {
			all = append(all, pid)
		}
	}
	return all
}

// agent runs a command of cairn-valkey with the machine's file.
func (m *machine) agent(command string, args ...string) string {
	m.cluster.Helper()
	out, err := m.tryAgent(command, args...)
	m.cluster.Must(err)
	return out
}

func (m *machine) tryAgent(command string, args ...string) (string, error) {
	if command == "stop" {
		m.MayFailOver()
	}
	args = append([]string{command, m.Path("valkey.yaml")}, args...)
	return rig.Output(exec.Command(filepath.Join(tools, "cairn-valkey"), args...))
}

// info returns a field of the command INFO on the server of shard 0.
func (m *machine) info(field string) string {
	m.cluster.Helper()
	_, rest, _ := strings.Cut(m.agent("cli", "--", "info", "everything"), "\n"+field+":")
	value, _, _ := strings.Cut(rest, "\r")
	return value
}

// report returns the agent's report about a shard, or the zero value if there is none.
func (m *machine) report(shard int) (r health.Report) {
	var all []health.Report
	client := http.Client{Timeout: 2 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	if resp, err := client.Get("http://" + m.IP + ":8009/status"); err == nil {
		defer resp.Body.Close()
		_ = json.NewDecoder(resp.Body).Decode(&all) // the agent may have been killed
	}
	for _, r := range all {
		if r.State == health.StatePrimary {
			m.cluster.Established()
		}
		if int(r.Shard) == shard {
			return r
		}
	}
	return r
}

func (m *machine) askSentinel(args ...any) (any, error) {
	conn, err := m.cluster.dial(m.IP+":26379", redis.DialReadTimeout(time.Second))
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return conn.Do("SENTINEL", args...)
}

func (m *machine) writeConfig() {
	text, err := json.Marshal(m.config) // JSON is YAML
	m.cluster.Must(err)
	m.Write("valkey.yaml", strings.ReplaceAll(string(text), `"0":`, `0: `))
}

// writer adds one number after the other to a set on the primary, and finds that primary as an application does.
type writer struct {
	cluster *cluster
	stop    func()

	mu        sync.Mutex
	acked     []int
	confirmed []int // by WAIT 1
}

const writerKey = "numbers"

// startWriter starts a writer, which waits for a replica after every tenth write.
func (c *cluster) startWriter() *writer {
	ctx, cancel := context.WithCancel(context.Background())
	var done sync.WaitGroup
	w := &writer{cluster: c, stop: func() {
		cancel()
		done.Wait()
	}}
	c.Cleanup(w.stop)
	done.Go(func() {
		for n := 0; tasks.Wait(ctx, 20*time.Millisecond) == nil; {
			if conn, err := c.dialPrimary(c.name); err == nil {
				n = w.write(ctx, conn, n)
				_ = conn.Close()
			}
		}
	})
	w.awaitProgress()
	return w
}

// write writes the numbers after n until there is an error, and returns the last one that it has tried.
func (w *writer) write(ctx context.Context, conn redis.Conn, n int) int {
	for tasks.Wait(ctx, 5*time.Millisecond) == nil {
		n++
		if _, err := conn.Do("SADD", writerKey, n); err != nil {
			return n
		}
		w.cluster.Acknowledged(rowsOf("SADD", writerKey, n)...)
		var replicas int
		if n%10 == 0 {
			replicas, _ = redis.Int(conn.Do("WAIT", 1, 1000)) // the next write fails too
		}
		w.mu.Lock()
		w.acked = append(w.acked, n)
		if replicas > 0 {
			w.confirmed = append(w.confirmed, n)
		}
		w.mu.Unlock()
	}
	return n
}

// awaitProgress waits until a further write has been confirmed.
func (w *writer) awaitProgress() {
	w.cluster.Helper()
	count := func() int {
		w.mu.Lock()
		defer w.mu.Unlock()
		return len(w.confirmed)
	}
	before := count()
	w.cluster.Await("a confirmed write", func() error {
		if count() <= before+1 { // one may have been on its way
			return errors.New("there is none")
		}
		return nil
	})
}

// wantAll fails unless the primary has every acknowledged write. It stops the writer.
func (w *writer) wantAll() {
	w.cluster.Helper()
	w.stop()
	w.cluster.wantNumbers(w.acked)
}

// wantConfirmed fails unless the primary has every write that WAIT 1 has confirmed. It stops the writer, and
// declares that the test may have lost the other writes.
func (w *writer) wantConfirmed() {
	w.cluster.Helper()
	w.stop()
	for _, n := range w.acked {
		if !slices.Contains(w.confirmed, n) {
			w.cluster.MayLose(rowsOf("SADD", writerKey, n)...)
		}
	}
	w.cluster.wantNumbers(w.confirmed)
}

func (c *cluster) wantNumbers(want []int) {
	c.Helper()
	members, err := redis.Strings(c.do("SMEMBERS", writerKey), nil)
	c.Must(err)
	slices.Sort(members)
	lost := slices.DeleteFunc(slices.Clone(want), func(n int) bool {
		_, found := slices.BinarySearch(members, strconv.Itoa(n))
		return found
	})
	if len(lost) > 0 || len(want) == 0 {
		c.Fatalf("of %d writes, %d are lost: %v", len(want), len(lost), lost[:min(len(lost), 20)])
	}
}
