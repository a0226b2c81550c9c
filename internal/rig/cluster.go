package rig

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// Config describes the clusters of one agent's tests.
type Config struct {
	Tools    string   // the directory with cairn and the agent; see Build
	Agent    string   // such as "valkey", for the program cairn-valkey and each machine's file valkey.yaml
	Shard    string   // such as "pg/0"; a wait that fails shows its state
	Founders int      // how many machines create the cluster; later ones join it
	Env      []string // added to the environment of the nodes
	Logs     []string // patterns of the logs below a machine's directory, besides that of its node
	Database Database
	Volatile bool // a server that crashes loses its copy
}

// Cluster is a set of machines that lasts as long as its test.
type Cluster struct {
	*testing.T
	Dir      string
	Subnet   string     // the prefix of loopback addresses that no other test has, such as "127.5.9."
	Machines []*Machine // commands go to the first one whose node is up
	Secure   bool       // the nodes use TLS; set it before they start
	Token    string     // with which the founders of a secure cluster have started

	owner       *testing.T // differs from T during Step
	cfg         Config
	history     history
	lawsChecked sync.Once
	rowTimeout  time.Duration // for the check at the end of the test
}

// New returns a cluster without machines. When the test ends, the cluster checks the laws, kills all processes, and
// keeps the logs if the test has failed.
func New(t *testing.T, cfg Config) *Cluster {
	dir, err := publicTempDir()
	c := &Cluster{T: t, Dir: dir, Subnet: reserveSubnet(t), owner: t, cfg: cfg, rowTimeout: rowTimeout}
	c.Must(err)
	c.Cleanup(c.close)
	return c
}

// Cleanup is like testing.T.Cleanup, but f runs after the laws were checked. So it may unmount a disk.
func (c *Cluster) Cleanup(f func()) {
	c.owner.Cleanup(f)
	c.owner.Cleanup(c.checkLaws)
}

// Step runs f as a subtest that shares the cluster, so the flag -run can select it. A failure ends the whole test,
// because it leaves the cluster in an unknown state. No other goroutine may use the cluster meanwhile.
func (c *Cluster) Step(name string, f func()) {
	passed := c.owner.Run(name, func(t *testing.T) {
		c.T = t
		f()
	})
	c.T = c.owner
	if !passed {
		c.FailNow()
	}
}

// Add adds a machine that has not started. The machines are named db1, db2 and so on.
func (c *Cluster) Add() *Machine {
	number := len(c.Machines) + 1
	m := c.newMachine(fmt.Sprint("db", number), number)
	m.isFounder = number <= c.cfg.Founders
	c.Machines = append(c.Machines, m)
	return m
}

// Outsider returns a machine for programs that Cairn does not manage. host is the last byte of its address.
func (c *Cluster) Outsider(name string, host int) *Machine {
	m := c.newMachine(name, host)
	c.Cleanup(m.killAll)
	return m
}

// Tool returns the path of a program that was built for the tests.
func (c *Cluster) Tool(name string) string { return filepath.Join(c.cfg.Tools, name) }

// Must ends the test after an error.
func (c *Cluster) Must(err error) {
	c.Helper()
	if err != nil {
		c.Fatal(err)
	}
}

// Await waits until a condition returns nil.
func (c *Cluster) Await(what string, condition func() error) {
	c.Helper()
	c.AwaitWithin(Patience, what, condition)
}

// AwaitWithin is Await for work that takes longer than one step of one shard.
func (c *Cluster) AwaitWithin(limit time.Duration, what string, condition func() error) {
	c.Helper()
	if err := Poll(context.Background(), limit, pollInterval, condition); err != nil {
		state, _ := c.Try("shard", "show", c.cfg.Shard)
		c.Fatalf("waiting for %s: %v\n%s", what, err, state)
	}
}

// Command returns a command of cairn with an input, for a node that is up.
func (c *Cluster) Command(input string, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
	c.T.Cleanup(cancel)
	c.history.onCommand(args)
	cmd := exec.CommandContext(ctx, c.Tool("cairn"), slices.Concat(Confirmed(args), []string{"--host", c.host()})...)
	cmd.Stdin = strings.NewReader(input)
	return cmd
}

