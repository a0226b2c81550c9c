package e2e

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// waitVoters waits until p reports that every range has a leader and at least want voters.
func (c *cluster) waitVoters(p *proc, want int) {
	c.t.Helper()
	c.eventually(90*time.Second, func() error {
		s, err := c.status(p)
		if err != nil {
			return err
		}
		for _, r := range s.Ranges {
			n := 0
			for _, rep := range r.Replicas {
				if rep.Role == "voter" {
					n++
				}
			}
			if n < want || r.Leader.Node == 0 {
				return fmt.Errorf("range %d (%s): %d voters, leader %d", r.ID, r.Keyspace, n, r.Leader.Node)
			}
		}
		return nil
	})
}

// runLogged is like run, and also logs the command and its result.
func runLogged(t *testing.T, limit time.Duration, args ...string) (string, error) {
	t.Helper()
	out, err := run(limit, args...)
	t.Logf("$ cairn %s\n%s%v", strings.Join(args, " "), out, err)
	return out, err
}

// loseMajority starts a cluster, kills all nodes, and restarts a node that has missed the last write, k00=after. It
// returns the ID of that node.
func loseMajority(t *testing.T) (c *cluster, id string) {
	t.Helper()
	c = startCluster(t, 3)
	n1, n2, n3 := c.procs[0], c.procs[1], c.procs[2]
	_, err := run(10*time.Second, "keyspace", "create", "shards", "--sharded", "--host", n1.addr)
	mustDo(t, err)
	cl := c.client()
	for i := range 100 {
		mustPut(t, cl, fmt.Sprintf("k%02d", i), "before")
	}
	_, err = cl.Put(keyspaceCtx(t, "shards"), "m", "before")
	mustDo(t, err)
	_, err = run(10*time.Second, "range", "split", "--keyspace", "shards", "--key", "k", "--host", n1.addr)
	mustDo(t, err)
	c.waitVoters(n1, 3)
	n1.kill()
	mustPut(t, c.client(n2.addr, n3.addr), "k00", "after")
	n2.kill()
	n3.kill()
	n1.start()
	return c, survivor(t, n1, n2, n3)
}

// mustPut writes a key, and retries until the write is acknowledged.
func mustPut(t *testing.T, cl *clientv3.Client, key, value string) {
	t.Helper()
	eventually(t, 30*time.Second, func() error {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		_, err := cl.Put(ctx, key, value)
		return err
	})
}

// checkValue returns an error unless the key has the value.
func checkValue(t *testing.T, cl *clientv3.Client, key, want string, opts ...clientv3.OpOption) error {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	resp, err := cl.Get(ctx, key, opts...)
	if err != nil {
		return err
	}
	if len(resp.Kvs) != 1 || string(resp.Kvs[0].Value) != want {
		return fmt.Errorf("%s is %v, want %s", key, resp.Kvs, want)
	}
	return nil
}

