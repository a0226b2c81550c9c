package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/policy"
)

// These tests compare the verdict of a status with the faults that they have caused.

// diagnose returns the diagnosis of the first live node, and the promise of one keyspace in it.
func (c *cluster) diagnose(keyspace string) (*clusterpb.Diagnosis, *clusterpb.Promise) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 20*time.Second)
	defer cancel()
	conn := c.client(c.alive()[0].addr)
	defer conn.Close()
	st, err := clusterpb.NewClusterClient(conn.ActiveConnection()).Status(ctx, &clusterpb.StatusRequest{Problems: true})
	mustDo(c.t, err)
	for _, p := range st.Diagnosis.GetPromises() {
		if p.Keyspace == keyspace {
			return st.Diagnosis, p
		}
	}
	return st.Diagnosis, nil
}

// awaitPromise waits until the promise of orders meets a condition, and the problems agree with it.
func (c *cluster) awaitPromise(want string, holds func(*clusterpb.Promise) bool) {
	c.t.Helper()
	c.eventually(2*time.Minute, func() error {
		<-time.After(time.Second)
		d, p := c.diagnose("orders")
		if !holds(p) || p.GetKept() != (len(d.Problems) == 0) {
			return fmt.Errorf("got the promise {%v} and the problems %v, want %s", p, d.Problems, want)
		}
		return nil
	})
}

func (c *cluster) awaitGreen() {
	c.t.Helper()
	c.awaitOutput("No problems found", "status")
}

// shardsWithAll returns the number of shards that have a voter on each of the nodes.
func (c *cluster) shardsWithAll(nodes ...*proc) (n uint32) {
	c.t.Helper()
	st, err := c.status(c.alive()[0])
	mustDo(c.t, err)
	for _, r := range st.Ranges {
		found := 0
		for _, replica := range r.Replicas {
			i := slices.IndexFunc(st.Nodes, func(n statusNode) bool { return n.ID == replica.Node })
			if slices.ContainsFunc(nodes, func(p *proc) bool { return p.addr == st.Nodes[i].Address }) {
				found++
			}
		}
		if r.Keyspace == "orders" && found == len(nodes) {
			n++
		}
	}
	return n
}

// Removing a dead node ends the problem of that node, but not the lack of its copies.
func TestStatusShowsMissingCopies(t *testing.T) {
	c := startSites(t, 4, 24, false /* agents */) // db1 and db4 are in one zone
	c.awaitGreen()
	c.wantOutput("exit 0", "policy set moves=1 balance=off")
	lost := c.procs[3]
	missing := c.shardsWithAll(lost)
	lost.kill()
	c.awaitOutput("db4 .*suspect", "status")
	c.wantOutput(fmt.Sprintf("only 2 of 3 copies work for %d of 24 shards of orders", missing), "status")
	c.awaitOutput("exit 0", "node rm db4 --yes-it-is-dead db4")

	sawProgress := false
	c.eventually(2*time.Minute, func() error {
		d, p := c.diagnose("orders")
		r := p.GetRepair()
		sawProgress = sawProgress || r.GetCopiesDone() > 0 && r.LeftMicros > 0 && r.CopiesMissing < missing
		if len(d.Problems) > 0 {
			return fmt.Errorf("got %v, want no problems", d.Problems)
		}
		return nil
	})
	if whole := c.shardsWithAll(c.procs[:3]...); whole != 24 {
		t.Errorf("got no problems while %d of 24 shards lack a copy", 24-whole)
	}
	if !sawProgress {
		t.Errorf("got no status with the progress of the repair of %d copies", missing)
	}
}

func TestStatusShowsMajorityInOneZone(t *testing.T) {
	c := startSites(t, 3, 4, false /* agents */)
	c.awaitGreen()
	<-time.After(5 * time.Second) // the leader of sys stores the promise
	c.procs[1].restartInZone("z0")
	c.awaitOutput("the loss of zone=z0 would stop 4 of 4 shards of orders", "status")

	for _, p := range c.procs { // the promise is stored
		p.term()
		p.start()
	}
	c.awaitPromise("a broken promise", func(p *clusterpb.Promise) bool {
		return p.GetPromised() == "zone" && p.Survives == "node" && p.Exposed.GetCount() == 4
	})
	c.wantOutput("cannot survive the loss of any region(?s:.*)exit [^0]", "policy set survive=region")
	c.wantOutput("exit 0", "policy set survive=node --yes")
	c.awaitPromise("a lower promise", func(p *clusterpb.Promise) bool { return p.GetKept() && p.Promised == "node" })

	c.wantOutput("exit 0", "policy set survive=default")
	c.procs[1].restartInZone("z1")
	c.awaitPromise("the higher promise", func(p *clusterpb.Promise) bool { return p.GetKept() && p.Promised == "zone" })
}

func TestStatusCountsShardsWithDeadDatabases(t *testing.T) {
	c := startSites(t, 6, 24, true /* agents */)
	c.awaitGreen()
	c.wantOutput("exit 0", "policy set balance=off replace_after=1h")
	<-time.After(10 * time.Second) // the moves in flight end
	both := c.shardsWithAll(c.procs[0], c.procs[1])
	one := c.shardsWithAll(c.procs[0]) + c.shardsWithAll(c.procs[1]) - 2*both
	if both == 0 || one == 0 {
		t.Fatalf("%d shards are on both nodes and %d on one, want some of each", both, one)
	}
	c.agents[0].kill()
	c.agents[1].kill()
	c.awaitOutput(fmt.Sprintf("a majority of the copies is down or behind for %d of 24 shards", both), "status")
	c.awaitPromise(fmt.Sprintf("%d unavailable shards, and %d others that lack a copy", both, one),
		func(p *clusterpb.Promise) bool {
			return p.Unavailable.GetCount() == both && p.LackingCopies.GetCount() == one && p.CopiesWorking == 1
		})
	c.wantOutput("exit [^0]", "node safe-to-stop db3")

	c.agents[0].start()
	c.agents[1].start()
	c.awaitPromise("a kept promise", func(p *clusterpb.Promise) bool { return p.GetKept() && p.CopiesWorking == 3 })
}

