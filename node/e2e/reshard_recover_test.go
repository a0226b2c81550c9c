package e2e

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// recoverWithout makes a plan without the lost nodes, and applies it to all others.
func (c *cluster) recoverWithout(lost, pattern string) {
	c.t.Helper()
	plan, survivors := filepath.Join(c.t.TempDir(), "plan"), c.alive()
	c.awaitOutput("(?s)"+pattern+".*exit 0", "recover plan "+plan+" --lost "+lost)
	for _, p := range survivors {
		p.kill()
	}
	for _, p := range survivors {
		store := filepath.Join(p.store, "cairn") // of a database that embeds its node
		if _, err := os.Stat(store); err != nil {
			store = p.store
		}
		_, err := run(time.Minute, "recover", "apply", plan, "--store", store)
		mustDo(c.t, err)
		p.start()
	}
}

// The only survivor of a shard was down during its split, which the index shows.
func TestPartitionedRecoveryCompletesMissedSplit(t *testing.T) {
	c := startPartitioned(t, 5, "--partition key")
	c.waitReplicated(3)
	c.awaitOutput("exit 0", "shard move orders/0 --to db3,db4,db5 --leader db5 --wait")
	c.procs[2].kill()
	c.awaitOutput("db3.*suspect", "node ls")
	c.must("shard split orders/0 --key m --wait")
	c.awaitOutput("orders/2", "range ls --keyspace orders")
	c.procs[3].kill()
	c.procs[4].kill()
	c.procs[2].start()
	c.recoverWithout("db4,db5", "orders/1.*orders/2")
	c.wantAllKeys()
	c.awaitShardIDs(1, 2)
	c.awaitOutput("exit 0", "shard merge orders/1 --wait")
	c.wantAllKeys()
}

// startWithUncutCopy leaves a standby that has seen the split of orders/0, but lacks the last write before it. The
// leader is dead. The returned function checks that the standby's writes are readable.
func startWithUncutCopy(t *testing.T) (c *witnessed, wantReplicated func()) {
	c = startWitnessed(t, 2, "--partition key")
	for range 10 {
		c.wantWrites("at the start", true)
	}
	replicated := c.acked
	c.copies[1].kill()
	c.wantWrites("the leader alone", true)
	c.wantOutput("exit 0", "shard split orders/0 --key k5 --wait")
	c.copies[0].kill()
	c.copies[1].start()
	<-time.After(30 * time.Second) // the standby must not drop its copy meanwhile
	c.awaitOutput(`(orders/[12] .*no leader.*\n){2}`, "shard ls orders")
	return c, func() {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for _, key := range replicated {
			if _, found, err := c.kv.Get(ctx, key); err != nil || !found {
				t.Fatalf("get %s: found %t, error %v\n%s", key, found, err,
					c.cairn("events", "--all", "--group", "orders"))
			}
		}
	}
}

func TestPartitionedShardRecoverCutsLaggingCopy(t *testing.T) {
	c, wantReplicated := startWithUncutCopy(t)
	c.wantOutput("was split into orders/1 and orders/2.*\nexit 1", "shard recover orders/0 --accept-data-loss")
	c.awaitOutput("exit 0", "shard recover orders/1 --accept-data-loss")
	c.awaitOutput(`orders/1 .*led.*\norders/2 .*no leader`, "shard ls orders")
	c.copies[0].start()
	c.awaitOutput("exit 0", "shard transfer orders/2 --to db2")
	wantReplicated()
	c.wantOutput("possible-loss +orders/1", "events --kind possible-loss")
}

func TestPartitionedRecoveryCutsLaggingCopy(t *testing.T) {
	c, wantReplicated := startWithUncutCopy(t)
	c.witness.kill()
	c.recoverWithout("db1,w1", "orders/1.*orders/2")
	wantReplicated()
	c.awaitOutput(`(?s)orders/2003.*exit 0`, "shard split orders/1 --key k2 --wait") // the lost nodes may have used IDs
	wantReplicated()
}

// The only nodes with data cannot cut it yet. Even if an operator accepts a loss, an empty copy must not replace it.
func TestPartitionedShardRecoverWaitsForFailingCut(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	c.killNode(2)
	c.wantAllKeys()
	for _, s := range c.storages[:2] {
		s.fault.Store(&storageFault{method: "Cut", before: refuseCall})
	}
	c.awaitOutput("exit 0", "shard split orders/0 --key m")
	c.awaitOutput(`(orders/[12] .*opening.*\n){2}`, "shard ls orders")
	mustDo(t, c.storages[2].Drop(t.Context(), 0))
	c.storages[2].fault.Store(&storageFault{method: "Follow", before: refuseCall}) // it must not copy orders/0 again
	c.procs[2].start()
	c.awaitOutput(`(?s)(active.*){3}`, "node ls")
	c.must("shard recover orders/1 --accept-data-loss")
	<-time.After(30 * time.Second) // the empty copy must not open an epoch meanwhile
	for _, s := range c.storages {
		s.fault.Store(nil)
	}
	c.wantAllKeys()
}
