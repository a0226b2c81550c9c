// Package cairntest runs real nodes inside a Go test.
//
//	func TestMine(t *testing.T) {
//		cluster := cairntest.Start(t, 3)
//		c := cluster.Client()              // Cairn's client
//		etcd, err := clientv3.New(cluster.EtcdConfig())
//		…
//		cluster.Kill(cluster.Leader("default", "my/key"))
//	}
//
// The nodes run in the test's process, so they need no binary and can be debugged. Their stores are in the test's
// temporary directory, and they listen on free ports of the loopback interface. Start returns when every range is fully
// replicated, so the test can kill a node immediately. When the test ends, the nodes stop without leaving goroutines
// behind. If the test has failed, the end of each node's log is printed.
//
// Kill stops a node without notifying clients or other nodes. Data that was written but not synced survives, as after a
// crash of the process, but not of the machine. A test cannot pause a single node.
//
// # With your database
//
// Config.Open gives each node a database, which starts and stops together with that node:
//
//	cluster := cairntest.StartConfig(t, cairntest.Config{Nodes: 3, Group: "orders", Open: open})
//	routes := cluster.CreateGroup(client.ShardGroupOptions{Shards: 8})
//	… // write through routes
//	cluster.Add("")
//	cluster.Decommission(0)
//	cluster.Kill(cluster.ShardLeader(routes.Find("my/key").ID))
//	… // read through routes
//
// The tests of examples/raftkv are a complete example. To check a storage against its contract first, use package
// shard/shardtest.
package cairntest

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/pki"
)

const (
	// maxNodes limits the size of a cluster. All nodes share one machine, and each runs a store and one Raft loop per
	// core.
	maxNodes = 9
	// stepTimeout limits each step, such as starting or stopping a node. It is many times what a step takes on a loaded
	// machine with two cores.
	stepTimeout = time.Minute
	// logBytes is the amount of log kept for each node.
	logBytes = 16 << 10
)

// Config configures a cluster. Only Nodes is required.
type Config struct {
	// Nodes is the number of nodes, 1 to 9. With three or more, each range has three replicas.
	Nodes int
	// Secure makes the nodes use TLS, and refuse plain connections. Client and EtcdConfig then have all rights; TLS
	// returns the credentials of a user.
	Secure bool
	// Log is the minimum level of the nodes' logs. Default: slog.LevelInfo.
	Log slog.Leveler
	// Localities has the locality of each node, such as "zone=a". Default: none.
	Localities []string
	// Open opens a node's database before each start of that node. Group is the name of the shard group that the
	// database stores. Set both or neither.
	Open  func(Machine) (Database, error)
	Group string
}

// EnsureDefaults sets fields that are empty.
func (c *Config) EnsureDefaults() {
	if c.Log == nil {
		c.Log = slog.LevelInfo
	}
}

// Validate returns an error for an invalid configuration.
func (c *Config) Validate() error {
	if c.Nodes < 1 || c.Nodes > maxNodes {
		return fmt.Errorf("cairntest: invalid number of nodes %d (valid: 1 to %d)", c.Nodes, maxNodes)
	}
	if len(c.Localities) > 0 && len(c.Localities) != c.Nodes {
		return fmt.Errorf("cairntest: %d localities for %d nodes", len(c.Localities), c.Nodes)
	}
	if (c.Open == nil) != (c.Group == "") {
		return errors.New("cairntest: set both Config.Open and Config.Group, or neither")
	}
	return nil
}

// Cluster is a set of nodes, named db1, db2 and so on, that run until the test ends. Its methods fail the test on
// errors. Like testing.TB.FailNow, they must be called from the test's goroutine.
type Cluster struct {
	t     testing.TB
	cfg   Config
	dir   string
	nodes []*member

	once   sync.Once
	client *client.Client
}

// Start starts a cluster of n nodes.
func Start(t testing.TB, n int) *Cluster {
	t.Helper()
	return StartConfig(t, Config{Nodes: n})
}

// StartConfig starts a cluster with the given configuration.
func StartConfig(t testing.TB, cfg Config) *Cluster {
	t.Helper()
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		t.Fatal(err)
	}
	// Cleanups run in reverse order. Create the directory first, so that it is removed after the nodes have stopped.
	c := &Cluster{t: t, cfg: cfg, dir: t.TempDir()}
	// Register the cleanup before any node starts, so that it also runs if a start fails.
	t.Cleanup(c.stopAll)
	c.configure()
	for _, m := range c.nodes {
		if err := m.start(); err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	var all errgroup.Group
	for _, m := range c.nodes {
		all.Go(func() error { return m.awaitReady(ctx) })
	}
	if err := all.Wait(); err != nil {
		t.Fatal(err)
	}
	if err := await(ctx, c.checkReplicated); err != nil {
		t.Fatalf("cairntest: wait until all ranges are replicated: %v", err)
	}
	return c
}

// configure opens the listeners of all nodes before it configures any of them, because each node needs all addresses.
func (c *Cluster) configure() {
	c.t.Helper()
	var security authn.Options
	if c.cfg.Secure {
		security.Token = pki.NewToken().Text()
	}
	localities := make([]string, c.cfg.Nodes)
	copy(localities, c.cfg.Localities)
	for _, locality := range localities {
		c.newMember(locality)
	}
	for _, m := range c.nodes {
		m.cfg.Join, m.cfg.BootstrapExpect = c.Endpoints(), c.cfg.Nodes
		m.cfg.Security = security
	}
}

