package cairntest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/client"
	waits "github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/shard"
)

// Machine is what Config.Open gets to run the database of one node.
type Machine struct {
	Index int    // of the node, from 0
	Dir   string // exists, and keeps its contents across restarts
	// Listener is the database's endpoint, and has the same address at each start. The database must serve it.
	Listener net.Listener
	// Log is the node's log, whose end is printed if the test fails. It is safe for concurrent use.
	Log io.Writer
}

// Database is the running database of one node.
type Database struct {
	// Exactly one of Storage and Raft is set, as in cairn.ShardGroup.
	Storage shard.Storage
	Raft    shard.Raft
	// Close is called after the node has stopped. It must end the database's connections, and release Machine.Dir.
	Close func() error
}

// storage starts and stops the database of one node.
type storage struct {
	group, endpoint string
	open            func(Machine) (Database, error)
	machine         Machine // its Listener is nil while the database is closed
	db              Database
}

// DataDir returns Machine.Dir of node i (from 0). To lose the node's data, delete it while the node is stopped.
func (c *Cluster) DataDir(i int) string { return fmt.Sprintf("%s/data%d", c.dir, i) }

// CreateGroup creates the group Config.Group, and waits like AwaitHealthy. It sets o.DatabaseElects if the database is
// a shard.Raft. It returns the group's routes, which stay up to date until the test ends.
func (c *Cluster) CreateGroup(o client.ShardGroupOptions) *client.ShardMap {
	c.t.Helper()
	if c.cfg.Open == nil {
		c.t.Fatal("cairntest: CreateGroup needs Config.Open")
	}
	o.DatabaseElects = o.DatabaseElects || c.nodes[0].storage.db.Raft != nil
	var routes *client.ShardMap
	c.step("create the shard group", func(ctx context.Context, _ clusterpb.ClusterClient) error {
		_, err := c.Client().CreateShardGroup(ctx, c.cfg.Group, o)
		return err
	})
	c.AwaitHealthy()
	c.step("read the routes", func(ctx context.Context, _ clusterpb.ClusterClient) (err error) {
		routes, err = c.Client().ShardMap(ctx, c.cfg.Group, "" /* cache */)
		return err
	})
	c.t.Cleanup(routes.Close)
	return routes
}

// AwaitHealthy waits until each shard has a leader and all its copies, and cairn status --check would succeed. After
// that the test can kill a node, and the shards must survive it. Cairn may still move copies to balance the nodes.
func (c *Cluster) AwaitHealthy() {
	c.t.Helper()
	c.step("wait until the cluster is healthy", func(ctx context.Context, cl clusterpb.ClusterClient) error {
		wait := waits.NewShards(cl, func(text string) string { return text }, func(string) {})
		if c.cfg.Group != "" { // the verdict alone would excuse a recent fault of a copy
			if err := wait.Complete(ctx, c.cfg.Group); err != nil {
				return err
			}
		}
		return wait.Kept(ctx, "" /* name */, 0 /* limit */)
	})
}

// ShardLeader returns the index of the node that leads a shard of Config.Group. It waits until a running node does.
func (c *Cluster) ShardLeader(id shard.ID) (leader int) {
	c.t.Helper()
	req := &clusterpb.ListShardsRequest{Group: c.cfg.Group, First: uint32(id), Limit: 1}
	c.step(fmt.Sprint("find the leader of shard ", id), func(ctx context.Context, cl clusterpb.ClusterClient) error {
		return await(ctx, func(ctx context.Context) error {
			resp, err := cl.ListShards(ctx, req)
			if err == nil {
				leader, err = c.leaderIn(resp, id)
			}
			return err
		})
	})
	return leader
}

func (c *Cluster) leaderIn(resp *clusterpb.ListShardsResponse, id shard.ID) (int, error) {
	if len(resp.Shards) == 0 || resp.Shards[0].Shard != uint32(id) {
		return 0, errors.New("the group has no such shard")
	}
	endpoint := resp.Shards[0].Descriptor_.GetShardLeader().GetEndpoint()
	for _, m := range c.nodes {
		if m.node != nil && m.storage.endpoint == endpoint {
			return m.index, nil
		}
	}
	return 0, fmt.Errorf("no running node has the endpoint %q of the last leader", endpoint)
}

func (s *storage) start() (shards.Group, error) {
	if err := os.MkdirAll(s.machine.Dir, 0o700); err != nil {
		return shards.Group{}, err
	}
	l, err := net.Listen("tcp", s.endpoint)
	if err != nil {
		return shards.Group{}, err
	}
	s.machine.Listener = l
	db, err := s.open(s.machine)
	if err != nil {
		s.db = Database{}
		return shards.Group{}, errors.Join(err, s.stop())
	}
	s.db = db
	if (db.Storage == nil) == (db.Raft == nil) || db.Close == nil {
		return shards.Group{}, errors.Join(errors.New("set Database.Close, and either Storage or Raft"), s.stop())
	}
	return shards.Group{Name: s.group, Endpoint: s.endpoint, Storage: db.Storage, Raft: db.Raft}, nil
}

// stop closes the database if it is open. s may be nil.
func (s *storage) stop() (err error) {
	if s == nil || s.machine.Listener == nil {
		return nil
	}
	if s.db.Close != nil {
		err = s.db.Close()
	}
	_ = s.machine.Listener.Close() // the database has usually done that
	s.machine.Listener = nil
	return err
}