// TestRecoverAfterMajorityLoss loses two of three nodes for good. The survivor saves what it holds, gets its ranges
// back, and takes new nodes in. A lost node that was removed stays out.
func TestRecoverAfterMajorityLoss(t *testing.T) {
	c, id := loseMajority(t)
	n1, n3 := c.procs[0], c.procs[2]
	dir := t.TempDir()
	_, err := runLogged(t, 12*time.Second, "snapshot", "save", filepath.Join(dir, "whole.snap"), "--host", n1.addr)
	if err == nil || !strings.Contains(err.Error(), "(sys)") ||
		!strings.Contains(err.Error(), "no leader; reachable ") {
		t.Errorf("a snapshot without a quorum does not say what it waits for: %v", err)
	}
	local := filepath.Join(dir, "local.snap")
	out, err := runLogged(t, 20*time.Second, "snapshot", "save", local, "--local", "--host", n1.addr)
	mustDo(t, err)
	if !strings.Contains(out, "without a quorum") || !strings.Contains(out, "shards") {
		t.Errorf("the snapshot of one node does not say so: %s", out)
	}
	plan := filepath.Join(dir, "plan.json")
	_, err = runLogged(t, 20*time.Second, "recover", "plan", plan,
		"--lost", strings.Join(others(id), ","), "--host", n1.addr)
	mustDo(t, err)
	if _, err := run(10*time.Second, "recover", "apply", plan, "--store", n1.store); err == nil ||
		!strings.Contains(err.Error(), "in use") {
		t.Errorf("a plan was applied to the store of a running node: %v", err)
	}
	n1.kill()
	stopped := filepath.Join(dir, "stopped.snap")
	_, err = runLogged(t, 20*time.Second, "snapshot", "save", stopped, "--store", n1.store)
	mustDo(t, err)
	if a, b := inspect(t, local), inspect(t, stopped); fmt.Sprint(a.Keyspaces) != fmt.Sprint(b.Keyspaces) {
		t.Errorf("the node saved %v, its store %v", a.Keyspaces, b.Keyspaces)
	}
	for _, step := range []struct{ flag, want string }{
		{"--dry-run", "would recover 6 ranges, 0 already"},
		{"--dry-run=false", "recovered 6 ranges, 0 already"},
		{"--dry-run=false", "recovered 0 ranges, 6 already"},
	} {
		if out, err := runLogged(t, 20*time.Second, "recover", "apply", plan,
			"--store", n1.store, step.flag); err != nil ||
			!strings.Contains(out, step.want) {
			t.Fatalf("%q, %v; want %q", out, err, step.want)
		}
	}
	n1.start()
	cl := c.client(n1.addr)
	mustPut(t, cl, "k01", "recovered")
	mustDo(t, checkValue(t, cl, "k00", "before"))
	mustDo(t, checkValue(t, cl, "k99", "before"))
	if resp, err := cl.Get(keyspaceCtx(t, "shards"), "m"); err != nil || len(resp.Kvs) != 1 {
		t.Errorf("shards: %v, %v", resp, err)
	}
	c.eventually(30*time.Second, func() error {
		if !strings.Contains(n1.log.String(), "checked the leases of a recovered keyspace") {
			return errors.New("the leases of the sharded keyspace were not checked")
		}
		return nil
	})

	if w := <-cl.Watch(t.Context(), "k00", clientv3.WithRev(50)); w.CompactRevision <= 50 {
		t.Errorf("a watch from before the recovery is not told to read again: %+v", w)
	}

	for _, node := range others(id) {
		c.eventually(60*time.Second, func() error {
			_, err := runLogged(t, 20*time.Second, "node", "rm", node, "--yes-it-is-dead", node, "--host", n1.addr)
			return err
		})
	}
	n3.start()
	mustStayOut(t, n3)
	for i, addr := range freeAddrs(t, 2) {
		p := newProc(t, fmt.Sprintf("new%d", i+1), addr, "--join", n1.addr)
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitVoters(n1, 3)
	c.mustCheck(n1)
	mustDo(t, checkValue(t, c.client(c.procs[4].addr), "k01", "recovered"))

	restored := newProc(t, "restored", freeAddrs(t, 1)[0])
	_, err = runLogged(t, 20*time.Second, "snapshot", "restore", local, "--store", restored.store)
	mustDo(t, err)
	restored.start()
	c.eventually(30*time.Second, func() error { return checkValue(t, c.client(restored.addr), "k00", "before") })
}

// The survivor has neither the index nor the right half of a keyspace, so it does not know the ID of that half.
func TestRecoverRangeThatNoSurvivorKnows(t *testing.T) {
	c := startCluster(t, 4)
	p := c.procs[0]
	id := survivor(t, p, c.procs[1:]...)
	lost := slices.DeleteFunc([]string{"n1", "n2", "n3", "n4"}, func(n string) bool { return n == id })
	do := func(command string) {
		c.eventually(time.Minute, func() error {
			_, err := runLogged(t, time.Minute, strings.Fields(command+" --host "+p.addr)...)
			return err
		})
	}
	do("policy set balance=off")
	do("keyspace create shards --sharded")
	do("range split --keyspace shards --key k")
	cl := c.client(p.addr)
	putBoth := func() (overwritten []bool) {
		for _, key := range []string{"a", "z"} {
			resp, err := cl.Put(keyspaceCtx(t, "shards"), key, "x", clientv3.WithPrevKV())
			mustDo(t, err)
			overwritten = append(overwritten, resp.PrevKv != nil)
		}
		return overwritten
	}
	putBoth()
	for _, r := range []string{"r2", "r101"} {
		do("range move --wait --range " + r + " --to " + strings.Join(lost, ","))
	}
	for _, r := range []string{"r1", "r3", "r4", "r100"} {
		do("range move --wait --range " + r + " --to " + strings.Join(lost[1:], ",") + "," + id)
	}
	c.mustCheck(p)
	p.term()
	for _, other := range c.procs[1:] {
		other.kill()
	}

	plan := filepath.Join(t.TempDir(), "plan.json")
	out, err := runLogged(t, time.Minute, "recover", "plan", plan,
		"--lost", strings.Join(lost, ","), "--store", p.store)
	mustDo(t, err)
	if !regexp.MustCompile(`r1\d{12} .*ALL DATA LOST`).MatchString(out) {
		t.Error("the plan does not report a new, empty range")
	}
	_, err = runLogged(t, time.Minute, "recover", "apply", plan, "--store", p.store)
	mustDo(t, err)
	p.start()
	c.waitVoters(p, 1)
	if got := putBoth(); !slices.Equal(got, []bool{true, false}) {
		t.Errorf("whether the keys of the halves have survived: got %v, want only the left one", got)
	}
	do("range split --keyspace shards --key t")
}

// Without a quorum, commands name the range that they wait for. The survivor has not restarted, so it still remembers
// the former leaders.
func TestVerbsWithoutQuorumSayWhatTheyWaitFor(t *testing.T) {
	c := startCluster(t, 3)
	n1 := c.procs[0]
	id := survivor(t, n1, c.procs[1:]...)
	c.procs[1].kill()
	c.procs[2].kill()
	c.eventually(30*time.Second, func() error { // a leader's lease may outlast the other nodes for a moment
		s, err := c.status(n1)
		if err != nil {
			return err
		}
		for _, r := range s.Ranges {
			if id == fmt.Sprintf("n%d", r.Leader.Node) {
				return fmt.Errorf("%s still leads range %d", id, r.ID)
			}
		}
		return nil
	})
	var wg sync.WaitGroup
	for _, args := range [][]string{
		{"snapshot", "save", filepath.Join(t.TempDir(), "x.snap")}, {"keyspace", "create", "x", "--single"},
		{"node", "cordon", id},
	} {
		wg.Go(func() {
			_, err := run(8*time.Second, append(args, "--host", n1.addr)...)
			if err == nil || !strings.Contains(err.Error(), "r3 (sys)") ||
				!strings.Contains(err.Error(), "no leader; reachable ") {
				t.Errorf("%s does not say what it waits for: %v", args, err)
			}
		})
	}
	for _, args := range [][]string{{"op", "ls"}, {"policy", "show"}} {
		wg.Go(func() {
			if _, err := run(8*time.Second, append(args, "--host", n1.addr)...); err != nil {
				t.Errorf("%s needs no quorum, but failed: %v", args, err)
			}
		})
	}
	wg.Wait()
}

// mustStayOut waits until a lost node has ended, and checks that it says why.
func mustStayOut(t *testing.T, p *proc) {
	t.Helper()
	code := p.wait(60 * time.Second)
	if log := p.log.String(); code == 0 ||
		!strings.Contains(log, "was declared lost") && !strings.Contains(log, "was removed from the cluster") {
		t.Errorf("%s ended with %d and no explanation", p.name, code)
	}
}

// TestLostMajorityReturns restarts the nodes that were declared lost. According to the descriptors in their stores,
// they form a majority. They must exit before they serve anything, and the survivor must continue.
func TestLostMajorityReturns(t *testing.T) {
	c, id := loseMajority(t)
	n1, n2, n3 := c.procs[0], c.procs[1], c.procs[2]
	n1.kill()
	plan := filepath.Join(t.TempDir(), "plan.json")
	_, err := runLogged(t, 20*time.Second, "recover", "plan", plan,
		"--lost", strings.Join(others(id), ","), "--store", n1.store)
	mustDo(t, err)
	_, err = runLogged(t, 20*time.Second, "recover", "apply", plan, "--store", n1.store)
	mustDo(t, err)
	n1.start()
	cl := c.client(n1.addr)
	mustPut(t, cl, "k01", "recovered")

	mustRejectAnnouncements(t, n1, id)

	served := strings.Count(n2.log.String()+n3.log.String(), `"node is serving"`)
	if served == 0 {
		t.Fatal("nodes no longer log that they serve: adapt this test")
	}
	n2.start()
	n3.start()
	mustStayOut(t, n2)
	mustStayOut(t, n3)
	if now := strings.Count(n2.log.String()+n3.log.String(), `"node is serving"`); now != served {
		t.Errorf("a node that was declared lost served clients")
	}
	mustPut(t, cl, "k02", "recovered")
	mustDo(t, checkValue(t, cl, "k00", "before"))
}

// mustRejectAnnouncements sends the survivor a start announcement in the name of each lost node, and expects a
// rejection. A real node may announce itself before it opens a stream.
func mustRejectAnnouncements(t *testing.T, survivor *proc, id string) {
	t.Helper()
	conn, err := grpc.NewClient(survivor.addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	mustDo(t, err)
	defer conn.Close()
	cl := clusterpb.NewClusterClient(conn)
	self, err := cl.Identity(t.Context(), &clusterpb.IdentityRequest{})
	mustDo(t, err)
	nodes, err := cl.ListNodes(t.Context(), &clusterpb.ListNodesRequest{})
	mustDo(t, err)
	for _, n := range nodes.Nodes {
		if fmt.Sprintf("n%d", n.Record.NodeId) == id {
			continue
		}
		start := n.Record.Start
		n.Record.Incarnation++
		_, err := cl.Announce(t.Context(), &clusterpb.AnnounceRequest{
			ClusterId: self.ClusterId,
			Node:      n.Record,
			Lineage:   &metapb.Lineage{Count: start.GetCount() + 1, Ids: []uint64{start.GetId(), 1}},
		})
		if err == nil || !strings.Contains(err.Error(), "was declared lost") {
			t.Errorf("n%d was declared lost; its announcement got %v, want a rejection", n.Record.NodeId, err)
		}
	}
}

// mustCheck waits until the consistency check of the whole cluster passes.
func (c *cluster) mustCheck(p *proc) {
	c.t.Helper()
	c.eventually(60*time.Second, func() error {
		out, err := run(30*time.Second, "debug", "check", "--host", p.addr)
		if err != nil {
			return fmt.Errorf("%w\n%s", err, out)
		}
		return nil
	})
}

// survivor waits until p knows all nodes, and returns the node ID of p.
func survivor(t *testing.T, p *proc, lost ...*proc) (id string) {
	t.Helper()
	c := &cluster{t: t}
	eventually(t, 30*time.Second, func() error {
		s, err := c.status(p)
		if err != nil {
			return err
		}
		for _, n := range s.Nodes {
			if n.Address == p.addr {
				id = fmt.Sprintf("n%d", n.ID)
			}
		}
		if id == "" || len(s.Nodes) != len(lost)+1 {
			return fmt.Errorf("nodes %v", s.Nodes)
		}
		return nil
	})
	return id
}

// others returns the IDs n1, n2 and n3, except id.
func others(id string) (out []string) {
	for _, o := range []string{"n1", "n2", "n3"} {
		if o != id {
			out = append(out, o)
		}
	}
	return out
}
