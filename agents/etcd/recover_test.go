//go:build servers

package etcd_test

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/internal/rig"
)

// startWithKeys returns a cluster of three members that has acknowledged some writes, and receives no more.
func startWithKeys(t *testing.T) (_ *cluster, leader *node, followers []*node) {
	c := newCluster(t)
	for range 3 {
		c.startAgent(c.add())
	}
	c.AwaitOutput("policy set balance=off")
	c.AwaitOutput("shard-group create kv --storage etcd")
	leader, followers = c.settleWithWrites("the cluster runs")
	for _, n := range c.nodes {
		c.checkKeys(n.endpoint, c.keys())
	}
	return c, leader, followers
}

func (c *cluster) settleWithWrites(condition string) (leader *node, followers []*node) {
	c.Helper()
	defer c.write()()
	return c.settle(condition)
}

// checkAll waits until the shard has three members, and checks that each has all acknowledged writes.
func (c *cluster) checkAll(condition string) {
	c.Helper()
	c.settleWithWrites(condition)
	for _, n := range c.nodes {
		c.checkKeys(n.endpoint, c.keys())
	}
}

// killAgent kills the agent of a node and its server.
func (c *cluster) killAgent(n *node) {
	n.MayFailOver()
	n.Signal(rig.Agent, syscall.SIGKILL)
	c.Await("the exit", func() error { return unless(len(n.PIDs(rig.Agent|rig.Server)) == 0, "it runs") })
}

func TestRecoveryAfterLossOfMostMachines(t *testing.T) {
	t.Parallel()
	c, leader, followers := startWithKeys(t)
	survivor, lost := followers[0], []*node{leader, followers[1]}
	for _, n := range lost {
		c.forget(n)
		n.Kill()
	}
	plan := survivor.Path("plan.json")
	c.AwaitOutput("recover plan " + plan + " --lost " + lost[0].Name + "," + lost[1].Name)
	survivor.StopNode(syscall.SIGKILL)
	c.MayReportLoss()
	c.run(c.Tool("cairn"), "recover", "apply", plan, "--store", survivor.Path("cairn"))
	c.startNode(survivor)
	c.checkKeys(survivor.endpoint, c.keys())

	for _, n := range lost { // together they are a majority of the former cluster
		c.startAgent(n)
	}
	c.put(lost[0].endpoint)
	c.startAgent(c.add())
	c.startAgent(c.add())
	c.checkAll("the shard has three members again")
}

func TestRecoveryAfterLossOfMostData(t *testing.T) {
	t.Parallel()
	c, leader, followers := startWithKeys(t)
	for _, n := range c.nodes {
		c.killAgent(n)
	}
	for n, dir := range map[*node]string{leader: "etcd/0/data", followers[0]: "etcd"} {
		n.MayLoseCopy()
		c.Must(os.RemoveAll(n.Path(dir)))
	}
	for _, n := range c.nodes {
		c.startAgent(n)
	}
	c.AwaitOutput("shard show kv/0", "cairn shard recover kv/0")
	c.recoverShard()
	c.checkAll("the shard has three members again")
}

// TestRestoreOfSnapshot follows the section Restore of docs/how-to/etcd-agent.md.
func TestRestoreOfSnapshot(t *testing.T) {
	t.Parallel()
	tool := restoreTool(t)
	c, leader, followers := startWithKeys(t)
	file := filepath.Join(t.TempDir(), "kv.db")
	c.run("etcdctl", "--endpoints", leader.endpoint, "snapshot", "save", file)
	for _, n := range c.nodes {
		c.killAgent(n)
		n.MayLoseCopy()
		c.Must(os.RemoveAll(n.Path("etcd")))
	}
	c.run(tool, "snapshot", "restore", file, "--data-dir", followers[1].Path("etcd/0/data"))
	for _, n := range c.nodes {
		c.startAgent(n)
	}
	c.recoverShard()
	c.checkAll("the shard has three members again")
}

func (c *cluster) recoverShard() {
	c.Helper()
	c.MayReportLoss()
	c.AwaitOutput("shard recover kv/0 --accept-data-loss")
}