// Try runs a command of cairn, and returns its standard output.
func (c *Cluster) Try(args ...string) (string, error) {
	if c.host() == "" {
		return "", errors.New("no node is up")
	}
	return Output(c.Command("" /* input */, args...))
}

// Cairn is like Try for a command that must succeed.
func (c *Cluster) Cairn(args ...string) string {
	c.Helper()
	out, err := c.Try(args...)
	c.Must(err)
	return out
}

// AwaitOutput repeats a command of cairn until it succeeds, and its output contains all texts.
func (c *Cluster) AwaitOutput(command string, texts ...string) {
	c.Helper()
	c.Await("cairn "+command, func() error {
		out, err := c.Try(strings.Fields(command)...)
		return errors.Join(err, Contains(out, texts...))
	})
}

// Contains returns an error unless s contains all texts.
func Contains(s string, texts ...string) error {
	for _, text := range texts {
		if !strings.Contains(s, text) {
			return fmt.Errorf("got\n%s\nwant %q in it", s, text)
		}
	}
	return nil
}

// reserveSubnet holds a port in the subnet until the test ends, so that tests in other processes avoid it too.
func reserveSubnet(t *testing.T) string {
	for {
		subnet := fmt.Sprintf("127.%d.%d.", 100+rand.N(100), rand.N(250))
		lock, err := net.Listen("tcp", subnet+"254:7399")
		if err == nil {
			t.Cleanup(func() { _ = lock.Close() })
			return subnet
		} else if !errors.Is(err, syscall.EADDRINUSE) {
			t.Fatal(err)
		}
	}
}

func (c *Cluster) newMachine(name string, host int) *Machine {
	m := &Machine{
		Name:    name,
		IP:      fmt.Sprint(c.Subnet, host),
		Dir:     filepath.Join(c.Dir, name),
		Program: c.Tool("cairn"),
		cluster: c,
	}
	c.Must(os.MkdirAll(m.Dir, 0o755))
	return m
}

// host returns the value of --host for a node that can answer, or "".
func (c *Cluster) host() string {
	for _, m := range c.Machines {
		if m.IsUp() && !isSuspended(m.node.Load().PID()) {
			return m.Host()
		}
	}
	return ""
}

// joinToken returns the token with which a machine of a secure cluster starts.
func (c *Cluster) joinToken(m *Machine) string {
	if !m.isFounder {
		if token, err := c.Try("token", "create"); err == nil { // otherwise the machine is a member already
			return strings.TrimSpace(token)
		}
	}
	if c.Token == "" {
		token, err := Output(exec.Command(c.Tool("cairn"), "token", "create", "--bootstrap"))
		c.Must(err)
		c.Token = strings.TrimSpace(token)
	}
	return c.Token
}

func (c *Cluster) checkLaws() {
	c.lawsChecked.Do(func() {
		if c.Failed() || c.Skipped() {
			return // the test has not declared all that it would have
		}
		if err := c.Violations(c.rowTimeout); err != nil {
			c.Error(err)
		}
	})
}

func (c *Cluster) close() {
	var logs bytes.Buffer
	for _, m := range c.Machines {
		m.killAll()
		for _, path := range m.logs() {
			log, _ := os.ReadFile(path) // a log that was just listed is readable
			fmt.Fprintf(&logs, "== %s\n%s\n", path, log)
			if line := FindBug(log); line != nil {
				c.Errorf("%s reports a bug: %s", path, line)
			}
		}
	}
	if c.Failed() {
		c.collectEvents()
		fmt.Fprintln(&logs, "== events")
		for _, e := range c.history.sortedEvents() {
			fmt.Fprintln(&logs, e)
		}
		c.keep(logs.Bytes())
	}
	c.Must(os.RemoveAll(c.Dir))
}

// keep writes the logs to a file, if it can. In the test's output, they would bury the reason of the failure.
func (c *Cluster) keep(logs []byte) {
	path, err := filepath.Abs(filepath.Join("../../out/servers", c.Name(), filepath.Base(c.Dir)+".log"))
	if errors.Join(err, os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, logs, 0o644)) != nil {
		c.Logf("%s", logs)
		return
	}
	c.Log("the logs are in", path)
}
