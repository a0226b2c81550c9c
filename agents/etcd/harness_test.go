//go:build servers

package etcd_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
)

// harness has what all tests need. Each test has a loopback network, so that ports stay free while a server is down.
type harness struct {
	t       *testing.T
	ctx     context.Context
	network string
}

func newHarness(t *testing.T) harness {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	t.Cleanup(cancel)
	return harness{t, ctx, fmt.Sprintf("127.%d.%d.", 1+rand.N(250), rand.N(250))}
}

func (h harness) check(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

// await polls a condition, because no event covers the state of several processes.
func (h harness) await(condition string, holds func() error) {
	h.t.Helper()
	for start, last := time.Now(), error(nil); ; {
		err := holds()
		if err == nil {
			h.t.Logf("%s: after %.1f s", condition, time.Since(start).Seconds())
			return
		}
		select {
		case <-time.After(100 * time.Millisecond):
			last = err
		case <-h.ctx.Done():
			h.t.Fatalf("timed out waiting until %s: %v", condition, last)
		}
	}
}

// etcd sends requests to one server.
func (h harness) etcd(endpoint string, f func(context.Context, *clientv3.Client) error) error {
	ctx, cancel := context.WithTimeout(h.ctx, 2*time.Second)
	defer cancel()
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
	dir   string
	nodes []*node // the running nodes
	added int
	// config is optional. With it, each node starts its agent with a file that has these lines.
	config string

	mu    sync.Mutex
	acked []string // the keys whose writes were acknowledged
}

type node struct {
	id                           uint64
	name, dir, address, endpoint string
	admin                        clusterpb.ClusterClient
	cairn, agent                 *exec.Cmd
	member                       uint64 // id in etcd, as of the latest call of settle
}

func newCluster(t *testing.T) *cluster {
	dir, err := os.MkdirTemp("", "etcd") // t.TempDir is too long for Unix sockets
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		logs, _ := filepath.Glob(dir + "/db*/*.log")
		servers, _ := filepath.Glob(dir + "/db*/etcd/0/etcd.log")
		for _, name := range append(logs, servers...) {
			if text, _ := os.ReadFile(name); t.Failed() {
				t.Logf("end of %s:\n%s", name, text[max(0, len(text)-8000):])
			}
		}
		_ = os.RemoveAll(dir)
	})
	if out, err := exec.Command("go", "build", "-o", dir, "../../cmd/cairn",
		"../../cmd/cairn-etcd").CombinedOutput(); err != nil {
		t.Fatalf("go build: %v\n%s", err, out)
	}
	return &cluster{harness: newHarness(t), dir: dir}
}