// newMember adds a node that has not started, and does not know the others yet.
func (c *Cluster) newMember(locality string) *member {
	c.t.Helper()
	i := len(c.nodes)
	tiers, err := node.ParseLocality(locality)
	c.failOnError("configure", i, err)
	l, err := net.Listen("tcp", freeport.Address(c.t))
	c.failOnError("listen for", i, err)
	m := &member{index: i, listener: l, addr: l.Addr().String(), log: &tail{limit: logBytes}}
	m.cfg = node.Config{
		Name:        fmt.Sprint("db", i+1),
		StoreDir:    fmt.Sprintf("%s/node%d", c.dir, i),
		Listen:      m.addr,
		Advertise:   m.addr,
		Locality:    tiers,
		Version:     base.Release,
		Logger:      slog.New(slog.NewTextHandler(m.log, &slog.HandlerOptions{Level: c.cfg.Log})),
		StopTimeout: stepTimeout,
	}
	c.nodes = append(c.nodes, m)
	if c.cfg.Open != nil {
		m.storage = &storage{
			group:    c.cfg.Group,
			endpoint: freeport.Address(c.t),
			open:     c.cfg.Open,
			machine:  Machine{Index: i, Dir: c.DataDir(i), Log: m.log},
		}
	}
	return m
}

// stopAll stops all nodes, and prints the end of their logs if the test has failed.
func (c *Cluster) stopAll() {
	if c.client != nil {
		_ = c.client.Close() // nothing to release beyond connections
	}
	var all sync.WaitGroup
	for _, m := range c.nodes {
		all.Go(func() {
			if err := m.stop(false /* graceful */); err != nil {
				c.t.Errorf("cairntest: stop node %d: %v", m.index, err)
			}
		})
	}
	all.Wait()
	if !c.t.Failed() {
		return
	}
	for _, m := range c.nodes {
		c.t.Logf("end of the log of node %d (%s):\n%s", m.index, m.addr, m.log)
	}
}

// Endpoints returns the addresses of all nodes, including stopped ones.
func (c *Cluster) Endpoints() (out []string) {
	for _, m := range c.nodes {
		out = append(out, m.addr)
	}
	return out
}

// Store returns the store directory of node i (from 0). For a secure cluster, cairn --host accepts it.
func (c *Cluster) Store(i int) string { return c.nodes[i].cfg.StoreDir }

// Client returns the cluster's client, which all calls share. It is closed when the test ends.
func (c *Cluster) Client() *client.Client {
	c.t.Helper()
	c.once.Do(func() {
		cl, err := client.New(client.Config{Endpoints: c.Endpoints(), Credentials: c.credentials()})
		if err != nil {
			c.t.Fatal(err)
		}
		c.client = cl
	})
	return c.client
}

// EtcdConfig returns a configuration for an etcd client. The test must close the client.
func (c *Cluster) EtcdConfig() clientv3.Config {
	return clientv3.Config{Endpoints: c.Endpoints(), DialTimeout: 5 * time.Second, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithTransportCredentials(c.credentials())}}
}

// Kill stops node i (from 0) abruptly. For other nodes and clients, it looks like a killed process. The node's database
// is closed afterwards, so it does not have to recover from a crash.
func (c *Cluster) Kill(i int) {
	c.t.Helper()
	c.failOnError("kill", i, c.nodes[i].stop(false /* graceful */))
}

// Stop stops node i gracefully: it transfers its leaderships, and completes pending requests.
func (c *Cluster) Stop(i int) {
	c.t.Helper()
	c.failOnError("stop", i, c.nodes[i].stop(true /* graceful */))
}

// Restart restarts node i and its database with their data and addresses, and returns when the node serves requests.
func (c *Cluster) Restart(i int) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	m := c.nodes[i]
	err := m.stop(true /* graceful */)
	if err == nil {
		err = m.start()
	}
	if err == nil {
		err = m.awaitReady(ctx)
	}
	c.failOnError("restart", i, err)
}

func (c *Cluster) failOnError(operation string, i int, err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatalf("cairntest: %s node %d: %v", operation, i, err)
	}
}

// Leader returns the index of the node that leads the range of a key. It waits until there is a leader.
func (c *Cluster) Leader(keyspace, key string) (leader int) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	err := await(ctx, func(ctx context.Context) (err error) {
		leader, err = c.findLeader(ctx, keyspace, key)
		return err
	})
	if err != nil {
		c.t.Fatalf("cairntest: find the leader for key %q in keyspace %s: %v", key, keyspace, err)
	}
	return leader
}

// await polls f until it succeeds or ctx ends. It has to poll, because no event reports a condition that spans several
// nodes.
func await(ctx context.Context, f func(context.Context) error) error {
	ticker := time.NewTicker(20 * time.Millisecond)
	defer ticker.Stop()
	for {
		err := f(ctx)
		if err == nil {
			return nil
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return errors.Join(err, ctx.Err())
		}
	}
}

// runningAddresses returns the addresses of the running nodes.
func (c *Cluster) runningAddresses() (out []string) {
	for _, m := range c.nodes {
		if m.node != nil {
			out = append(out, m.addr)
		}
	}
	return out
}

// String returns the addresses of all nodes.
func (c *Cluster) String() string { return strings.Join(c.Endpoints(), ",") }
