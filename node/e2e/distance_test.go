package e2e

import (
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
	for _, from := range all {
		for _, to := range all {
			if from != to {
				from.LinkTo(to).Delay = roundTrip / 2
			}
		}
	}
	<-time.After(time.Minute) // of virtual time, in which the nodes measure their links and balance their leaders
	for _, p := range c.procs {
		client := c.client(p.addr)
		for _, key := range []string{"a", "h", "z"} { // the node looks up the keyspace and its ranges
			_, err := client.Get(in(t, "far"), key)
			mustDo(t, err)
		}
		txn, start := client.Txn(in(t, "far")), time.Now()
		_, err := txn.Then(clientv3.OpPut("a", ""), clientv3.OpPut("h", ""), clientv3.OpPut("z", "")).Commit()
		if took := time.Since(start); err != nil || took > limit {
			t.Errorf("at %s: got error %v after %s, want success within %s", p.addr, err, took, limit)
		}
	}
}
