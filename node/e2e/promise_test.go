package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
)

// These tests cover how the commands and the metrics show the promises.

// The test looks at the descriptors themselves, directly after --wait has returned.
func TestNewGroupSurvivesTheLossOfAZoneAtOnce(t *testing.T) {
	needMachines(t)
	c := startSites(t, 9, 256, false /* agents */)
	cl := clusterpb.NewClusterClient(c.client().ActiveConnection())
	members, err := cl.ListNodes(t.Context(), &clusterpb.ListNodesRequest{})
	mustDo(t, err)
	zones := map[uint64]string{}
	for _, n := range members.Nodes {
		zones[n.Record.NodeId] = n.Record.Locality[0].Value
	}
	list, err := cl.ListShards(t.Context(), &clusterpb.ListShardsRequest{Group: "orders", Limit: 256})
	mustDo(t, err)
	spread := 0
	for _, shard := range list.Shards {
		var in []string
		for _, r := range shard.Descriptor_.Replicas {
			in = append(in, zones[r.NodeId])
		}
		slices.Sort(in)
		if len(slices.Compact(in)) == 3 {
			spread++
		}
	}
	if spread != 256 {
		t.Errorf("%d of 256 shards have a copy in each zone, want all", spread)
	}
	c.wantOutput("orders: 256 shards, 3 working copies each; survives the loss of any zone\n", "status")
	c.wantOutput(`(?s)^orders: .*No problems found.*exit 0`, "status --wait --timeout 5m")
}

func TestStatusShowsRepairUntilPromiseIsKept(t *testing.T) {
	needMachines(t)
	c := startSites(t, 6, 48, false /* agents */)
	c.wantOutput("exit 0", "policy set replace_after=1m moves=1")
	c.wantOutput("exit 0", "status --wait --timeout 5m")
	c.awaitPromiseMetric(`cairn_promise_kept{keyspace="orders"} 1`)

	c.procs[5].kill()
	c.awaitOutput(`(?s)orders: PROMISE NOT KEPT: 48 shards, 2 of 3 copies working at worst; should survive the loss `+
		`of any zone\n  missing a copy: 24 of 48 shards .*\n  repair: 0 of 24 copies rebuilt.*exit 3`, "status --check")
	c.wantOutput("exit 0", "status")
	c.awaitPromiseMetric(`cairn_promise_kept{keyspace="orders"} 0`)
	c.awaitPromiseMetric(`cairn_promise_copies_missing{keyspace="orders"} 24`)
	t.Log(c.cairn("status"))

	// There is an estimate only while a copy is in progress, and these copies take a moment each.
	c.eventually(2*time.Minute, func() error { return c.output(`orders: .*\n.*\n.*about \d+s left`, "status") })
	out, code := cairnAt(c.procs[0], "status", "--wait")
	t.Log(out)
	if code != 0 || !strings.Contains(out, "waiting for the promise") {
		t.Errorf("status --wait: got exit code %d, want 0 after some progress", code)
	}
	// The dead node holds nothing now. It is a problem, but breaks no promise.
	c.wantOutput(`(?s)^orders: 48 shards, 3 working copies each.*PROBLEM: cannot reach db6.*exit 0`, "status --check")
}

// awaitPromiseMetric waits until a live node exports a sample.
func (c *cluster) awaitPromiseMetric(sample string) {
	c.t.Helper()
	c.eventually(time.Minute, func() error {
		for _, p := range c.alive() {
			if strings.Contains(httpGet(c.t, "http://"+p.addr+"/metrics"), sample+"\n") {
				return nil
			}
		}
		return fmt.Errorf("no node exports %s", sample)
	})
}

func TestCommandsAskBeforeTheyWeakenAPromise(t *testing.T) {
	c := startTopology(t, "db1 zone=a", "db2 zone=b", "db3 zone=c", "db4 zone=a", "db5 zone=b")
	c.awaitOutput("exit 0", "shard-group create orders --shards 1 --wait")
	const kept = `orders: primary on db\d, 3 working copies; survives the loss of any zone`
	c.wantOutput(kept, "status --wait --timeout 5m")
	for _, command := range []string{
		"node decommission db3",
		"policy set orders replicas=1",
		"policy set orders survive=node",
		"policy set orders constraints=-zone=c",
		"shard move orders/0 --to db1,db2,db4",
	} {
		c.wantOutput(`(?s)confirm with --yes:.*orders would no longer .*any zone.*exit 2`, command+" --yes=false")
		c.wantOutput(`(?s)warning: .*orders would no longer .*exit 0`, command+" --dry-run")
	}
	c.wantOutput(`(?s)`+kept+`.*exit 0`, "status --check")
	for _, harmless := range []string{
		"shard move orders/0 --to db3,db4,db5 --wait",
		"policy set orders constraints=+zone=c:1",
		"policy set orders replicas=5 --dry-run",
	} {
		c.awaitOutput("exit 0", harmless+" --yes=false")
	}
	c.awaitOutput("exit 0", "policy set orders replicas=1 --yes")
	c.awaitOutput(`orders: primary on db3, 1 working copy; would not survive the loss of a node`, "status")
}

// The schedulers keep totals, so the work of cairn status does not depend on the number of shards. The descriptors
// alone would take over 100 bytes for each shard.
func TestStatusSendsNothingForEachShard(t *testing.T) {
	needMachines(t)
	const shards, limit = 2400, 40 * 2400
	c := startSites(t, 6, shards, false /* agents */)
	c.wantOutput("exit 0", "status --wait --timeout 5m")
	<-time.After(time.Minute) // until the new shards are quiescent, and their reports have arrived
	sent := func() (bytes int) {
		for _, m := range c.machines {
			bytes += m.SentBytes
		}
		return bytes
	}
	for _, p := range c.procs { // one of them has no replica of the index
		before := sent()
		out, code := cairnAt(p, "status", "--check")
		bytes := sent() - before
		t.Logf("%s: %d bytes", p.name, bytes)
		if code != 0 || bytes > limit {
			t.Errorf("status at %s: the nodes have sent %d bytes, want at most %d and exit code 0:\n%s",
				p.name, bytes, limit, out)
		}
	}
}
