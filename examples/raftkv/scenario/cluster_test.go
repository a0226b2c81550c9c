//go:build servers && linux

package scenario

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/internal/testnet"
)

const (
	founders = 3
	hosts    = 10 // seven nodes, one new address, and two nodes after the recovery
	// patience limits each wait. A passing test never reaches it.
	patience = 4 * time.Minute
)

// machine runs one process of raftkv.
type machine struct {
	name, zone string
	host       int // in the network
	process    *rig.Process
}

// cluster is a set of machines. Commands go to the first one.
type cluster struct {
	*testing.T
	tools   string
	network *testnet.Network

	mu       sync.Mutex // only the test's goroutine writes the fields below, and those of the machines
	machines []*machine
	usedHost int
	cutZone  string
}

func newCluster(t *testing.T) *cluster {
	if err := testnet.Check(); err != nil {
		t.Skip(err)
	}
	c := &cluster{T: t}
	var err error
	c.tools, err = rig.Build("../../..", rig.Commands+"cairn")
	c.must(err)
	t.Cleanup(func() { c.must(os.RemoveAll(c.tools)) })
	_, err = rig.Output(exec.Command("go", "build", "-buildvcs=false", "-o", c.tools, "../cmd/raftkv"))
	c.must(err)
	c.network, err = testnet.New(hosts)
	c.must(err)
	t.Cleanup(c.close)
	return c
}

func (c *cluster) must(err error) {
	c.Helper()
	if err != nil {
		c.Fatal(err)
	}
}

func (c *cluster) dir(m *machine) string { return filepath.Join(c.network.Dir(), m.name) }

func (c *cluster) nodeAddress(host int) string { return c.network.Address(host) + ":7400" }

func (c *cluster) endpoint(host int) string { return c.network.Address(host) + ":7500" }

// add starts a new machine in a zone.
func (c *cluster) add(zone string) *machine {
	m := &machine{name: fmt.Sprint("db", len(c.machines)+1), zone: zone}
	c.assignHost(m)
	c.mu.Lock()
	c.machines = append(c.machines, m)
	c.mu.Unlock()
	c.start(m)
	return m
}

// assignHost gives a stopped machine an IP address that no machine has had.
func (c *cluster) assignHost(m *machine) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m.host = c.usedHost
	c.usedHost++
}

func (c *cluster) start(m *machine) {
	var join []string
	for host := range founders {
		join = append(join, c.nodeAddress(host))
	}
	args := append(c.network.Enter(m.host), filepath.Join(c.tools, "raftkv"), "serve", "--insecure",
		"--name", m.name, "--zone", m.zone, "--dir", c.dir(m),
		"--listen", c.endpoint(m.host), "--cairn", c.nodeAddress(m.host), "--join", strings.Join(join, ","))
	process, err := rig.Start(exec.Command(args[0], args[1:]...), c.dir(m)+".log")
	c.must(err)
	c.mu.Lock()
	defer c.mu.Unlock()
	m.process = process
}

// restartWithout kills machines, and starts them again without their copies of a shard.
func (c *cluster) restartWithout(shard int, machines ...*machine) {
	for _, m := range machines {
		m.process.Stop(syscall.SIGKILL)
	}
	for _, m := range machines {
		dir := filepath.Join(c.dir(m), "data", fmt.Sprint("shard-", shard))
		_, err := os.Stat(dir)
		c.must(err)
		c.must(os.RemoveAll(dir))
		c.start(m)
	}
}

// cutOff separates a zone from the others, until mend is called. The clients still reach all machines, so a deposed
// leader gets the chance to serve stale reads.
func (c *cluster) cutOff(zone string) (mend func()) {
	apply := func(change func(from, to int) error, cutZone string) {
		for _, from := range c.machines {
			for _, to := range c.machines {
				if (from.zone == zone) != (to.zone == zone) {
					c.must(change(from.host, to.host))
				}
			}
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		c.cutZone = cutZone
	}
	apply(c.network.Cut, zone)
	return func() { apply(c.network.Mend, "") }
}

func (c *cluster) try(args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(c.Context(), patience)
	defer cancel()
	cmd := exec.CommandContext(ctx, filepath.Join(c.tools, "cairn"), args...)
	cmd.Env = append(os.Environ(), "CAIRN_HOST="+c.nodeAddress(0))
	return rig.Output(cmd)
}

// cairn runs a command that must succeed.
func (c *cluster) cairn(args ...string) string {
	c.Helper()
	out, err := c.try(args...)
	c.must(err)
	return out
}

// retry repeats a command until it succeeds.
func (c *cluster) retry(args ...string) (out string) {
	c.Helper()
	c.await("cairn "+strings.Join(args, " "), func() (err error) {
		out, err = c.try(args...)
		return err
	})
	return out
}

func (c *cluster) await(what string, condition func() error) {
	c.Helper()
	if err := rig.Poll(c.Context(), patience, time.Second, condition); err != nil {
		status, _ := c.try("status")
		shards, _ := c.try("shard", "ls", group)
		c.Fatalf("waiting for %s: %v\n%s\n%s", what, err, status, shards)
	}
}

// close kills all processes, and keeps their logs if the test has failed.
func (c *cluster) close() {
	logs := map[string][]byte{}
	for _, m := range slices.Backward(c.machines) {
		m.process.Stop(syscall.SIGKILL)
		log, err := os.ReadFile(c.dir(m) + ".log")
		if line := rig.FindBug(log); line != nil || err != nil {
			c.Errorf("log of %s: %s%v", m.name, line, err)
		}
		logs[m.name] = log
	}
	c.must(c.network.Remove())
	if !c.Failed() {
		return
	}
	dir := filepath.Join("../../../out/servers", c.Name())
	c.must(os.MkdirAll(dir, 0o755))
	for name, log := range logs {
		c.must(os.WriteFile(filepath.Join(dir, name+".log"), log, 0o644))
	}
	c.Log("the logs are in", dir)
}
