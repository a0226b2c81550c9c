//go:build servers

package etcd_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/internal/rig"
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
		c.killAgent(n)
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

func (h harness) put(endpoint string) {
	h.Helper()
	h.Await(endpoint+" accepts a write", func() error {
		return h.etcd(endpoint, func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Put(ctx, "key", "")
			return err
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
