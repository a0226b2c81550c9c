package e2e

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
)

const firstSiteIsDown = " --lost db1,db2,db3 --yes-they-are-down db1,db2,db3"

// startTwoSites starts db1 to db3 in the region eu, and db4 to db6 in the region us.
func startTwoSites(t *testing.T, roundTrip time.Duration) (c *sites, eu, us []*proc) {
	needMachines(t)
	c = &sites{cluster: &cluster{t: t}, machines: machines{}}
	for i := range 6 {
		m := world.AddMachine(fmt.Sprint("db", i+1), netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)}))
		p := newProc(t, m.Name, m.IP.String()+":7400")
		p.exe, p.env, c.machines[p], c.procs = shardKV(), []string{m.Env()}, m, append(c.procs, p)
		p.args = strings.Fields(fmt.Sprintf("serve --group orders --insecure --name %s --dir %s --listen %s:7500 "+
			"--cairn %s --locality region=%s,zone=%d",
			p.name, p.store, m.IP, p.addr, []string{"eu", "us"}[i/3], i))
	}
	eu, us = c.procs[:3], c.procs[3:]
	for _, a := range eu {
		for _, b := range us {
			c.machines[a].LinkTo(c.machines[b]).Delay = roundTrip / 2
			c.machines[b].LinkTo(c.machines[a]).Delay = roundTrip / 2
		}
	}
	for _, p := range c.procs {
		p.args = append(p.args, "--join", strings.Join(c.endpoints(), ","))
		p.start()
	}
	c.awaitOutput(`(?s)(active.*){6}`, "node ls")
	return c, eu, us
}

// createObservedGroup creates a shard in eu, writes the key "a", and waits until us could take over.
func (c *sites) createObservedGroup() {
	c.wantOutput("exit 0", "shard-group create orders --shards 1 constraints=+region=eu "+
		"observers=3 observer_constraints=+region=us --wait")
	c.shardKV("put", "a", "everywhere")
	c.awaitOutput(`(?s)(observer +caught up.*){3}`, "shard show orders/0")
	c.awaitOutput(`(r\d +(root|meta|sys) .*db[456]\S*observer.*\n){3}`, "status --ranges")
}

func TestSecondSiteTakesOverAndHandsBack(t *testing.T) {
	c, eu, us := startTwoSites(t, 80*time.Millisecond)
	c.createObservedGroup()
	plan := filepath.Join(t.TempDir(), "plan")
	c.wantOutput("still running: .*db2.*\nexit 1", "recover plan "+plan+" --lost db1,db2,db3")

	for i, value := range []string{"not on db4", "only on db6", "lost"} {
		c.cutFrom(eu, us[i:i+1], true)
		c.shardKV("put", "b", value)
		if i < 2 {
			c.awaitOutput(`db6 +observer +caught up +\S+ +\d+ \w+ +0 bytes`, "shard show orders/0")
		}
	}
	for i := range eu {
		eu[i].kill()
	}
	c.wantOutput(`(?s)db6 +observer +\S+ +unknown: any write after.*exit 0`, "recover plan "+plan+firstSiteIsDown)
	for _, p := range us {
		p.term()
		_, err := run(time.Minute, "recover", "apply", plan, "--store", filepath.Join(p.store, "cairn"))
		mustDo(t, err)
		p.start()
	}
	c.awaitOutput(`orders/0 +led +db6`, "shard ls orders")
	c.shardKV("put", "c", "second site")
	c.wantNoWriteAtLostSite(eu, us)
	for _, p := range eu {
		c.awaitOutput("exit 0", "node rm "+p.name+" --yes-it-is-dead "+p.name)
	}
	c.wantOutput("exit 0",
		"policy set --keyspace orders constraints=+region=us observers=0 observer_constraints=default")
	c.awaitOutput(`(?s)(voter +caught up.*){2}`, "shard show orders/0")
	c.wantOutput(`(?s)(copy-set-aside.*){2}`, "events --all --shard orders/0")

	for _, p := range eu {
		mustDo(t, os.RemoveAll(filepath.Join(p.store, "cairn")))
		p.start()
	}
	c.awaitOutput(`(?s)(active.*){6}`, "node ls")
	c.wantOutput("exit 0", "policy set --keyspace orders observers=3 observer_constraints=+region=eu")
	c.awaitOutput(`(?s)(db[123] +observer +caught up.*){3}`, "shard show orders/0")
	c.wantOutput(`db[123] .*set aside`, "events --kind possible-loss")
	c.wantOutput("exit 0", "policy set --keyspace orders constraints=+region=eu observer_constraints=+region=us")
	c.awaitOutput(`(?s)led +db[123].*(db[456] +observer +caught up.*){3}`, "shard show orders/0")
	for key, want := range map[string]string{"a": "everywhere", "b": "only on db6", "c": "second site"} {
		if got := c.shardKV("get", key); got != want {
			t.Errorf("%s: got %q, want %q", key, got, want)
		}
	}
}

