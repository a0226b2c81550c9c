//go:build servers

package etcd_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/agents/etcd"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

//test:ci
func TestCairnManagesMembers(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.startAgent(c.add())
	c.startAgent(c.add())
	late := c.add()
	c.AwaitOutput("policy set balance=off")
	c.AwaitOutput("shard-group create kv --shards 1 --replication self-electing")
	stop := c.write()
	c.Await("two members accept writes", func() error { return unless(len(c.keys()) > 0, "no writes") })
	c.startAgent(late)
	_, followers := c.settle("the third member has joined")

	c.Await("the leadership has moved", func() error { // an overloaded machine may cause another election
		c.AwaitOutput("shard transfer kv/0 --to " + followers[0].Name)
		leader, _ := c.settle("the leader is published")
		return unless(leader == followers[0], "%s leads, want %s", leader.Name, followers[0].Name)
	})

	leaving := followers[0]
	c.startAgent(c.add())
	c.forget(leaving)
	c.AwaitOutput("node decommission --wait " + leaving.Name)
	leaving.Kill()
	dead, _ := c.settle("the decommissioned leader is replaced")

	c.forget(dead)
	dead.Kill()
	c.startAgent(c.add())
	c.AwaitOutput("node rm " + dead.Name + " --yes-it-is-dead " + dead.Name)
	leader, _ := c.settle("the dead leader is replaced")

	old := leader.member
	leader.MayLoseCopy()
	c.Must(os.Rename(leader.Path("etcd/0/data"), leader.Path("deleted")))
	c.Await("the leader without data has a new id", func() error {
		c.settle("the members agree")
		return unless(leader.member != old, "it is still member %x", old)
	})

	_, followers = c.settle("the members agree")
	for i, deleted := range []bool{false, true} {
		n, old := followers[i], followers[i].member
		n.Signal(rig.Agent, syscall.SIGKILL)
		c.Await("the exit", func() error { return unless(len(n.PIDs(rig.Agent|rig.Server)) == 0, "it runs") })
		if deleted {
			n.MayLoseCopy()
			c.Must(os.Rename(n.Path("etcd"), n.Path("deleted-while-down")))
		}
		c.startAgent(n)
		c.settle("the agent has restarted")
		if (n.member != old) != deleted {
			t.Fatalf("member %x has restarted as %x; data deleted: %t", old, n.member, deleted)
		}
	}

	stop()
	for _, n := range c.nodes {
		c.checkKeys(n.endpoint, c.keys())
	}

	c.Must(c.Violations(rig.Patience))
	c.AwaitOutput("shard-group drop kv --yes-delete-all-of kv --force")
	for _, n := range c.nodes {
		c.Await("the data is deleted", func() error {
			_, err := os.Stat(n.Path("etcd/0"))
			return unless(errors.Is(err, os.ErrNotExist), "%s still has it", n.Name)
		})
	}
}

func TestDropBeforeConfirmKeepsQuorum(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	members := h.members(4)
	all := h.bootstrap(1, members, members)
	h.Must(all[1].Close(h.ctx))
	h.Must(all[2].Close(h.ctx))
	if err := all[3].Drop(h.ctx, 0); err == nil {
		t.Fatal("Drop succeeded while only one of the other three members was up")
	}
	h.open(all[1].dir) // without a call of Follow
	h.Await("Drop succeeds", func() error { return all[3].Drop(h.ctx, 0) })
	h.put(members[0].Endpoint) // two voters are a quorum only if the fourth was removed
}

func TestNewGroupIgnoresMemberOfDroppedOne(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	members := h.members(3)
	for _, s := range h.bootstrap(1, members, members)[:2] {
		h.Must(s.Drop(h.ctx, 0))
	}
	h.bootstrap(2, members, members[:2])
}

