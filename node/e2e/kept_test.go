package e2e

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestRebuildSetsCopyAsideUntilItIsDeleted(t *testing.T) {
	c := startLedByFirst(t, 4)
	c.wantOutput("db1 leads orders/0.*transfer.*\nexit 1", "shard rebuild orders/0 --node db1")
	c.wantOutput("has no data on db4.*\nexit 1", "shard rebuild orders/0 --node db4")
	c.awaitOutput("would be rebuilt\n+exit 0", "shard rebuild orders/0 --node db3 --dry-run")
	c.wantOutput("LOCATION\n+exit 0", "shard kept ls")
	c.whileWriting(func() { c.wantOutput("has been rebuilt\n+exit 0", "shard rebuild orders/0 --node db3 --wait") })
	c.wantOutput("db3 .*an operator has asked", "events --kind copy-set-aside")

	name := regexp.MustCompile(`orders/set-aside-\S+`).FindString(c.cairn("shard", "kept", "ls", "orders"))
	c.awaitOutput("KEPT: db3 has set aside .* of orders/0.*\n.*cairn shard kept rm "+name+" --node db3", "status")
	c.wantOutput("db2 keeps no orders/set-aside.*\nexit 1", "shard kept rm "+name+" --node db2")
	c.wantOutput("would delete .* on db3", "shard kept rm "+name+" --node db3 --dry-run")
	c.wantOutput("deleted .* on db3", "shard kept rm "+name+" --node db3")
	c.wantOutput("LOCATION\n+exit 0", "shard kept ls")
	c.wantThirdServes(0)

	c.wantOutput("incomplete: db1: the node does not answer\n+exit 1", "shard kept ls")
	c.must("shard transfer orders/0 --to db2")
	c.awaitOutput("writes to orders/0 would wait", "shard rebuild orders/0 --node db3 --dry-run")
}

func TestRecoveryNamesKeptDataOfFormerMember(t *testing.T) {
	c := startLedByFirst(t, 4)
	c.awaitOutput("has been rebuilt", "shard rebuild orders/0 --node db3 --wait")
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db2,db4 --wait")
	c.procs[3].kill() // the recovery will continue from its copy
	for _, i := range []int{0, 1} {
		c.procs[i].kill()
		mustDo(t, c.storages[i].Drop(t.Context(), 0))
	}
	for _, i := range []int{0, 1, 3} {
		c.procs[i].start()
	}
	const warning = `warning: db3 has set aside .* of orders/0 in .*set-aside-.*may have later writes`
	c.awaitOutput(warning, "shard recover orders/0 --dry-run")
	c.procs[2].kill()
	c.awaitOutput("may have set aside data .*no list from db3", "shard recover orders/0 --dry-run")
	c.procs[2].start()
	c.awaitOutput(warning, "shard recover orders/0 --dry-run")
	c.wantOutput("confirm with --accept-data-loss(?s:.*)exit 2", "shard recover orders/0")
	c.awaitOutput(warning, "shard recover orders/0 --dry-run") // the shard still has no leader

	kept := regexp.MustCompile(`db3 +orders/set-aside-.*`).FindString(c.cairn("shard", "kept", "ls", "orders"))
	c.wantOutput(warning, "shard recover orders/0 --accept-data-loss")
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db2,db3 --wait") // a new copy must not replace the kept one
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db2,db4 --wait") // nor must its removal delete it
	c.awaitCopies(2)
	if got := c.cairn("shard", "kept", "ls", "orders"); kept == "" || !strings.Contains(got, kept) {
		t.Errorf("got the kept data\n%s\nwant it to include %q", got, kept)
	}
}

// missSplits splits orders/0 into the shards 1, 3 and 4 while db3 is down. It returns the keys that db3 has.
func missSplits(t *testing.T, c *resharded) (held []string) {
	c.awaitOutput(`(?s)(caught up.*){2}`, "shard show orders/0")
	held = slices.Clone(c.acked)
	c.killNode(2)
	_, err := c.storages[2].Fence(t.Context(), 0, 1000)
	mustDo(t, err)
	c.wantAllKeys()
	c.must("shard split orders/0 --key h --wait")
	c.must("shard split orders/2 --key t --wait")
	return held
}

