package e2e

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/replacement"
)

var sysOutage = flag.Duration("sys-outage", 2*time.Minute, "how long sys has no quorum in TestServesWithoutSys")

// startBesideSys starts a cluster with the shard orders/0 and the keyspace app on db1 to db3. The node gateway has no
// replica of either. The returned nodes are a majority of `sys`, but of no other range.
func startBesideSys(t *testing.T) (c *replacing, majority []*proc) {
	needMachines(t)
	c = &replacing{witnessed: &witnessed{sites: &sites{cluster: &cluster{t: t}, machines: machines{}}}}
	c.addNode("gateway", "d")
	c.copies = []*proc{c.addNode("db1", "a"), c.addNode("db2", "b"), c.addNode("db3", "c")}
	majority = []*proc{c.addNode("s1", "e"), c.addNode("s2", "f"), c.addNode("s3", "g")}
	c.createGroup("")
	c.wantOutput("exit 0", "keyspace create app --single")
	app, err := c.cluster.ranges("app")
	mustDo(t, err)
	move := func(id base.RangeID, to string) {
		c.eventually(time.Minute, func() error {
			_, err := c.try("range", "move", "--range", id.String(), "--to", to, "--wait")
			return err
		})
	}
	move(base.RangeSys, "s1,s2,s3,db1,db2")
	move(base.RangeRoot, "gateway,db1,db2,db3,s1")
	move(base.RangeMeta, "gateway,db1,db2,db3,s1")
	move(base.RangeDefault, "db1,db2,db3")
	move(base.RangeID(app[0]), "db1,db2,db3")
	c.driveOn(majority[0])
	c.admin = clusterpb.NewClusterClient(dialRaw(t, majority[0].addr)) // only the driver's node sees every step
	c.lead(c.copies[0])
	c.wantWrites("at first", true)
	return c, majority
}

// The range `sys` loses its quorum while a restore has stopped the shard. No client has named the keyspace before.
func TestServesWithoutSys(t *testing.T) {
	c, majority := startBesideSys(t)
	gateway, leader, standby := c.procs[0], c.copies[0], c.copies[2]
	<-time.After(15 * time.Second) // all nodes read the names of the keyspaces
	c.newBackup(c.copies...)
	restore := c.awaitStep(c.begin("restore"), replacement.Stop).OpId
	standby.kill() // it holds up the restore
	c.awaitOutput("stopped", "shard ls orders")
	for _, p := range majority {
		p.kill()
	}
	lostAt := time.Now()
	standby.start()
	c.wantWrites("after the shard was stopped", true)

	ctx := clientv3.WithRequireLeader(withKeyspace(t.Context(), "app"))
	viaGateway, clients := c.client(gateway.addr), map[string]*clientv3.Client{}
	for _, p := range append([]*proc{gateway}, c.copies...) {
		clients[p.name] = c.client(p.addr)
	}
	lease, err := viaGateway.Grant(ctx, 60)
	mustDo(t, err)
	events := viaGateway.Watch(ctx, "k", clientv3.WithRev(1))
	useKeyspace := func(name string) error {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		if _, err := clients[name].KeepAliveOnce(ctx, lease.ID); err != nil {
			return fmt.Errorf("renew a lease on %s: %w", name, err)
		}
		put, err := clients[name].Put(ctx, "k", name, clientv3.WithLease(lease.ID))
		if err != nil {
			return fmt.Errorf("put on %s: %w", name, err)
		}
		for resp := range events {
			if n := len(resp.Events); n > 0 && resp.Events[n-1].Kv.ModRevision >= put.Header.Revision {
				return nil
			}
		}
		return fmt.Errorf("the watch has ended before the put on %s", name)
	}
	serveUntil := func(end time.Duration) {
		t.Helper()
		for ok := true; ok; ok = time.Since(lostAt) < end {
			for _, p := range append([]*proc{gateway}, c.copies...) {
				if err := useKeyspace(p.name); err != nil {
					t.Fatalf("after %s without sys: %v", time.Since(lostAt), err)
				}
			}
			if !c.put(time.Second) {
				t.Fatalf("after %s without sys: the shard has not acknowledged a write", time.Since(lostAt))
			}
			<-time.After(5 * time.Second)
		}
	}
	serveUntil(*sysOutage / 2)
	c.machines[leader].LosePower()
	c.wantWrites("without db1", true)
	leader.start()
	c.eventually(15*time.Second, func() error { return useKeyspace(leader.name) })
	mustDo(t, checkProvisional(t, leader, true))
	mustDo(t, checkProvisional(t, gateway, false))
	serveUntil(*sysOutage)
	if out, err := c.try("keyspace", "create", "other", "--single"); err == nil {
		t.Fatalf("sys has kept its quorum: %s", out)
	}

	c.endFaults()
	if op := c.awaitEnd(restore); !strings.Contains(op.Outcome, "could not reach sys") {
		t.Errorf("got %v, want that the restore has gone back", op)
	}
	c.eventually(time.Minute, func() error { return checkProvisional(t, leader, false) })
	c.onEachLeader(c.wantNoLoss)
}

// checkProvisional returns an error unless the node says, as wanted, whether it serves provisionally.
func checkProvisional(t *testing.T, p *proc, want bool) error {
	id, err := clusterpb.NewClusterClient(dialRaw(t, p.addr)).Identity(t.Context(), &clusterpb.IdentityRequest{})
	if err != nil {
		return err
	}
	if id.Provisional != want {
		return fmt.Errorf("%s says that it serves provisionally: got %t, want %t", p.name, id.Provisional, want)
	}
	return nil
}
