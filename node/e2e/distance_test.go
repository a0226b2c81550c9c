package e2e

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A range must not take a distant coordinator for a failed one, and abort its transaction.
func TestTransactionOverDistantRangesNeedsOneAttempt(t *testing.T) {
	const roundTrip = 280 * time.Millisecond
	// An attempt has four rounds of commands, with up to two round trips each, and the node may have to look up the
	// keyspace. An aborted attempt would add about six.
	const limit = 12 * roundTrip
	c, all := startOnMachines(t, 3)
	c.cairn("keyspace", "create", "far", "--sharded")
	c.cairn("range", "split", "--keyspace", "far", "--key", "g")
	c.cairn("range", "split", "--keyspace", "far", "--key", "p")
	for _, p := range c.procs {
		all.setRoundTrip(p, roundTrip)
	}
	<-time.After(time.Minute) // of virtual time, in which the nodes measure their links and balance their leaders
	for _, p := range c.procs {
		client := c.client(p.addr)
		for _, key := range []string{"a", "h", "z"} { // the node looks up the keyspace and its ranges
			_, err := client.Get(keyspaceCtx(t, "far"), key)
			mustDo(t, err)
		}
		txn, start := client.Txn(keyspaceCtx(t, "far")), time.Now()
		_, err := txn.Then(clientv3.OpPut("a", ""), clientv3.OpPut("h", ""), clientv3.OpPut("z", "")).Commit()
		if took := time.Since(start); err != nil || took > limit {
			t.Errorf("at %s: got error %v after %s, want success within %s", p.addr, err, took, limit)
		}
	}
}

func TestDistantFailoverNeedsOneElection(t *testing.T) {
	needMachines(t)
	const minLed = 50
	c := startSites(t, 3, 300, false)
	c.wantOutput("exit 0", "policy set balance=off")
	<-time.After(3 * time.Second) // for transfers that were decided before
	// A node's share of the leaders depends on its CPUs, which are random. So each victim gets enough shards here.
	for shard := range 2 * minLed {
		c.awaitOutput("exit 0", fmt.Sprintf("shard transfer orders/%d --to %s", shard, c.procs[shard/minLed].name))
	}
	for i, roundTrip := range []time.Duration{150 * time.Millisecond, 300 * time.Millisecond} {
		for _, p := range c.procs {
			c.machines.setRoundTrip(p, roundTrip)
		}
		<-time.After(15 * time.Second)
		led, before := c.leaders(c.procs[i])
		c.procs[i].kill()
		<-time.After(10 * time.Second)
		_, after := c.leaders(c.procs[i])
		elections := int(after - before)
		t.Logf("%s: %d elections in %d ranges", roundTrip, elections, led)
		if led < minLed || elections > led*101/100 {
			t.Errorf("want at least %d ranges, and one election in 99 %% of them", minLed)
		}
		c.procs[i].start()
	}
}

func TestDistantFailoverTime(t *testing.T) {
	needMachines(t)
	c := startSites(t, 3, 1, false)
	leader, others := c.stopBalancing()
	for _, p := range c.procs {
		c.machines.setRoundTrip(p, 150*time.Millisecond)
	}
	ranges, shards := c.whileWriting(others[0], 2*time.Second, leader.kill)
	wantWithin(t, "range", ranges.longest, 1900*time.Millisecond) // etcd's best time
	wantWithin(t, "shard", shards.longest, 3*time.Second)
}

// Closing the epoch, the election, and opening the next epoch take a round trip each, and the transfer takes half of
// one. The sample database needs two to start leading, and one for the write itself.
func TestRoundTripsOfHandOver(t *testing.T) {
	needMachines(t)
	const roundTrip = 200 * time.Millisecond
	c := startSites(t, 3, 1, false)
	leader, others := c.stopBalancing()
	for _, p := range []*proc{others[0], leader} { // the databases connect to each other
		c.awaitOutput("exit 0", "shard transfer orders/0 --to "+p.name)
	}
	for _, p := range c.procs {
		c.machines.setRoundTrip(p, roundTrip)
	}
	<-time.After(time.Minute)
	_, shards := c.whileWriting(others[0], 5*time.Second, func() {
		c.wantOutput("exit 0", "shard transfer orders/0 --to "+others[0].name)
	})
	mustDo(t, shards.err)
	wantWithin(t, "shard", shards.longest, 15*roundTrip/2) // less than one more round trip
}

func TestLeadersPreferNearMajority(t *testing.T) {
	needMachines(t)
	c := startSites(t, 3, 12, false)
	far := c.procs[2]
	c.machines.setRoundTrip(c.procs[0], 2*time.Millisecond)
	c.machines.setRoundTrip(far, 80*time.Millisecond)
	<-time.After(2 * time.Minute)
	led, before := c.leaders(far)
	<-time.After(2 * time.Minute)
	if _, after := c.leaders(far); led > 0 || after != before {
		t.Errorf("got %d leaders at the far site and then %d more elections, want none", led, after-before)
	}
	c.wantOutput(`db1 .* 8\d\.\dms`, "node matrix")
	t.Log(c.cairn("node", "matrix"))
	c.wantOutput("exit 0", "policy set --keyspace orders leaders=+zone=z2")
	<-time.After(time.Minute)
	if led, _ := c.leaders(far); led != 12 {
		t.Errorf("with a preference for the far site: got %d leaders there, want 12", led)
	}
}

func TestDistantNodeIsReady(t *testing.T) {
	c, all := startOnMachines(t, 3)
	for _, p := range c.procs {
		all.setRoundTrip(p, 520*time.Millisecond) // like two round trips of a slow link, as after a transfer
	}
	<-time.After(time.Minute)
	for _, p := range c.procs {
		if code, response, err := getPage(p, "/readyz"); code != http.StatusOK {
			t.Errorf("%s: got %d %s (%v), want 200", p.name, code, response, err)
		}
	}
}

// The only node that leads writes must not count as slow because they take a round trip.
func TestDistanceIsNotSlowness(t *testing.T) {
	c, all := startOnMachines(t, 3)
	for _, p := range c.procs {
		all.setRoundTrip(p, 250*time.Millisecond)
	}
	<-time.After(time.Minute)
	client := c.client()
	for range 60 {
		_, err := client.Put(t.Context(), "k", "")
		mustDo(t, err)
	}
	c.wantOutput("No problems found", "status")
	if n := metrics(t, c.procs[0])["cairn_leases_lost_total"]; n > 2 { // one for each peer, when the links changed
		t.Errorf("a node has lost support %v times", n)
	}
}