// wantKeys checks that a scan returns at least the given keys.
func (c *resharded) wantKeys(want []string) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*time.Minute)
	defer cancel()
	got := map[string]bool{}
	for item, err := range c.kv.Scan(ctx, "", "") {
		if err != nil {
			c.t.Fatalf("%v\n%s%s", err, c.cairn("shard", "ls", "orders"),
				c.cairn("events", "--all", "--group", "orders"))
		}
		got[string(item.Key)] = true
	}
	for _, key := range want {
		if !got[key] {
			c.t.Fatalf("the key %s is lost\n%s", key, c.cairn("events", "--all", "--group", "orders"))
		}
	}
}

// orders/4 has lost its data on db1 and db2. That must not keep db3 from the other shards, nor cost its old keys.
func TestOutdatedCopyIsSetAsideAndSalvaged(t *testing.T) {
	c := startLedByFirst(t, 3)
	held := missSplits(t, c)
	for i, s := range c.storages[:2] {
		c.procs[i].kill()
		mustDo(t, s.Drop(t.Context(), 4))
	}
	for _, p := range c.procs {
		p.start()
	}
	c.awaitOutput(`db3 +orders/set-aside-0-`, "shard kept ls")
	c.awaitCopies(2, 1, 3)
	c.awaitOutput("exit 0", "shard recover orders/4 --accept-data-loss")
	c.wantKeys(held)
	c.wantOutput("db3 .*from old data of orders/0", "events --kind possible-loss")
	for node := range c.storages {
		c.awaitCopies(node, 1, 3, 4)
	}
}

// All nodes with current copies are lost. The index has survived on db3, db4 and db5, and lists the shards.
func TestRecoveryUsesCopyThatMissedSeveralSplits(t *testing.T) {
	c := startLedByFirst(t, 5)
	for r := 1; r <= 4; r++ {
		c.awaitOutput("exit 0", fmt.Sprintf("range move --wait --range r%d --to db3,db4,db5", r))
	}
	held := missSplits(t, c)
	c.must("shard split orders/1 --key d --wait") // no shard is a half of orders/0 now
	c.awaitOutput("orders/6", "range ls --keyspace orders")
	c.procs[0].kill()
	c.procs[1].kill()
	c.procs[2].start()
	<-time.After(time.Minute) // the copy must not be dropped meanwhile
	c.recoverWithout("db1,db2", `(orders/[3-6] .*db3 .*copy of orders/0 lacks.*){4}`)
	c.wantKeys(held)
}

// The survivor has only the last shard, and the index is lost.
func TestRecoveryCreatesShardThatNoSurvivorKnows(t *testing.T) {
	c := startLedByFirst(t, 4)
	c.must("shard split orders/0 --key h --wait")
	c.must("shard split orders/2 --key t --wait")
	c.awaitOutput("exit 0", "shard move orders/4 --to db2,db3,db4 --wait")
	for r, nodes := range []string{"db2,db3,db4", "db1,db2,db3", "db2,db3,db4", "db2,db3,db4"} {
		c.awaitOutput("exit 0", fmt.Sprintf("range move --wait --range r%d --to %s", r+1, nodes))
	}
	for _, p := range c.procs[:3] {
		p.kill()
	}
	c.recoverWithout("db1,db2,db3", `orders/1\d{9} .*ALL DATA LOST`)
	c.awaitOutput(`(?s)orders/1\d{9} [^\n]*led.*exit 0`, "shard ls orders")
	invented := regexp.MustCompile(`orders/1\d{9}`).FindString(c.cairn("shard", "ls", "orders"))
	c.awaitOutput("exit 0", "shard split "+invented+" --key c --wait")
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	mustDo(t, c.kv.Put(ctx, "a", nil))
	c.wantKeys(append(slices.DeleteFunc(c.acked, func(key string) bool { return key < "t" }), "a"))
}