func TestMembersChangeTheirAddresses(t *testing.T) {
	t.Parallel()
	c, leader, followers := startWithKeys(t)
	for _, n := range []*node{followers[0], leader} {
		before := n.member
		n.Kill()
		n.endpoint = n.IP + ":17600"
		c.startNode(n)
		c.startAgent(n)
		c.Await("the new peer URL", func() error {
			return c.etcd(n.endpoint, func(ctx context.Context, etcd *clientv3.Client) error {
				list, err := etcd.MemberList(ctx)
				return cmp.Or(err, rig.Contains(fmt.Sprint(list), "@"+n.IP+":17601"))
			})
		})
		c.checkAll("the member has moved")
		if n.member != before {
			t.Errorf("member %x has become %x at its new address, want it to keep its data", before, n.member)
		}
	}
}

// No member can reach another, so etcd cannot commit the new addresses.
func TestAllMembersChangeTheirAddressesAtOnce(t *testing.T) {
	t.Parallel()
	c, _, _ := startWithKeys(t)
	before := c.members()
	for _, n := range c.nodes {
		n.Kill()
	}
	for _, n := range c.nodes {
		n.endpoint = n.IP + ":17600"
		c.startNode(n)
		c.startAgent(n)
	}
	c.checkAll("the members have moved")
	if after := c.members(); !slices.Equal(after, before) {
		t.Errorf("got the members %x, want %x, which have all data", after, before)
	}
}

// members returns etcd's IDs, as of the last time that the cluster has settled.
func (c *cluster) members() (all []uint64) {
	for _, n := range c.nodes {
		all = append(all, n.member)
	}
	return all
}

func TestRestoredClusterAdoptsRunningMembers(t *testing.T) {
	t.Parallel()
	c, _, _ := startWithKeys(t)
	file, key := filepath.Join(t.TempDir(), "snapshot"), filepath.Join(t.TempDir(), "key")
	recipient, err := rig.Output(exec.Command(c.Tool("cairn"), "snapshot", "keygen", key))
	c.Must(err)
	c.Cairn("snapshot", "save", file, "--recipient", strings.TrimSpace(recipient))
	c.checkAll("the cluster has writes that are later than the snapshot")
	before := c.members()

	for _, n := range c.nodes {
		n.StopNode(syscall.SIGKILL)
	}
	for _, n := range c.nodes {
		c.Must(os.RemoveAll(n.Path("cairn")))
	}
	c.run(c.Tool("cairn"), "snapshot", "restore", file, "--identity", key, "--store", c.nodes[0].Path("cairn"))
	c.startNode(c.nodes[0])
	c.AwaitOutput("node ls", "active")
	c.startNode(c.nodes[1])
	c.startNode(c.nodes[2])
	c.AwaitOutput("shard-group rediscover kv --dry-run")
	t.Log(c.Cairn("shard-group", "rediscover", "kv", "--wait"))
	c.checkAll("the group is back")
	if after := c.members(); !slices.Equal(after, before) {
		t.Errorf("got the members %x, want %x, which ran all the time", after, before)
	}
}

// The new node has the address of the former one, whose member still runs.
func TestNodeThatHasLostItsStoreIsReplaced(t *testing.T) {
	t.Parallel()
	c, leader, _ := startWithKeys(t)
	before := c.Copies()
	leader.MayLoseCopy()
	leader.StopNode(syscall.SIGKILL)
	c.killAgent(leader)
	c.Must(os.Remove(leader.Path("etcd/agent.sock.lease"))) // it binds the agent to the former node
	c.Must(os.RemoveAll(leader.Path("cairn")))
	c.startAgent(leader)
	leader.ReplaceLost()
	c.startNode(leader)
	c.AwaitReplacement(before)
	c.checkAll("the new node has a member")
}

func TestMemberWhoseAgentStaysDownIsReplaced(t *testing.T) {
	t.Parallel()
	c, _, followers := startWithKeys(t)
	c.startAgent(c.add())
	before := c.Copies()
	c.ShortenReplaceAfter()
	c.killAgent(followers[0])
	c.AwaitReplacement(before)
	c.forget(followers[0])
	c.checkAll("the member is replaced")
}

// The agent is suspended too, so it does not restart its server.
func TestFrozenMemberIsReplaced(t *testing.T) {
	t.Parallel()
	c, _, followers := startWithKeys(t)
	c.startAgent(c.add())
	before := c.Copies()
	c.ShortenReplaceAfter()
	followers[0].Suspend(rig.Agent | rig.Server)
	c.AwaitReplacement(before)
	c.forget(followers[0])
	c.checkAll("the member is replaced")
	followers[0].Kill()
}