func TestStatusJudgesReplicasWithoutScheduler(t *testing.T) {
	c := startSites(t, 3, 4, false /* agents */)
	c.awaitGreen()
	c.procs[1].kill()
	c.procs[2].kill()
	for range 3 { // at once, and when the health has expired
		if _, p := c.diagnose("orders"); p.GetUnavailable().GetCount() != 4 || p.Kept {
			t.Errorf("got {%v}, want 4 unavailable shards", p)
		}
		<-time.After(5 * time.Second)
	}
}

func TestStatusStaysGreenWhileShardsMoveSplitAndMerge(t *testing.T) {
	c := startSites(t, 6, 1, false /* agents */)
	c.wantOutput("exit 0", "shard-group drop orders --force --yes-delete-all-of orders")
	c.awaitOutput("exit 0", "shard-group create orders --shards 8 --partition hash --wait")
	c.wantOutput("exit 0", "keyspace create app --sharded")
	c.awaitGreen()
	<-time.After(10 * time.Second)
	polls := 0
	stop := c.repeat(func(context.Context, int) error {
		polls++
		if d, _ := c.diagnose("orders"); len(d.Problems) > 0 {
			t.Errorf("poll %d: got %v, want no problems", polls, d.Problems)
		}
		<-time.After(100 * time.Millisecond)
		return nil
	})
	for _, command := range []string{
		"shard split orders/0 --wait", "shard merge orders/2 --wait", "range split --keyspace app --key m",
		"range merge --keyspace app --key a", "node drain db1 --wait", "node uncordon db1",
		"node drain db2 --wait", "node uncordon db2", "policy set --keyspace orders leaders=+zone=z2",
		"node decommission db4 --wait",
	} {
		c.cairn(strings.Fields(command)...)
		<-time.After(3 * time.Second)
	}
	stop()
	if polls < 100 {
		t.Errorf("got %d polls, want at least 100", polls)
	}
}

func TestDryRunsNameWeakenedPromises(t *testing.T) {
	c := startSites(t, 4, 4, false /* agents */) // db1 and db4 are in one zone
	c.awaitGreen()
	cl, ctx := clusterpb.NewClusterClient(c.client(c.procs[0].addr).ActiveConnection()), t.Context()
	st, err := c.status(c.procs[0])
	mustDo(t, err)
	ids, shard := map[string]uint64{}, st.Ranges[len(st.Ranges)-1].ID
	for _, n := range st.Nodes {
		ids[n.Name] = n.ID
	}
	check := func(command, want string, weakened []*clusterpb.Weakening, err error) {
		t.Helper()
		mustDo(t, err)
		got := ""
		for _, w := range weakened {
			got += w.What + "\n"
		}
		if (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", command, got, want)
		}
	}
	start := func(op *metapb.Operation, want string) {
		t.Helper()
		resp, err := cl.StartOperation(ctx, &clusterpb.StartOperationRequest{Operation: op, DryRun: true})
		check(op.String(), want, resp.GetWeakened(), err)
	}
	const decommission = metapb.OperationKind_OPERATION_KIND_DECOMMISSION
	const exposed = " of 4 shards of orders would no longer survive the loss of any zone"
	start(&metapb.Operation{Kind: decommission, Nodes: []uint64{ids["db4"]}}, "")
	start(&metapb.Operation{Kind: decommission, Nodes: []uint64{ids["db3"]}}, "4"+exposed)
	start(&metapb.Operation{
		Kind:    metapb.OperationKind_OPERATION_KIND_RELOCATE,
		RangeId: shard,
		Voters:  []uint64{ids["db1"], ids["db2"], ids["db4"]},
	}, "1"+exposed)

	removal, err := cl.ChangeNode(ctx, &clusterpb.ChangeNodeRequest{
		NodeId: ids["db3"], Change: clusterpb.NodeChange_NODE_CHANGE_REMOVE, Force: true, DryRun: true,
	})
	check("remove db3", "4"+exposed, removal.GetWeakened(), err)

	for assignment, want := range map[string]string{
		"leaders=+zone=z1":     "",
		"replicas=1":           "4" + exposed,
		"constraints=-zone=z2": "4" + exposed,
		"survive=node":         "orders would no longer promise to survive the loss of any zone",
	} {
		stored, err := cl.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: "orders"})
		mustDo(t, err)
		mustDo(t, policy.Set(stored.Stored, assignment))
		req := &clusterpb.SetPolicyRequest{Keyspace: "orders", Policy: stored.Stored, DryRun: true}
		resp, err := cl.SetPolicy(ctx, req)
		check(assignment, want, resp.GetWeakened(), err)
	}

	c.wantOutput("exit 0", "policy set --keyspace orders replicas=1 --yes")
	c.awaitPromise("no promise", func(p *clusterpb.Promise) bool { return p.Kept && p.Promised == "none" })
}
