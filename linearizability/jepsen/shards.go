package jepsen

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard"
)

// With a database, every node also runs examples/shardkv or PostgreSQL, and its shard group replaces the keyspace with
// many ranges. Faults of a node affect the whole machine: all its processes and directories.

// Database selects the database that the nodes run. The zero value means none.
type Database string

// Three ways to run shardkv, and PostgreSQL.
const (
	Embedded Database = "embedded" // the Cairn node is in the database's process
	Agent    Database = "agent"    // the Cairn node and the database are separate processes
	Mixed    Database = "mixed"    // nodes alternate between Embedded and Agent
	Postgres Database = "postgres"
)

// Capabilities of a run with shardkv.
const (
	Shards Capability = "shards"
	Agents Capability = "agents" // some databases have their own process
)

const (
	groupName    = "orders"
	groupShards  = 12 // few enough that each shard is busy, and enough that each node leads some shards
	databasePort = 7500
)

// shardGroup is the shard group of a cluster, with a client.
type shardGroup struct {
	dialer
	id     base.KeyspaceID
	cairn  *goclient.Client
	routes *goclient.ShardMap
	splits Splits
	shards []shard.ID // or buckets, if the shards split
	kv     databaseClient

	workloads []string // names of the workloads that can run on the group
}

// hasProbes reports whether shardkv runs inside a probe, which prints when its process may serve a shard.
func (c Config) hasProbes() bool { return c.Splits.enabled() || c.World != nil && c.Database != "" }

// addDatabases builds the database, and makes all nodes run it.
func (c *Cluster) addDatabases(ctx context.Context, cfg Config) error {
	if cfg.Database == Postgres {
		return c.addPostgres(ctx, cfg)
	}
	program := "shardkv"
	if cfg.hasProbes() {
		program = "probe"
	}
	binary, err := c.build(ctx, program)
	if err != nil {
		return err
	}
	addresses, err := c.otherAddresses(fmt.Sprint(databasePort))
	if err != nil {
		return err
	}
	c.sockets, err = os.MkdirTemp("", "jepsen")
	if err != nil { // cfg.Dir may be too long for a socket's path
		return err
	}
	for _, n := range c.databaseNodes() {
		c.addDatabase(n, cfg.Database, binary, addresses[n.Index])
		if cfg.Splits.enabled() {
			c.addProbeFlags(n)
		}
		// Link to the node's directory, so that the files next to the socket are deleted or moved with the node's data.
		if err := os.Symlink(n.Dir, filepath.Join(c.sockets, n.Name)); err != nil {
			return err
		}
	}
	return nil
}

// addDatabase makes a node run shardkv at an endpoint.
func (c *Cluster) addDatabase(n *Node, mode Database, binary, endpoint string) {
	n.endpoint = endpoint
	serve := []string{"serve", "--dir", n.Dir, "--group", groupName, "--listen", endpoint}
	n.store = filepath.Join(n.Dir, "cairn")
	if mode == Embedded || mode == Mixed && n.Index%2 == 1 {
		n.binary = binary
		n.args = append(serve, "--cairn", n.ClientAddr, "--join", strings.Join(c.endpoints(), ","),
			"--locality", "zone="+c.zone(n.Index), "--unsafe-testing")
		n.args = append(n.args, c.securityFlags()...)
		return
	}
	socket := c.socket(n)
	n.args[slices.Index(n.args, n.Dir)] = n.store
	n.args = append(n.args, "--agent", agentFlag(groupName, socket, endpoint))
	n.agent = &Node{
		Name:          n.Name + "-agent",
		Log:           n.Dir + "-agent.log",
		binary:        binary,
		args:          append(serve, "--socket", socket),
		commandPrefix: n.commandPrefix,
	}
	n.agent.env = n.env
}

func (c *Cluster) socket(n *Node) string { return filepath.Join(c.sockets, n.Name, "agent.sock") }

func agentFlag(group, socket, endpoint string) string {
	return fmt.Sprintf("group=%s,socket=%s,endpoint=%s", group, socket, endpoint)
}

// otherAddresses returns an additional address for each node, with the given port. On the loopback interface, it uses
// free ports instead.
func (c *Cluster) otherAddresses(port string) (out []string, err error) {
	nodes := c.allNodes()
	if c.links == nil {
		return freeport.Reserve(len(nodes))
	}
	for _, n := range nodes {
		out = append(out, net.JoinHostPort(n.IP, port))
	}
	return out, nil
}

