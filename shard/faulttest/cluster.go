package faulttest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/loopdisk"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/internal/testnet"
	"github.com/cairndb/cairn/shard"
)

// cluster is the machines, and what the clients have written to them.
type cluster struct {
	cfg      Config
	network  *testnet.Network
	machines []*machine
	cairn    *cairn // nil with a Manager
	promises promises
	holdTime time.Duration // the least length of a fault; Cairn has acted on a silent machine within it

	started time.Time
	numbers atomic.Int64 // see load
	ledgers []*ledger    // by shard
	exits   []string     // the processes that have ended by themselves since the last fault was judged

	logs     string // a directory
	logFile  *os.File
	log      *slog.Logger // has the steps of the faults, to compare with the other logs
	keepLogs bool
}

// layout is the place of a healthy shard's members.
type layout struct {
	leader    *machine
	followers []*machine
	witnesses []*machine
	epoch     uint64 // 0 with a Manager
}

func startCluster(ctx context.Context, cfg Config, cairnBinary string, onDevices bool) (_ *cluster, err error) {
	c := &cluster{cfg: cfg, started: time.Now(), holdTime: 2 * leaseTime}
	c.logs, err = os.MkdirTemp("", "faulttest-")
	if err != nil {
		return nil, err
	}
	c.logFile, err = os.Create(filepath.Join(c.logs, "faults.log"))
	if err != nil {
		return nil, err
	}
	c.log = slog.New(slog.NewTextHandler(c.logFile, nil))
	if cairnBinary != "" {
		c.cairn = &cairn{binary: cairnBinary, cluster: c}
	}
	if err = c.createMachines(onDevices); err == nil {
		err = c.createShards(ctx)
	}
	if err != nil {
		c.keepLogs = true
		return nil, errors.Join(fmt.Errorf("%w; the logs are in %s", err, c.logs), c.close())
	}
	return c, nil
}

func (c *cluster) createMachines(onDevices bool) (err error) {
	var sites []int // by machine
	for site, size := range c.cfg.Sites {
		sites = append(sites, slices.Repeat([]int{site}, size)...)
	}
	c.network, err = testnet.New(len(sites))
	if err != nil {
		return err
	}
	// In memory, a sync takes the same time whatever else the host does.
	mount := exec.Command("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", c.network.Dir())
	if _, err := rig.Output(mount); err != nil {
		return err
	}
	var peers []string
	for i := range sites {
		peers = append(peers, c.network.Address(i))
	}
	for i, site := range sites {
		m := c.newMachine(i, site, peers)
		c.machines = append(c.machines, m)
		for _, d := range []loopdisk.Disk{m.disk, m.nodeDisk} {
			err = errors.Join(err, os.MkdirAll(d.Dir, 0o755), os.MkdirAll(d.Scratch, 0o755))
			if err == nil && onDevices {
				err = d.Mount(diskBytes)
			}
		}
		if err := errors.Join(err, os.Mkdir(m.Dir, 0o755), os.Mkdir(m.Etc, 0o755)); err != nil {
			return err
		}
	}
	return nil
}

func (c *cluster) newMachine(i, site int, peers []string) *machine {
	name := fmt.Sprint("m", i+1)
	root := filepath.Join(c.network.Dir(), name)
	m := &machine{
		index:    i,
		site:     site,
		network:  c.network,
		logs:     filepath.Join(c.logs, name+"-"),
		disk:     loopdisk.Disk{Dir: root + "/disk", Scratch: root + "/device"},
		nodeDisk: loopdisk.Disk{Dir: root + "/node-disk", Scratch: root + "/node-device"},
	}
	m.Machine = Machine{
		Name:    name,
		IP:      peers[i],
		Peers:   peers,
		Dir:     m.disk.Dir + "/db",
		Socket:  m.disk.Dir + "/db/agent.sock",
		Etc:     root + "/etc",
		machine: m,
	}
	if c.cfg.Server != nil {
		m.services = append(m.services, &service{name: "server", part: server, command: c.cfg.Server})
	}
	hasDatabase := !c.cfg.Witness || site < len(c.cfg.Sites)-1
	if hasDatabase && c.cfg.Embedded != nil {
		command := func(m Machine) ([]string, error) { return c.cfg.Embedded(m, c.cairn.nodeOf(m)) }
		m.services = []*service{{name: "database", part: node | agent, command: command}}
		return m
	}
	if hasDatabase {
		m.services = append(m.services, &service{name: "agent", part: agent, command: c.cfg.Agent})
	}
	if c.cairn != nil {
		m.services = append(m.services, &service{name: "node", part: node, command: c.cairn.nodeCommand})
	}
	return m
}