// add starts a Cairn node without its agent. The first three create the cluster.
func (c *cluster) add() *node {
	c.added++
	host := fmt.Sprint(c.network, c.added)
	n := &node{name: fmt.Sprint("db", c.added), address: host + ":17400", endpoint: host + ":17500"}
	n.dir = filepath.Join(c.dir, n.name)
	c.check(os.Mkdir(n.dir, 0o700))
	join := []string{"--bootstrap-expect=3", fmt.Sprintf("--join=%s1:17400,%[1]s2:17400,%[1]s3:17400", c.network)}
	if c.added > 3 {
		join = []string{"--join=" + c.nodes[0].address}
	}
	agent := "group=kv,socket=" + n.dir + "/socket,endpoint=" + n.endpoint
	if c.config != "" {
		file := n.dir + "/etcd.yaml"
		agent = "program=cairn-etcd,file=" + file
		c.check(os.WriteFile(file, []byte("group: kv\ndirectory: etcd\nlisten: "+n.endpoint+"\n"+c.config), 0o600))
		c.t.Cleanup(func() { _ = exec.Command(c.dir+"/cairn-etcd", "stop", file).Run() }) // after the node has ended
	}
	n.cairn = c.start(n,
		"cairn", append([]string{"start", "--name", n.name, "--store", n.dir + "/cairn", "--listen", n.address,
			"--agent", agent}, join...)...)
	conn, err := grpc.NewClient(n.address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	c.check(err)
	c.t.Cleanup(func() { _ = conn.Close() })
	n.admin = clusterpb.NewClusterClient(conn)
	c.nodes = append(c.nodes, n)
	return n
}

func (c *cluster) startAgent(n *node) {
	n.agent = c.start(n, "cairn-etcd", "--dir", n.dir+"/etcd", "--socket", n.dir+"/socket")
}

func (c *cluster) start(n *node, program string, args ...string) *exec.Cmd {
	log, err := os.OpenFile(filepath.Join(n.dir, program+".log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	c.check(err)
	defer log.Close()
	if strings.HasPrefix(program, "cairn") {
		program = filepath.Join(c.dir, program)
	}
	cmd := exec.Command(program, args...)
	cmd.Stderr, cmd.SysProcAttr = log, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	c.check(cmd.Start())
	c.t.Cleanup(func() { kill(cmd) })
	return cmd
}

func kill(all ...*exec.Cmd) {
	for _, cmd := range all {
		_, _ = cmd.Process.Kill(), cmd.Wait() // it may have ended before
	}
}

// forget stops sending requests to a node.
func (c *cluster) forget(n *node) {
	c.nodes = slices.DeleteFunc(c.nodes, func(o *node) bool { return o == n })
}

// cairn repeats a command until it is accepted.
func (c *cluster) cairn(command string) {
	c.t.Helper()
	c.await("cairn "+command, func() error {
		if out, err := exec.CommandContext(c.ctx, c.dir+"/cairn",
			append(strings.Fields(command), "--host", c.nodes[0].address)...).CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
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
	c.t.Helper()
	c.await(condition, func() error {
		d, err := c.published()
		if err != nil {
			return err
		}
		leader, followers = nil, nil
		for _, n := range c.nodes {
			if err := c.agrees(n, d); err != nil {
				return fmt.Errorf("%s: %w", n.name, err)
			}
			if n.id == d.ShardLeader.NodeId {
				leader = n
			} else {
				followers = append(followers, n)
			}
		}
		return nil
	})
	before := len(c.keys())
	c.await("writes succeed", func() error { return unless(len(c.keys()) > before+10, "too few writes") })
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
		for _, m := range list.Members {
			got = append(got, fmt.Sprintf("%s voter=%t leader=%t term=%d",
				m.Name, !m.IsLearner, m.ID == st.Leader, st.RaftTerm))
		}
		for _, r := range d.Replicas {
			voter, leader := r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER, r.ReplicaId == d.ShardLeader.ReplicaId
			want = append(want, fmt.Sprintf("replica-%d-group-%d voter=%t leader=%t term=%d",
				r.ReplicaId, d.Shard.GroupId, voter, leader, d.ShardLeader.Epoch))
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
	cl, err := client.New(client.Config{
		Endpoints: []string{c.nodes[0].address, c.nodes[1].address, c.nodes[2].address},
	})
	c.check(err)
	c.t.Cleanup(func() { _ = cl.Close() })
	var routes *client.ShardMap
	c.await("the client has a map", func() (err error) { routes, err = cl.ShardMap(c.ctx, "kv", ""); return err })
	c.t.Cleanup(routes.Close)
	ctx, cancel := context.WithCancel(c.ctx)
	var wg sync.WaitGroup
	wg.Go(func() {
		for i, tick := 0, time.Tick(20*time.Millisecond); ctx.Err() == nil; i++ {
			<-tick
			key := fmt.Sprint("key", i)
			put := func(ctx context.Context, etcd *clientv3.Client) error {
				_, err := etcd.Put(ctx, key, "")
				return err
			}
			if leader := routes.Route(0).Leader.Endpoint; leader != "" && c.etcd(leader, put) == nil {
				c.mu.Lock()
				c.acked = append(c.acked, key)
				c.mu.Unlock()
			}
		}
	})
	stop = func() { cancel(); wg.Wait() }
	c.t.Cleanup(stop)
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