func TestNewMemberIgnoresLeaderOfDroppedGroup(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	members := h.members(3)
	h.Must(h.bootstrap(1, members, members)[0].Drop(h.ctx, 0))
	s := h.open(t.TempDir())
	h.Must(s.Follow(h.ctx, shard.Copy{
		GroupID:    2,
		Replica:    1,
		Epoch:      2,
		Members:    members,
		Generation: 1,
		Notify:     func() {},
	}))
	h.Await("the new member has found the old leader", func() error {
		return unless(s.logged("belongs to another group") || s.logged("was removed"), "it has not")
	})
	if s.logged("was removed") {
		t.Fatal("the new member removed its predecessor from the old cluster, in order to join it")
	}
	h.awaitMembers(members[1], 3)
}

func TestMemberThatMissedDropOfGroup(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	members := h.members(5)
	all := h.bootstrap(1, members, members)
	h.Must(all[4].Close(h.ctx))
	for i, s := range all[:4] {
		h.Await("Drop succeeds", func() error { return s.Drop(h.ctx, 0) })
		if i < 2 { // the last two do not remove themselves
			h.awaitMembers(members[2], 4-i)
			h.awaitMembers(members[3], 4-i)
		}
	}
	late := h.open(all[4].dir)
	if err, want := late.Drop(h.ctx, 0), "stop the agent, and move "+late.dir+"/0 away"; err == nil ||
		!strings.Contains(err.Error(), want) {
		t.Errorf("Drop returned %v, want an error with %q", err, want)
	}

	if late.Follow(h.ctx, shard.Copy{
		GroupID:    2,
		Replica:    5,
		Members:    members,
		Generation: 1,
		Notify:     func() {},
	}) == nil {
		t.Fatal("the member of the dropped group became a member of the new one")
	}
	h.bootstrap(2, members, members[:3]) // proves that the first group was dropped
	h.Await("Drop succeeds", func() error { return late.Drop(h.ctx, 0) })
	h.awaitMembers(members[0], 5)
}

func TestBootstrapIsRepeatedOnlyIfEtcdNeverStarted(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	members := h.members(1)
	s := h.open(t.TempDir(), "--mistyped")
	h.Must(s.Follow(h.ctx, shard.Copy{GroupID: 1, Replica: 1, Members: members, Generation: 1, Notify: func() {}}))
	h.Await("etcd has failed", func() error { return unless(s.logged("etcd has stopped"), "it has not") })
	restart := func(deleted string) (started bool) {
		h.Must(s.Close(h.ctx))
		if deleted != "" {
			h.Must(os.RemoveAll(filepath.Join(s.dir, deleted)))
		}
		s = h.open(s.dir)
		h.Await("the agent has decided", func() error {
			return unless(s.logged("starting etcd") || s.logged("waiting to join"), "it has not")
		})
		return s.logged("starting etcd")
	}
	if !restart("") {
		t.Fatal("the agent does not start etcd after the flag was corrected")
	}
	h.put(members[0].Endpoint)
	for _, deleted := range []string{"0/data/member/wal", "0/data"} {
		if restart(deleted) {
			t.Fatalf("the agent started etcd without %s, after it had acknowledged a write", deleted)
		}
	}
}

// storage is a Storage that the test calls directly, in place of a Cairn node.
type storage struct {
	*etcd.Storage
	dir    string
	logged func(text string) bool
}

func (h harness) open(dir string, flags ...string) storage {
	log, err := os.Create(filepath.Join(h.TempDir(), "log"))
	h.Must(err)
	h.Cleanup(func() { _ = log.Close() })
	logger := slog.New(slog.NewTextHandler(io.MultiWriter(h.Output(), log), nil)).With("dir", dir)
	s, err := etcd.Open(etcd.Config{Config: supervisor.Config{Directory: dir}, Flags: flags}, logger)
	h.Must(err)
	h.Cleanup(func() { h.Must(s.Close(context.Background())) })
	return storage{s, dir, func(text string) bool {
		all, err := os.ReadFile(log.Name())
		h.Must(err)
		return strings.Contains(string(all), text)
	}}
}

func (h harness) members(n uint64) (all []shard.Member) {
	for id := range n {
		all = append(all, shard.Member{Replica: id + 1, Endpoint: fmt.Sprint(h.Subnet, id+1, ":17500"), Voter: true})
	}
	return all
}

