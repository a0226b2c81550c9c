//go:build servers

package etcd_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/rig"
)

var tools string // the directory with cairn and cairn-etcd

func TestMain(m *testing.M) {
	var err error
	if tools, err = rig.Build("" /* moduleDir */, rig.Commands+"cairn", rig.Commands+"cairn-etcd"); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
	defer os.RemoveAll(tools)
	m.Run()
}

// harness has what all tests need. Each test has a loopback network, so that ports stay free while a server is down.
type harness struct {
	*rig.Cluster
	ctx context.Context
}

func newHarness(t *testing.T) harness {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	t.Cleanup(cancel)
	cfg := rig.Config{
		Tools:    tools,
		Agent:    "etcd",
		Shard:    "kv/0",
		Founders: 3,
		Logs:     []string{"etcd/agent.log", "etcd/0/etcd.log"},
		Database: keyspace{},
	}
	return harness{rig.New(t, cfg), ctx}
}

// etcd sends requests to one server.
func (h harness) etcd(endpoint string, f func(context.Context, *clientv3.Client) error) error {
	ctx, cancel := context.WithTimeout(h.ctx, 2*time.Second)
	defer cancel()
	return callEtcd(ctx, endpoint, f)
}

func callEtcd(ctx context.Context, endpoint string, f func(context.Context, *clientv3.Client) error) error {
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()})
	if err != nil {
		return err
	}
	defer c.Close()
	return f(ctx, c)
}

// cluster runs Cairn and the agent as processes, with the group "kv" of one shard.
type cluster struct {
	harness
	nodes     []*node // the running nodes
	unstarted []*rig.Machine
	// config is optional. With it, each node starts its agent, and the agent's file also has these lines.
	config string

	lastKey atomic.Int64

	mu    sync.Mutex
	acked []string // the keys whose writes were acknowledged
}

type node struct {
	*rig.Machine
	id       uint64
	endpoint string
	admin    clusterpb.ClusterClient
	member   uint64 // id in etcd, as of the latest call of settle
}

// newCluster returns a cluster whose three founders have not started.
func newCluster(t *testing.T) *cluster {
	c := &cluster{harness: newHarness(t)}
	c.unstarted = []*rig.Machine{c.Add(), c.Add(), c.Add()}
	return c
}

func endpointOf(m *rig.Machine) string { return m.IP + ":17500" }

