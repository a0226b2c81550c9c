package cluster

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
	"github.com/cairndb/cairn/linearizability/raftprobe"
	"github.com/cairndb/cairn/shard"
)

// With a database, every node also runs examples/shardkv, and its shard group replaces the keyspace with many
// ranges. Faults of a node affect the whole machine: all its processes and directories.

// Database selects the database that the nodes run. The zero value means none.
type Database string

// The ways to run shardkv.
const (
	Embedded Database = "embedded" // the Cairn node is in the database's process
	Agent    Database = "agent"    // the Cairn node and the database are separate processes
	Mixed    Database = "mixed"    // nodes alternate between Embedded and Agent
)

// Capabilities of a run with shardkv.
const (
	Shards Capability = "shards"
	Agents Capability = "agents" // some databases have their own process
	// CairnElects is missing if the database elects its own leaders, and so has no stamps, restores or drills.
	CairnElects Capability = "cairn-elects"
)

const (
	// GroupName is the name of the database's shard group.
	GroupName   = "orders"
	groupShards = 12 // few enough that each shard is busy, and enough that each node leads some shards
	// DatabasePort is the port of shardkv, unless the nodes run on the loopback interface.
	DatabasePort = 7500
	// SpareShard is a shard that no workload uses, so that chores may replace its data. See Config.hasSpareShard.
	SpareShard shard.ID = groupShards
	// RepositoryDir is the directory with the backups of SpareShard, relative to Config.Dir.
	RepositoryDir = "repository"
)

// ShardGroup is the shard group of a cluster, with a client.
type ShardGroup struct {
	Dialer
	ID     base.KeyspaceID
	cairn  *goclient.Client
	Routes *goclient.ShardMap
	splits Splits
	Shards []shard.ID // or buckets, if the shards split
	Spare  []shard.ID // SpareShard, if the group has it
	KV     DatabaseClient

	Workloads []string // names of the workloads that can run on the group
}

// hasProbes reports whether shardkv runs inside a probe, which prints when its process may serve a shard.
func (c Config) hasProbes() bool {
	return c.Splits.Enabled() || c.World != nil && c.Database != "" && !c.Layout.IsSet() && !c.SelfElecting
}

func (c Config) hasSpareShard() bool {
	return c.World != nil && !c.Splits.Enabled() && !c.Topology.HasWitness() && !c.Layout.IsSet()
}

// Repository returns the path of RepositoryDir.
func (c *Cluster) Repository() string { return filepath.Join(c.Config.Dir, RepositoryDir) }

func (c *Cluster) ledger() raftprobe.Ledger {
	return raftprobe.Ledger(filepath.Join(c.Config.Dir, "ledger"))
}

// AllowDrop lets Cairn delete the copies of the group. Call it before a request that may drop the group for good.
func (c *Cluster) AllowDrop() error {
	if !c.Config.SelfElecting {
		return nil
	}
	return c.ledger().EndAllClusters()
}