func TestRunningFirstSiteIsHardToDeclareLost(t *testing.T) {
	c, eu, us := startTwoSites(t, 80*time.Millisecond)
	c.createObservedGroup()
	plan := filepath.Join(t.TempDir(), "plan")
	c.procs = slices.Concat(us, eu) // commands go to the first node
	command := "recover plan " + plan

	for _, p := range eu {
		c.machines[p].LinkTo(world.Home()).Cut = true // the commands run there
	}
	c.cutFrom(eu, us[:2], true)
	c.wantOutput("still running: db[1-3],db[1-3],db[1-3]:.*\nexit 1", command+firstSiteIsDown) // only db6 reaches them

	c.cutFrom(eu, us, true)
	const refusal = "two leaders.* --yes-they-are-down db[1-3],db[1-3],db[1-3](?s:.*)exit 2"
	c.wantOutput(refusal, command+" --lost db1,db2,db3")
	c.wantOutput(refusal, command+" --lost db1,db2,db3 --yes-they-are-down db1")
	if _, err := os.Stat(plan); err == nil {
		t.Error("an unconfirmed plan was written")
	}
}

// A plan that was made during an outage must not promote the second site after the first one has returned.
func TestReturnOfFirstSiteOutdatesPlan(t *testing.T) {
	c, eu, us := startTwoSites(t, 80*time.Millisecond)
	c.createObservedGroup()
	for _, p := range eu {
		p.kill()
	}
	plan := filepath.Join(t.TempDir(), "plan")
	c.wantOutput("exit 0", "recover plan "+plan+firstSiteIsDown)
	for _, p := range eu {
		p.start()
	}
	c.awaitOutput(`(?s)led +db[123].*(observer +caught up.*){3}`, "shard show orders/0")
	c.awaitOutput(`(?s)(active.*){6}`, "node ls")
	for _, p := range us {
		p.term()
		out, err := run(time.Minute, "recover", "apply", plan, "--store", filepath.Join(p.store, "cairn"))
		if err == nil || !strings.Contains(fmt.Sprint(out, err), "has changed since the plan was made") {
			t.Errorf("%s has not refused the outdated plan: %s %v", p.name, out, err)
		}
		p.start()
	}
	c.awaitOutput(`(?s)led +db[123].*(observer +caught up.*){3}`, "shard show orders/0")
	c.shardKV("put", "b", "first site")
}

// cutFrom drops the packets from some nodes to others, or lets them pass again.
func (c *sites) cutFrom(from, to []*proc, cut bool) {
	for _, a := range from {
		for _, b := range to {
			c.machines[a].LinkTo(c.machines[b]).Cut = cut
		}
	}
}

// wantNoWriteAtLostSite starts the lost nodes, while their link to the survivors is still down for longer than an
// election takes. They must exit without acknowledging a write.
func (c *sites) wantNoWriteAtLostSite(lost, survivors []*proc) {
	time.AfterFunc(2500*time.Millisecond, func() { c.cutFrom(lost, survivors, false) })
	var writers sync.WaitGroup
	defer writers.Wait()
	ctx, cancel := context.WithCancel(c.t.Context())
	defer cancel()
	for _, p := range lost {
		p.start()
		// Call the database directly, because a client that routes would find the leader in the other site.
		conn, err := grpc.NewClient(c.machines[p].IP.String()+":7500",
			grpc.WithTransportCredentials(insecure.NewCredentials()))
		mustDo(c.t, err)
		writers.Go(func() {
			defer conn.Close()
			put := &kvpb.DoRequest{Txn: &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte("c")}}}}
			for ; ctx.Err() == nil; <-time.After(20 * time.Millisecond) {
				if resp, _ := kvpb.NewShardKVClient(conn).Do(ctx, put); resp.GetResult() != nil {
					c.t.Errorf("%s has acknowledged a write, although it is lost", p.name)
					return
				}
			}
		})
	}
	for _, p := range lost {
		mustStayOut(c.t, p)
	}
}

func TestStorageWithoutUpstreamDoesNotFollow(t *testing.T) {
	c := startDatabase(t, "orders", "orders", "orders")
	c.wantOutput("exit 0", "shard-group create orders --shards 1 --follow old:5432")
	c.awaitOutput(`lacks the feature "upstream"`, "shard show orders/0")
	c.wantOutput("no reachable copy has completed.*\nexit 1", "shard promote orders/0 --accept-data-loss")
}