// add starts the node of the next machine without its agent.
func (c *cluster) add() *node {
	if len(c.unstarted) == 0 {
		c.unstarted = append(c.unstarted, c.Add())
	}
	m := c.unstarted[0]
	c.unstarted = c.unstarted[1:]
	n := &node{Machine: m, endpoint: endpointOf(m)}
	c.startNode(n)
	conn, err := grpc.NewClient(n.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	c.Must(err)
	c.Cleanup(func() { _ = conn.Close() })
	n.admin = clusterpb.NewClusterClient(conn)
	c.nodes = append(c.nodes, n)
	return n
}

// startNode writes the agent's file, and starts the node.
func (c *cluster) startNode(n *node) {
	n.Write("etcd.yaml", "group: kv\ndirectory: etcd\nlisten: "+n.endpoint+"\nuser: "+c.user()+"\n"+c.config)
	agent := "group=kv,socket=" + n.Path("etcd/agent.sock") + ",endpoint=" + n.endpoint
	if c.config != "" {
		agent = "program=cairn-etcd,file=" + n.Path("etcd.yaml")
	}
	n.StartNode("--agent", agent)
}

// user returns the name of the test's own user.
func (c *cluster) user() string {
	self, err := user.Current()
	c.Must(err)
	return self.Username
}

func (c *cluster) startAgent(n *node) {
	n.Spawn(exec.Command(c.Tool("cairn-etcd"), "run", n.Path("etcd.yaml")), "agent.log")
}

// forget stops sending requests to a node.
func (c *cluster) forget(n *node) {
	c.nodes = slices.DeleteFunc(c.nodes, func(o *node) bool { return o == n })
	c.Machines = append(slices.DeleteFunc(c.Machines, func(m *rig.Machine) bool { return m == n.Machine }), n.Machine)
}

// published returns the descriptor that clients get, if it has a leader.
func (c *cluster) published() (*metapb.RangeDescriptor, error) {
	resp, err := c.nodes[0].admin.ListRanges(c.ctx, &clusterpb.ListRangesRequest{Keyspace: "kv"})
	if len(resp.GetRanges()) == 0 || resp.Ranges[0].Descriptor_.GetShardLeader() == nil {
		return nil, errors.Join(errors.New("the index has no leader"), err)
	}
	return resp.Ranges[0].Descriptor_, nil
}

// settle waits until Cairn and etcd agree that the three running nodes are the voters, and on their leader. Then it
// waits for more writes.
func (c *cluster) settle(condition string) (leader *node, followers []*node) {
	c.Helper()
	c.Await(condition, func() error {
		d, err := c.published()
		if err != nil {
			return err
		}
		leader, followers = nil, nil
		for _, n := range c.nodes {
			if err := c.agrees(n, d); err != nil {
				return fmt.Errorf("%s: %w", n.Name, err)
			}
			if n.id == d.ShardLeader.NodeId {
				leader = n
			} else {
				followers = append(followers, n)
			}
		}
		return nil
	})
	c.Established()
	before := len(c.keys())
	c.Await("writes succeed", func() error { return unless(len(c.keys()) > before+10, "too few writes") })
	return leader, followers
}

// agrees compares a descriptor with the state of one etcd server.
func (c *cluster) agrees(n *node, d *metapb.RangeDescriptor) error {
	id, err := n.admin.Identity(c.ctx, &clusterpb.IdentityRequest{})
	n.id = id.GetNodeId()
	if err != nil {
		return err
	}
	return c.etcd(n.endpoint, func(ctx context.Context, etcd *clientv3.Client) error {
		st, err := etcd.Status(ctx, n.endpoint)
		if err != nil {
			return err
		}
		list, err := etcd.MemberList(ctx)
		if err != nil {
			return err
		}
		var got, want []string
		cluster, term := cmp.Or(d.Shard.Raft.GetCluster(), d.Shard.GroupId), d.ShardLeader.Epoch%(1<<40)
		for _, m := range list.Members {
			got = append(got, fmt.Sprintf("%s voter=%t leader=%t term=%d",
				m.Name, !m.IsLearner, m.ID == st.Leader, st.RaftTerm))
		}
		for _, r := range d.Replicas {
			voter, leader := r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER, r.ReplicaId == d.ShardLeader.ReplicaId
			want = append(want, fmt.Sprintf("member-%d-of-%d voter=%t leader=%t term=%d",
				cmp.Or(r.MemberId, r.ReplicaId), cluster, voter, leader, term))
		}
		slices.Sort(got)
		slices.Sort(want)
		n.member = st.Header.MemberId
		return unless(slices.Equal(got, want) && len(got) == len(c.nodes) && !st.IsLearner, "etcd has %q, Cairn has %q",
			got, want)
	})
}

// write writes to the leader that Cairn publishes, until stop is called.
func (c *cluster) write() (stop func()) {
	var endpoints []string
	for _, n := range c.nodes {
		endpoints = append(endpoints, n.Address())
	}
	cl, err := client.New(client.Config{Endpoints: endpoints})
	c.Must(err)
	c.Cleanup(func() { _ = cl.Close() })
	var routes *client.ShardMap
	c.Await("the client has a map", func() (err error) { routes, err = cl.ShardMap(c.ctx, "kv", ""); return err })
	c.Cleanup(routes.Close)
	ctx, cancel := context.WithCancel(c.ctx)
	var wg sync.WaitGroup
	wg.Go(func() {
		for tick := time.Tick(20 * time.Millisecond); ctx.Err() == nil; {
			<-tick
			key := fmt.Sprint("key", c.lastKey.Add(1))
			put := func(ctx context.Context, etcd *clientv3.Client) error {
				_, err := etcd.Put(ctx, key, "")
				return err
			}
			if leader := routes.Route(0).Leader.Endpoint; leader != "" && c.etcd(leader, put) == nil {
				c.Acknowledged(key)
				c.mu.Lock()
				c.acked = append(c.acked, key)
				c.mu.Unlock()
			}
		}
	})
	stop = func() { cancel(); wg.Wait() }
	c.Cleanup(stop)
	return stop
}

func (c *cluster) keys() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.acked
}

func unless(ok bool, format string, args ...any) error {
	if ok {
		return nil
	}
	return fmt.Errorf(format, args...)
}
