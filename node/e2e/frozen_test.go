package e2e

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/raftgroup/support"
)

// A node whose store is frozen keeps the lease that it has lent, but Cairn's own ranges must not wait for that node.
func TestFrozenStoreKeepsOnlyLentLeases(t *testing.T) {
	needMachines(t)
	const freeze = 25 * time.Second
	c := startSites(t, 3, 1, true /* agents */)
	leader, others := c.stopBalancing()
	routes := c.shardMap(c.cairnClient(client.Config{}), "orders", "")
	<-time.After(time.Minute) // the idle ranges hibernate
	before := routes.Route(0)
	freezeStores := func(program string, procs ...*proc) {
		for _, p := range procs {
			c.machines[p].StallDiskOf(program)
		}
	}
	for _, frozen := range [][]*proc{{leader}, c.procs} {
		freezeStores("cairn", frozen...)
		thaw := time.After(freeze)
		if len(frozen) == 1 {
			<-time.After(defaultFailoverAfter + 2*time.Second)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, err := c.client(others[0].addr).Put(ctx, "key", "value")
			cancel()
			mustDo(t, err)
			c.awaitOutput("its disk has stalled", "status")
			c.wantNoTransferTo(leader, others[0])
		}
		<-thaw
		freezeStores("", frozen...)
		<-time.After(10 * time.Second)
		c.awaitOutput("exit 0", "status --wait")
		if got := routes.Route(0); got.Epoch != before.Epoch {
			t.Fatalf("%d frozen stores: got the epoch %d, want %d", len(frozen), got.Epoch, before.Epoch)
		}
	}

	freezeStores("cairn", leader)
	defer freezeStores("", leader)
	ctx, cancel := context.WithTimeout(t.Context(), support.FrozenDiskLimit+defaultFailoverAfter+2*time.Second)
	defer cancel()
	next, err := routes.Await(ctx, 0, before.Epoch)
	if err != nil || !slices.Contains(before.Copies, next.Leader) || next.Leader == before.Leader {
		t.Errorf("a store that stays frozen: got the leader %v and the error %v, want a failover", next.Leader, err)
	}
}

// wantNoTransferTo checks that a request to let a node lead the default keyspace causes no election.
func (c *sites) wantNoTransferTo(target, at *proc) {
	_, before := c.leaders(target)
	_, err := run(5*time.Second, "range", "transfer", "--range", "r4", "--to", target.name, "--host", at.addr)
	if _, after := c.leaders(target); err == nil || after != before {
		c.t.Errorf("got %d elections and the error %v, want no election and an error", after-before, err)
	}
}