// database returns the process that has the node's database.
func (n *Node) database() *Node {
	if n.agent != nil {
		return n.agent
	}
	return n
}

func (n *Node) databaseDir() string { return filepath.Join(n.Dir, "data") }

// createShardGroup creates the group, and waits until its shards have all copies.
func (c *Cluster) createShardGroup(ctx context.Context, cfg Config) (err error) {
	ctx, cancel := c.withTimeout(ctx, startTimeout)
	defer cancel()
	for _, n := range c.Nodes {
		if _, err := c.waitForRecord(ctx, n, "active", isActive); err != nil {
			return err
		}
	}
	g := &shardGroup{dialer: c.dialer, shards: shardIDs(groupShards), workloads: cfg.Database.Workloads()}
	g.splits = cfg.Splits
	if cfg.Database == Postgres {
		g.shards = shardIDs(postgresShards)
	} else if cfg.Topology.hasWitness() || cfg.Splits.enabled() && c.machines != nil {
		g.shards = shardIDs(topologyShards)
	}
	g.cairn, err = c.newClient(ctx, "" /* keyspace */, dialTimeout)
	if err != nil {
		return err
	}
	id, err := c.createShards(ctx, g)
	if err == nil {
		g.routes, err = g.cairn.ShardMap(ctx, groupName, "" /* cache */)
	}
	if err != nil {
		return errors.Join(err, g.cairn.Close())
	}
	g.id, c.group = id, g
	if cfg.Database != Postgres {
		g.kv = g.newShardkvClient()
	} else if err := c.connectPostgres(ctx, cfg.Flaw); err != nil {
		return err
	}
	if cfg.Topology.hasWitness() {
		c.audit = c.startAudit()
	}
	if err = g.waitServing(ctx, g.shards); err == nil && cfg.Splits.enabled() {
		err = c.addCutter(ctx)
	}
	return errors.Join(err, c.waitReplicated(ctx))
}

// createShards creates the group, and returns its ID.
func (c *Cluster) createShards(ctx context.Context, g *shardGroup) (base.KeyspaceID, error) {
	if c.config.Topology.hasWitness() || g.splits.enabled() {
		if err := c.createByCommand(ctx, len(g.shards)); err != nil {
			return 0, err
		}
		return c.findGroup(ctx, groupName)
	}
	if c.machines != nil && rand.IntN(2) == 0 {
		if err := c.createAndDropGroup(ctx, g.cairn, base.NewRand(rand.Uint64())); err != nil {
			return 0, err
		}
	}
	record, err := g.cairn.CreateShardGroup(ctx, groupName, goclient.ShardGroupOptions{Shards: uint32(len(g.shards))})
	return base.KeyspaceID(record.ID), err
}

func (c *Cluster) findGroup(ctx context.Context, name string) (id base.KeyspaceID, err error) {
	err = c.callAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: name})
		id = base.KeyspaceID(resp.GetGroup().GetRecord().GetKeyspaceId())
		return err
	})
	return id, err
}

func (g *shardGroup) close() error {
	if g.kv != nil {
		g.kv.Close()
	}
	g.routes.Close()
	return g.cairn.Close()
}

func shardIDs(n shard.ID) (ids []shard.ID) {
	for id := range n {
		ids = append(ids, id)
	}
	return ids
}

// leaderOfMostShards returns the node among candidates that leads the most shards.
func (c *Cluster) leaderOfMostShards(candidates []int) int {
	leads := map[string]int{}
	for _, id := range c.group.shards {
		leads[c.group.route(id).Leader.Endpoint]++
	}
	leads[""] = -1 // a node without a database
	return slices.MaxFunc(candidates, func(a, b int) int {
		return leads[c.Nodes[a].endpoint] - leads[c.Nodes[b].endpoint]
	})
}

// checkCopiesComplete returns an error if a shard has no leader, or a copy that has not caught up.
func checkCopiesComplete(st *clusterpb.StatusResponse) error {
	for _, r := range st.Ranges {
		behind := slices.ContainsFunc(r.Replicas, func(x *clusterpb.ReplicaEntry) bool {
			return x.Copying || !x.Reachable
		})
		if r.Keyspace == groupName && (behind || r.Descriptor_.GetShardLeader().GetNodeId() != r.LeaderNode) {
			return fmt.Errorf("range %d: shard leader %v, copies %v",
				r.Descriptor_.GetRangeId(), r.Descriptor_.GetShardLeader(), r.Replicas)
		}
	}
	return nil
}
