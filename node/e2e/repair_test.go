package e2e

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/desc"
)

var repairDecided = regexp.MustCompile(`orders/\d +decided: .*db[45] has (failed|been suspect)`)

// startRepairing starts nodes with separate databases, and puts all shards of orders on db1, db2 and db3.
func startRepairing(t *testing.T, nodes, shards int, replaceAfter time.Duration) *sites {
	c := startSites(t, nodes, shards, true /* agents */)
	c.wantOutput("exit 0", fmt.Sprint("policy set balance=off replace_after=", replaceAfter))
	for i := range shards {
		c.awaitOutput("exit 0", fmt.Sprintf("shard move orders/%d --to db1,db2,db3 --leader db1 --wait", i))
	}
	c.shardKV("put", "greeting", "hello")
	return c
}

// replicasOfOrders lists the replicas of each shard with their IDs, so that it differs after any attempt to move one.
func (c *cluster) replicasOfOrders() (layout string) {
	c.t.Helper()
	admin := clusterpb.NewClusterClient(dialRaw(c.t, c.alive()[0].addr))
	st, err := admin.Status(c.t.Context(), &clusterpb.StatusRequest{Ranges: true})
	mustDo(c.t, err)
	var shards []string
	for _, e := range st.Ranges {
		if d := e.Descriptor_; e.Keyspace == "orders" {
			line := fmt.Sprintf("shard %d, next replica %d:", desc.ShardNumber(d), d.NextReplicaId)
			for _, r := range d.Replicas {
				line += fmt.Sprintf(" %d@n%d", r.ReplicaId, r.NodeId)
			}
			shards = append(shards, line)
		}
	}
	if len(shards) == 0 {
		c.t.Fatal("the status lists no shard of orders")
	}
	slices.Sort(shards)
	return strings.Join(shards, "\n")
}

func (c *cluster) wantUnmoved(before string) {
	c.t.Helper()
	if got := c.replicasOfOrders(); got != before {
		c.t.Fatalf("replicas have moved: got\n%s\nwant\n%s\n%s", got, before, c.cairn("events", "--kind", "placement"))
	}
}

func (c *sites) wantGreeting() {
	c.t.Helper()
	if got := c.shardKV("get", "greeting"); got != "hello" {
		c.t.Errorf("got %q, want hello", got)
	}
}

func TestEarlierFailureDoesNotDelayNextRepair(t *testing.T) {
	c := startRepairing(t, 6, 6, 20*time.Second)
	c.procs[2].kill()
	c.awaitLayout("orders", "db1 db2 db6")
	c.procs[1].kill()
	start := time.Now()
	c.awaitLayout("orders", "db1 db5 db6")
	if took := time.Since(start); world != nil && took > time.Minute {
		t.Errorf("the second repair took %s, want it to need no trial", took)
	}
	c.wantGreeting()
}

func TestDeadDatabaseOnLiveNodeIsReplaced(t *testing.T) {
	c := startRepairing(t, 5, 6, time.Minute)
	before := c.replicasOfOrders()
	c.agents[2].kill()
	c.agents[3].kill() // a spare that must get no copy
	c.awaitOutput(`the copy on db3 is down \(the storage agent is not attached\)`, "shard why orders/0")
	if why := c.cairn("shard", "why", "orders/0"); strings.Contains(why, "well placed") {
		t.Errorf("a shard with a dead copy is well placed:\n%s", why)
	}
	<-time.After(30 * time.Second)
	c.wantUnmoved(before)
	c.awaitLayout("orders", "db1 db2 db5")
	events := c.cairn("events", "--kind", "placement")
	if regexp.MustCompile(`on db4.* is down`).MatchString(events) {
		t.Errorf("a repair has chosen an unfit node:\n%s", events)
	}
	c.agents[0].kill()
	c.wantGreeting()
}

func TestFlappingDatabaseIsReplaced(t *testing.T) {
	c := startRepairing(t, 4, 3, time.Minute)
	c.wantOutput("exit 0", "policy set balance=default")
	for range 6 {
		c.agents[2].kill()
		<-time.After(25 * time.Second)
		c.agents[2].start()
		<-time.After(5 * time.Second)
	}
	c.awaitLayout("orders", "db1 db2 db4")
	before := c.replicasOfOrders()
	for range 4 { // balancing must not move the copies back
		c.agents[2].kill()
		<-time.After(25 * time.Second)
		c.agents[2].start()
		<-time.After(10 * time.Second)
	}
	c.wantUnmoved(before)
	c.wantGreeting()
}

func TestTwoDeadMachinesOfFiveAreReplaced(t *testing.T) {
	c := startRepairing(t, 5, 6, 20*time.Second)
	for i := range 6 {
		to := []string{"db4,db2,db3", "db1,db5,db3"}[i%2]
		c.awaitOutput("exit 0", fmt.Sprintf("shard move orders/%d --to %s --leader db3 --wait", i, to))
	}
	c.procs[3].kill()
	c.procs[4].kill()
	c.awaitOutput("too many nodes fail at once", "events --kind placement")
	<-time.After(30 * time.Second)
	if events := c.cairn("events", "--kind", "placement"); len(repairDecided.FindAllString(events, -1)) != 1 {
		t.Errorf("want exactly one replacement while the trial runs, got:\n%s", events)
	}
	c.awaitLayout("orders", "db1 db2 db3")
	c.wantGreeting()
}

// The spares return first, and then a majority, so that a replacement of the last copy would be possible.
func TestVersionThatKillsAllDatabasesMovesNothing(t *testing.T) {
	c := startRepairing(t, 5, 6, time.Minute)
	before := c.replicasOfOrders()
	for _, database := range c.agents {
		database.kill()
	}
	<-time.After(5 * time.Minute)
	c.wantUnmoved(before)
	for _, i := range []int{3, 4, 0, 1, 2} {
		c.agents[i].start()
		<-time.After(45 * time.Second)
		c.wantUnmoved(before)
	}
	<-time.After(2 * time.Minute)
	c.wantUnmoved(before)
	c.wantOutput("LOCATION\n+exit 0", "shard kept ls")
	c.wantGreeting()
}

// refuseFollow makes the copy of db3 refuse to follow, until it has been set aside.
func (c *resharded) refuseFollow() {
	c.must("policy set replace_after=30s")
	c.storages[2].fault.Store(&storageFault{method: "Follow", before: func(ctx context.Context) error {
		if kept, err := c.storages[2].ListKept(ctx); err != nil || len(kept) > 0 {
			return err
		}
		return errors.New("the control file is corrupt")
	}})
	c.must("shard transfer orders/0 --to db2") // each copy gets a call of Follow
	c.awaitOutput(`the copy on db3 is down \(.*the control file is corrupt`, "shard why orders/0")
}

func TestCopyThatRefusesFollowIsReplaced(t *testing.T) {
	c := startLedByFirst(t, 4)
	c.refuseFollow()
	c.awaitLayout("orders", "db1 db2 db4")
	c.wantOutput("LOCATION\n+exit 0", "shard kept ls")
	c.killNode(1)
	c.wantAllKeys()
}

func TestCopyThatRefusesFollowIsRebuiltWithoutSpare(t *testing.T) {
	c := startLedByFirst(t, 3)
	c.refuseFollow()
	c.awaitOutput("done: rebuild the copy on db3", "events --kind placement")
	c.wantOutput("db3 .*the control file is corrupt", "events --kind copy-set-aside")
	c.wantOutput(`orders/set-aside-`, "shard kept ls")
	c.killNode(1)
	c.wantAllKeys()
}
