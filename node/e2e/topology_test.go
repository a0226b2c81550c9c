package e2e

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"
)

// startTopology starts one node for each description, such as "db1 zone=a" or "w1 region=eu,zone=c". A node whose name
// begins with db embeds the sample database for the group orders. The others are plain nodes without a database.
func startTopology(t *testing.T, nodes ...string) *cluster {
	t.Helper()
	if out, err := buildShardKV(); err != nil {
		t.Fatalf("build shardkv: %v\n%s", err, out)
	}
	c, n := &cluster{t: t}, len(nodes)
	addrs := freeAddrs(t, 2*n)
	for i, node := range nodes {
		name, locality, _ := strings.Cut(node, " ")
		p := newProc(t, name, addrs[i], "--bootstrap-expect", fmt.Sprint(n))
		if strings.HasPrefix(name, "db") {
			p.exe = shardKV()
			p.args = []string{"serve", "--dir", p.store, "--group", "orders", "--cairn", p.addr, "--listen", addrs[n+i]}
		}
		p.args = append(p.args, "--name", name, "--locality", locality, "--join", strings.Join(addrs[:n], ","))
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(3)
	c.awaitOutput(fmt.Sprintf(`(?s)(active.*){%d}`, n), "status")
	return c
}

// awaitMetric waits until a node exports a value for a metric of the group orders.
func (c *cluster) awaitMetric(p *proc, name string, value int) {
	c.t.Helper()
	want := fmt.Sprintf("cairn_shard_group_%s{group=\"orders\"} %d\n", name, value)
	c.eventually(time.Minute, func() error {
		if !strings.Contains(httpGet(c.t, "http://"+p.addr+"/metrics"), want) {
			return fmt.Errorf("the metrics of %s lack %s", p.name, want)
		}
		return nil
	})
}

func TestBadTopologiesAreRefused(t *testing.T) {
	t.Parallel()
	c := startTopology(t, "db1 zone=a", "db2 zone=b", "w1 zone=a")
	for flags, want := range map[string]string{
		"witnesses=1":                             "a witness on w1 would share zone=a with a copy on db1",
		"witnesses=1 --dry-run":                   "would share zone=a",
		"replicas=1 witnesses=2":                  "witnesses=2",
		"witnesses=1 min_copies=3":                "min_copies=3",
		"replicas=2 min_copies=2":                 "min_copies applies only",
		"witnesses=1 --replication majority":      "needs --replication in-sync",
		"witnesses=1 --replication async":         "cannot have witnesses",
		"witnesses=1 --replication self-electing": "elects its own leaders",
		"witnesses=1 --storage none":              "without data",
		"replicas=2 --follow primary":             "want HOST:PORT",
	} {
		c.wantOutput(want+".*\nexit [12]", "shard-group create orders --shards 1 "+flags)
	}
	c.wantOutput("exit 0", "shard-group create orders --shards 1 witnesses=1 witness_constraints=+zone=a --wait")
	c.wantOutput("PROBLEM: a witness shares its zone with a copy for 1 of 1 shards", "status")
	c.wantOutput("warning: the witness on w1 shares zone=a with a copy", "shard show orders/0")
}

func TestOperatorCannotStopLastCopyInSync(t *testing.T) {
	t.Parallel()
	c := startTopology(t, "db1 zone=a", "db2 zone=b", "w1 zone=c")
	leader, standby := c.procs[0], c.procs[1]
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("exit 0", "shard-group create orders --shards 1 witnesses=1 --wait")
	c.wantOutput(`(?s)(voter +in sync.*){2}w1 +witness +- +voting[ -]+\n`, "shard show orders/0")
	c.wantOutput("orders +1 +in-sync +active +2 +1 +0", "shard-group ls")
	c.wantOutput(`(?s)w1:\d+\(witness\).*No problems found`, "status --ranges")
	c.wantOutput("exit 0", "debug check")
	for _, p := range c.procs {
		c.wantOutput("exit 0", "node safe-to-stop "+p.name)
	}
	c.wantOutput("w1 cannot lead orders/0: it is a witness", "shard transfer orders/0 --to w1")
	c.wantOutput("no other copy of orders/0 could take over: w1 is a witness", "node drain db1 db2")
	c.wantOutput("exit 0", "node drain db2 --wait")

	standby.kill()
	c.awaitOutput("PROBLEM: only one copy is in sync for 1 of 1 shards", "status")
	c.wantOutput(`db2\(out\)`, "shard ls orders")
	c.awaitMetric(leader, "single_copy_shards", 1)
	c.wantOutput("(?s)last copy that is in sync.*exit 3", "node safe-to-stop db1")

	leader.kill()
	standby.start()
	c.awaitOutput("db1 has the only copy of orders/0 that is in sync", "node rm db1 --dry-run")
	c.awaitOutput("(?s)no leader.*warning: only the copy on db1 is in sync", "shard show orders/0")
	leader.start()
	c.awaitOutput("No problems found", "status")
	c.awaitMetric(leader, "single_copy_shards", 0)

	c.wantOutput("exit 0", "policy set --keyspace orders min_copies=2")
	c.awaitOutput("(?s)its writes wait for min_copies=2.*exit 3", "node safe-to-stop db2")
	standby.kill()
	c.awaitOutput("PROBLEM: writes wait", "status")
	c.awaitMetric(leader, "blocked_shards", 1)
	c.wantOutput("exit 0", "policy set --keyspace orders min_copies=1") // as cairn status advises
	c.awaitMetric(leader, "single_copy_shards", 1)
	c.shardKV("put", "greeting", "hello")
}

// The store of the leader is only not mounted, or is lost with writes that the standby lacks.
func TestReplaceLostKeepsLastCopyInSync(t *testing.T) {
	t.Parallel()
	c := startTopology(t, "db1 zone=a", "db2 zone=b", "w1 zone=c")
	leader, standby := c.procs[0], c.procs[1]
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("exit 0", "shard-group create orders --shards 1 witnesses=1 --wait")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	standby.kill()
	c.awaitOutput("PROBLEM: only one copy is in sync for 1 of 1 shards", "status")
	leader.kill()
	standby.start()
	c.awaitOutput("db1 has the only copy of orders/0 that is in sync", "node rm db1 --dry-run")

	mustDo(t, os.RemoveAll(leader.store))
	leader.args = append(leader.args, "--replace-lost")
	wantStartFails(t, leader, "has the only copy of", "cairn shard recover")

	c.awaitOutput("exit 0", "shard recover orders/0 --accept-data-loss")
	c.awaitOutput(`orders/0 +led +db2`, "shard ls orders")
	leader.start()
	c.awaitOutput("replaced", "node ls")
	c.awaitOutput("No problems found", "status")
}

func TestRolloutsWithWitnessUnderLoad(t *testing.T) {
	needQuietMachine(t)
	c := startTopology(t, "db1 zone=a", "db2 zone=b", "w1 zone=c")
	c.wantOutput("exit 0", "shard-group create orders --shards 4 witnesses=1 --wait")
	load := c.databaseTraffic("orders", 2)
	c.setConfig("orders", "commit_delay: 1ms")
	c.wantOutput(`(?s)db\d.*db\d.*w1`, "config rollout orders --dry-run") // a witness is no canary
	c.roll("3 of 3 nodes changed", "config rollout orders"+quick)
	c.roll("3 of 3 nodes changed", "restart --all"+quick)
	c.wantOutput(`(orders/\d .* db\d,db\d,w1\(witness\)\n){4}`, "shard ls orders")
	c.awaitOutput("No problems found", "status")
	load.end()
}

func TestMissingObserverBlocksNothing(t *testing.T) {
	t.Parallel()
	c := startTopology(t, "db1 zone=a", "db2 zone=b", "w1 zone=c", "db3 zone=d")
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("exit 0", "shard-group create orders --shards 1 witnesses=1 witness_constraints=+zone=c "+
		"observers=1 observer_constraints=+zone=d --wait")
	c.awaitOutput(`db3 +observer +- +caught up .* 0 bytes +0 bytes`, "shard show orders/0")
	c.wantOutput("No problems found", "status")
	c.wantOutput("it is an observer", "shard transfer orders/0 --to db3")
	c.awaitOutput("exit 0", "node safe-to-stop db1 db3")
	c.shardKV("put", "greeting", "hello")

	c.procs[3].kill()
	c.wantOutput("exit 0", "node safe-to-stop db1")
	c.roll("3 of . nodes changed", "restart --all"+quick)
	c.wantOutput("exit 0", "node drain db2 --wait")
	c.awaitMetric(c.procs[0], "disconnected_observers", 1)
	c.awaitMetric(c.procs[0], "out_of_sync_shards", 0)
	c.procs[3].start()
	c.awaitMetric(c.procs[0], "disconnected_observers", 0)
}
