// Package cluster runs clusters of Cairn or etcd, on loopback or on simulated machines. The servers keep their default
// settings, except for names, addresses and directories.
//
// It also runs other processes, and reads the kernel's counters for processes and for the machine. Unlike the servers'
// own metrics, those counters have the same meaning for every system.
package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/cairndb/cairn/bench/load"
)

const (
	// Size is the initial number of nodes of a cluster on loopback.
	Size = 3

	readyTimeout   = 2 * time.Minute
	requestTimeout = 10 * time.Second
)

// System is a kind of server: Cairn or Etcd.
type System interface {
	// command returns the program and the arguments of a node.
	command(*Cluster, *Node) []string
	// prepare returns nil once the cluster has its replicas. It is called repeatedly.
	prepare(context.Context, *Cluster) error
	isLeader(context.Context, *Node) (bool, error)
	// syncs returns the number of times that the node has synced a file, according to its metrics.
	syncs(context.Context, *Node) (float64, error)
	profileAddress(*Node) string
}

// Config configures a cluster. Name, Dir and System are required.
type Config struct {
	Name    string
	Dir     string // for the stores and the logs
	System  System
	Flags   []string // additional flags for all nodes
	Profile bool     // enables SaveProfiles

	// Machines has a machine for each initial node. If it is empty, the cluster runs on loopback.
	Machines []*Machine
	// RoundTrip delays the traffic between machines, but not the traffic of clients.
	RoundTrip time.Duration
	// SetUp is called once for each node before it starts. It may change the node's Flags and fill its Dir.
	SetUp func(*Node) error
}

// Cluster is a set of running nodes.
type Cluster struct {
	Config
	Nodes []*Node

	founders []*Node // the initial nodes
	closers  []io.Closer
}

// Start starts a cluster, and waits until it is ready.
func Start(ctx context.Context, config Config) (*Cluster, error) {
	c := &Cluster{Config: config}
	if err := c.start(ctx); err != nil {
		c.Stop()
		return nil, fmt.Errorf("start %s: %w", c, err)
	}
	return c, nil
}

func (c *Cluster) String() string { return c.Name }

// Stop kills the nodes, and closes all connections. It may be called repeatedly.
func (c *Cluster) Stop() {
	for _, closer := range c.closers {
		_ = closer.Close()
	}
	c.closers = nil
	for _, node := range c.Running() {
		node.Kill()
	}
}

// Add starts a further node of Cairn on a machine, or on loopback if the machine is nil. It does not wait for the node.
func (c *Cluster) Add(machine *Machine) error {
	node, err := c.newNode(machine)
	if err != nil {
		return err
	}
	return c.Restart(node)
}

// Restart kills a node if it runs, and starts it. It does not wait for the node.
func (c *Cluster) Restart(node *Node) (err error) {
	if node.Process != nil {
		node.Kill()
	}
	cmd := node.Machine.Command(slices.Concat(c.System.command(c, node), c.Flags, node.Flags)...)
	node.Process, err = StartProcess(cmd, node.Dir+".log")
	return err
}

// Running returns the nodes whose processes have not ended.
func (c *Cluster) Running() []*Node {
	return slices.DeleteFunc(slices.Clone(c.Nodes), func(n *Node) bool { return n.Process == nil || n.Err() != nil })
}

// AwaitReady waits until the data is fully replicated, and every node serves linearizable reads.
func (c *Cluster) AwaitReady(ctx context.Context) error {
	ctx, giveUp := context.WithCancel(ctx)
	defer giveUp()
	var exited error // Poll ignores the error of a check whose context has ended
	err := load.Poll(ctx, 100*time.Millisecond, readyTimeout, func(ctx context.Context) error {
		exited = c.checkProcesses()
		if exited != nil {
			giveUp()
			return exited
		}
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		if err := c.System.prepare(ctx, c); err != nil {
			return err
		}
		for _, node := range c.Nodes {
			if _, err := pb.NewKVClient(node.Conn).Range(ctx, &pb.RangeRequest{Key: []byte("ready")}); err != nil {
				return fmt.Errorf("read at %s: %w", node.Name, err)
			}
		}
		return nil
	})
	return cmp.Or(exited, err)
}

// Leader waits for a leader, and returns it. In Cairn, this is the leader of the default keyspace.
func (c *Cluster) Leader(ctx context.Context) (leader *Node, err error) {
	err = load.Poll(ctx, 20*time.Millisecond, readyTimeout, func(ctx context.Context) error {
		for _, leader = range c.Running() {
			if leads, err := c.System.isLeader(ctx, leader); leads || err != nil {
				return err
			}
		}
		return fmt.Errorf("%s has no leader", c)
	})
	return leader, err
}

// Connect opens perNode connections to each node. Client i is connected to node i mod len(Nodes).
func (c *Cluster) Connect(perNode int) (clients load.Clients, err error) {
	for _, node := range slices.Repeat(c.Nodes, perNode) {
		config := clientv3.Config{Endpoints: []string{node.Client.Advertised}, Logger: zap.NewNop()}
		client, err := clientv3.New(config)
		if err != nil {
			return nil, err
		}
		c.closers = append(c.closers, client)
		clients = append(clients, client)
	}
	return clients, nil
}

// Endpoints returns the addresses at which the initial nodes serve clients.
func (c *Cluster) Endpoints() (addresses []string) {
	for _, node := range c.founders {
		addresses = append(addresses, node.Client.Advertised)
	}
	return addresses
}

func (c *Cluster) start(ctx context.Context) error {
	if len(c.Machines) == 0 {
		c.Machines = make([]*Machine, Size)
	}
	for _, machine := range c.Machines {
		if _, err := c.newNode(machine); err != nil {
			return err
		}
	}
	c.founders = slices.Clone(c.Nodes)
	for _, node := range c.Nodes {
		if err := c.Restart(node); err != nil {
			return err
		}
	}
	return c.AwaitReady(ctx)
}

func (c *Cluster) checkProcesses() (err error) {
	for _, node := range c.Nodes {
		err = errors.Join(err, node.Err())
	}
	return err
}