// bootstrap starts some members of a new cluster, and waits until each accepts a write.
func (h harness) bootstrap(group uint64, members, started []shard.Member) (all []storage) {
	for _, m := range started {
		s := h.open(h.TempDir())
		h.Must(s.Follow(h.ctx, shard.Copy{
			GroupID:    group,
			Replica:    m.Replica,
			Members:    members,
			Generation: 1,
			Notify:     func() {},
		}))
		all = append(all, s)
	}
	for _, m := range started {
		h.put(m.Endpoint)
	}
	return all
}

func (h harness) put(endpoint string) {
	h.Helper()
	h.Await(endpoint+" accepts a write", func() error {
		return h.etcd(endpoint, func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Put(ctx, "key", "")
			return err
		})
	})
}

// awaitMembers waits until a server lists n members.
func (h harness) awaitMembers(at shard.Member, n int) {
	h.Helper()
	h.Await(fmt.Sprintf("%s lists %d members", at.Endpoint, n), func() error {
		return h.etcd(at.Endpoint, func(ctx context.Context, c *clientv3.Client) error {
			list, err := c.MemberList(ctx)
			if err != nil {
				return err
			}
			return unless(len(list.Members) == n, "it lists %v", list.Members)
		})
	})
}

func (h harness) checkKeys(endpoint string, want []string) {
	h.Helper()
	var resp *clientv3.GetResponse
	h.Await("a read succeeds", func() error {
		return h.etcd(endpoint, func(ctx context.Context, c *clientv3.Client) (err error) {
			resp, err = c.Get(ctx, "", clientv3.WithPrefix())
			return err
		})
	})
	has := map[string]bool{}
	for _, kv := range resp.Kvs {
		has[string(kv.Key)] = true
	}
	if lost := slices.DeleteFunc(slices.Clone(want), func(key string) bool { return has[key] }); len(lost) > 0 {
		h.Errorf("%s lacks %d of %d acknowledged writes: %q", endpoint, len(lost), len(want), lost)
	}
}

func TestNodeStartsAgentWhoseChecksAndHookFollowLeader(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.config = "on_role_change: echo $CAIRN_SHARD $CAIRN_ROLE > role\n"
	for range 3 {
		c.add()
	}
	c.AwaitOutput("policy set balance=off")
	c.AwaitOutput("shard-group create kv --storage etcd")
	defer c.write()()
	// shows returns an error unless the health check, the metrics, the command and the hook agree on a state.
	shows := func(n *node, state, path string) error {
		got, _ := os.ReadFile(n.Path("etcd/role"))
		table, err := exec.Command(c.Tool("cairn-etcd"), "status", n.Path("etcd.yaml")).Output()
		for _, path := range []string{path, "/metrics"} {
			resp, err := http.Get("http://" + strings.Replace(n.endpoint, "17500", "8007", 1) + path)
			if err != nil {
				return err
			}
			body, err := io.ReadAll(resp.Body)
			err = errors.Join(err, resp.Body.Close(), unless(resp.StatusCode == http.StatusOK, "%s", body))
			if err != nil {
				return err
			}
			got = append(got, body...)
		}
		for _, want := range []string{
			"kv/0 " + state, `cairn_etcd_state{group="kv",shard="0",state="` + state + `"} 1`, "17500  " + state,
		} {
			err = errors.Join(err, unless(strings.Contains(string(got)+string(table), want), "no %s", want))
		}
		return err
	}
	_, followers := c.settle("the cluster runs")
	for _, next := range followers {
		c.Await("the new leader is shown", func() error {
			c.AwaitOutput("shard transfer kv/0 --to " + next.Name)
			leader, others := c.settle("the leader is published")
			return errors.Join(unless(leader == next, "%s leads", leader.Name), shows(leader, "primary", "/primary"),
				shows(others[0], "standby", "/replica"), shows(others[1], "standby", "/replica"))
		})
	}
}