// addDatabases builds the database, and makes all nodes run it.
func (c *Cluster) addDatabases(ctx context.Context, cfg Config) error {
	program := "shardkv"
	if cfg.hasProbes() || cfg.SelfElecting {
		program = "probe"
	}
	binary, err := c.build(ctx, program)
	if err != nil {
		return err
	}
	addresses, err := c.otherAddresses(fmt.Sprint(DatabasePort))
	if err != nil {
		return err
	}
	c.sockets, err = os.MkdirTemp("", "jepsen")
	if err != nil { // cfg.Dir may be too long for a socket's path
		return err
	}
	for _, n := range c.DatabaseNodes() {
		c.addDatabase(n, cfg.Database, binary, addresses[n.Index])
		if cfg.Splits.Enabled() {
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
	n.Endpoint = endpoint
	serve := []string{"serve", "--dir", n.Dir, "--group", GroupName, "--listen", endpoint}
	if c.Config.hasSpareShard() {
		serve = append(serve, "--repository", c.Repository(), "--archived-shard", fmt.Sprint(SpareShard))
	}
	if c.Config.SelfElecting {
		serve = append(serve, "--raft-ledger", string(c.ledger()))
	}
	n.Store = filepath.Join(n.Dir, "cairn")
	if mode == Embedded || mode == Mixed && n.Index%2 == 1 {
		n.binary = binary
		n.Args = append(serve, "--cairn", n.ClientAddr, "--join", strings.Join(c.Endpoints(), ","),
			"--locality", c.locality(n.Index), "--unsafe-testing")
		n.Args = append(n.Args, c.securityFlags()...)
		return
	}
	socket := c.socket(n)
	n.Args[slices.Index(n.Args, n.Dir)] = n.Store
	n.Args = append(n.Args, "--agent", agentFlag(GroupName, socket, endpoint))
	n.Agent = &Node{
		Name:          n.Name + "-agent",
		Log:           n.Dir + "-agent.log",
		binary:        binary,
		Args:          append(serve, "--socket", socket),
		commandPrefix: n.commandPrefix,
	}
	n.Agent.env = n.env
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

// Database returns the process that has the node's database.
func (n *Node) Database() *Node {
	if n.Agent != nil {
		return n.Agent
	}
	return n
}

// Program returns the name of the program that the process runs.
func (n *Node) Program() string { return filepath.Base(n.binary) }

// DatabaseDir returns the directory of shardkv's data.
func (n *Node) DatabaseDir() string { return filepath.Join(n.Dir, "data") }

// createShardGroup creates the group, and waits until its shards have all copies.
func (c *Cluster) createShardGroup(ctx context.Context, cfg Config) (err error) {
	ctx, cancel := c.WithTimeout(ctx, startTimeout)
	defer cancel()
	for _, n := range c.Nodes {
		if _, err := c.WaitForRecord(ctx, n, "active", IsActive); err != nil {
			return err
		}
	}
	g := &ShardGroup{Dialer: c.Dialer, Shards: shardIDs(groupShards), Workloads: cfg.Database.Workloads()}
	g.splits = cfg.Splits
	if cfg.Topology.HasWitness() || cfg.Splits.Enabled() && c.Machines != nil {
		g.Shards = shardIDs(topologyShards)
	}
	err = c.openGroup(ctx, g, func() (err error) {
		g.ID, err = c.createShards(ctx, g)
		return err
	})
	if err != nil {
		return err
	}
	if cfg.Topology.HasWitness() {
		c.Audit = c.startAudit()
	}
	if err = g.WaitServing(ctx, g.Shards); err == nil && cfg.Splits.Enabled() {
		err = c.addCutter(ctx)
	}
	return errors.Join(err, c.WaitReplicated(ctx))
}

// openGroup connects the clients of a group, and sets Cluster.Group. setID may use the client of Cairn.
func (c *Cluster) openGroup(ctx context.Context, g *ShardGroup, setID func() error) (err error) {
	g.cairn, err = c.NewClient(ctx, "" /* keyspace */, DialTimeout)
	if err != nil {
		return err
	}
	if err = setID(); err == nil {
		g.Routes, err = g.cairn.ShardMap(ctx, GroupName, "" /* cache */)
	}
	if err != nil {
		return errors.Join(err, g.cairn.Close())
	}
	c.Group, g.KV = g, g.NewShardkvClient()
	return nil
}

// createShards creates the group, and returns its ID.
func (c *Cluster) createShards(ctx context.Context, g *ShardGroup) (base.KeyspaceID, error) {
	if c.Config.Topology.HasWitness() || g.splits.Enabled() {
		if err := c.createByCommand(ctx, len(g.Shards)); err != nil {
			return 0, err
		}
		return c.findGroup(ctx, GroupName)
	}
	if c.Machines != nil && rand.IntN(2) == 0 {
		if err := c.createAndDropGroup(ctx, g.cairn, base.NewRand(rand.Uint64())); err != nil {
			return 0, err
		}
	}
	if c.Config.hasSpareShard() {
		g.Spare = []shard.ID{SpareShard}
	}
	options := goclient.ShardGroupOptions{Shards: uint32(len(g.Shards) + len(g.Spare))}
	record, err := g.cairn.CreateShardGroup(ctx, GroupName, options)
	return base.KeyspaceID(record.ID), err
}

func (c *Cluster) findGroup(ctx context.Context, name string) (id base.KeyspaceID, err error) {
	err = c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: name})
		id = base.KeyspaceID(resp.GetGroup().GetRecord().GetKeyspaceId())
		return err
	})
	return id, err
}

func (g *ShardGroup) close() error {
	g.KV.Close()
	g.Routes.Close()
	return g.cairn.Close()
}

func shardIDs(n shard.ID) (ids []shard.ID) {
	for id := range n {
		ids = append(ids, id)
	}
	return ids
}

// LeaderOfMostShards returns the node among candidates that leads the most shards.
func (c *Cluster) LeaderOfMostShards(candidates []int) int {
	leads := map[string]int{}
	for _, id := range c.Group.Shards {
		leads[c.Group.Route(id).Leader.Endpoint]++
	}
	leads[""] = -1 // a node without a database
	return slices.MaxFunc(candidates, func(a, b int) int {
		return leads[c.Nodes[a].Endpoint] - leads[c.Nodes[b].Endpoint]
	})
}

// CheckCopiesComplete returns an error if a shard has no leader, or a copy that has not caught up.
func CheckCopiesComplete(st *clusterpb.StatusResponse) error {
	for _, r := range st.Ranges {
		behind := slices.ContainsFunc(r.Replicas, func(x *clusterpb.ReplicaEntry) bool {
			return x.Copying || !x.Reachable
		})
		if r.Keyspace == GroupName && (behind || r.Descriptor_.GetShardLeader().GetNodeId() != r.LeaderNode) {
			return fmt.Errorf("range %d: shard leader %v, copies %v",
				r.Descriptor_.GetRangeId(), r.Descriptor_.GetShardLeader(), r.Replicas)
		}
	}
	return nil
}