func (c *cluster) createShards(ctx context.Context) error {
	if err := c.startMachines(); err != nil {
		return err
	}
	if c.cairn != nil {
		if err := c.cairn.create(ctx); err != nil {
			return err
		}
	}
	for id := range shard.ID(c.cfg.Shards) {
		c.ledgers = append(c.ledgers, newLedger())
		err := await(ctx, recoveryTimeout, func(ctx context.Context) error {
			layouts, err := c.layouts(ctx)
			if err != nil || c.cfg.Init == nil {
				return err
			}
			return c.cfg.Init(ctx, layouts[id].leader.Machine, id)
		})
		if err != nil {
			return fmt.Errorf("prepare shard %d: %w", id, err)
		}
	}
	if c.cairn != nil {
		return await(ctx, recoveryTimeout, func(ctx context.Context) (err error) {
			c.promises, err = c.cairn.promises(ctx)
			if err != nil {
				return err
			}
			failoverAfter, err := c.cairn.failoverAfter(ctx)
			c.holdTime = failoverAfter + leaseTime
			return err
		})
	}
	return nil
}

func (c *cluster) now() time.Duration { return time.Since(c.started) }

func (c *cluster) databaseMachines() []*machine {
	return slices.DeleteFunc(slices.Clone(c.machines), func(m *machine) bool { return !m.has(agent) })
}

// public returns the machines with a database, as a Config sees them.
func (c *cluster) public() (machines []Machine) {
	for _, m := range c.databaseMachines() {
		machines = append(machines, m.Machine)
	}
	return machines
}

func (c *cluster) dialLeader(id shard.ID) (Client, error) {
	if c.cfg.DialLeader != nil {
		return c.cfg.DialLeader(c.public(), id)
	}
	return c.cairn.dialLeader(id)
}

// startMachines starts the processes that are not running.
func (c *cluster) startMachines() (err error) {
	for _, m := range c.machines {
		err = errors.Join(err, c.startMachine(m))
	}
	return err
}

func (c *cluster) startMachine(m *machine) error {
	exits, err := m.start()
	c.exits = append(c.exits, exits...)
	return err
}

// layouts returns the layout of each shard. It fails unless the cluster is healthy, and could survive the next fault.
func (c *cluster) layouts(ctx context.Context) ([]layout, error) {
	if c.cairn != nil {
		return c.cairn.layouts(ctx)
	}
	leader, err := c.cfg.Manager.Leader(ctx, c.public())
	return []layout{{leader: leader.machine, followers: c.others(leader.machine)}}, err
}

// others returns all machines but the given ones.
func (c *cluster) others(except ...*machine) []*machine {
	return slices.DeleteFunc(slices.Clone(c.machines), func(m *machine) bool { return slices.Contains(except, m) })
}

// awaitHealth restarts the processes that exit, until the cluster is healthy.
func (c *cluster) awaitHealth(ctx context.Context, timeout time.Duration) (layouts []layout, _ error) {
	err := await(ctx, timeout, func(ctx context.Context) (err error) {
		if err = c.startMachines(); err == nil {
			layouts, err = c.layouts(ctx)
		}
		return err
	})
	return layouts, err
}

// segfaultReport is for the logs of servers, which may rightly panic if their disk fails.
var segfaultReport = regexp.MustCompile(`by signal:? 11\b.*`)

// takeProblems returns the unexpected exits since the last call, and the lines of the logs that prove a bug.
func (c *cluster) takeProblems() []string {
	problems := slices.Compact(c.exits)
	c.exits = nil
	for _, m := range c.machines {
		m.saveLogs()
	}
	logs, _ := filepath.Glob(filepath.Join(c.logs, "m*")) // the pattern is valid
	for _, path := range logs {
		findBug := rig.FindBug
		if strings.Contains(filepath.Base(path), "-disk-") {
			findBug = segfaultReport.Find
		}
		text, err := os.ReadFile(path)
		if err != nil {
			problems = append(problems, err.Error())
		} else if line := findBug(text); line != nil {
			problems = append(problems, fmt.Sprintf("%s reports a bug: %s", filepath.Base(path), line))
		}
	}
	return problems
}

func (c *cluster) close() (err error) {
	if c.cairn != nil {
		c.cairn.close()
	}
	for _, m := range c.machines {
		err = errors.Join(err, m.kill(everything))
		m.saveLogs()
	}
	if c.network != nil {
		err = errors.Join(err, c.network.Remove())
	}
	err = errors.Join(err, c.logFile.Close())
	if !c.keepLogs {
		err = errors.Join(err, os.RemoveAll(c.logs))
	}
	return err
}

// await is rig.Poll with a limit on each attempt.
func await(ctx context.Context, timeout time.Duration, attempt func(context.Context) error) error {
	return rig.Poll(ctx, timeout, pollInterval, func() error {
		limited, cancel := context.WithTimeout(ctx, slowTimeout)
		defer cancel()
		return attempt(limited)
	})
}
