package e2e

import (
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/meta/desc"
)

const waitsForFloor = `a failover to db\d would lose the writes from offset \d+ to \d+, which were made by \S+, ` +
	`and all later ones(?s:.*)cairn shard recover orders/0 --accept-data-loss`

// startAsync starts an asynchronous shard of three copies, which run in agents. db1 leads.
func startAsync(t *testing.T) *witnessed {
	c := startThreeCopies(t, "--replication async")
	c.resetAsync()
	return c
}

// resetAsync ends all faults, and makes db1 the leader of copies that have caught up.
func (c *witnessed) resetAsync() {
	c.t.Helper()
	c.endFaults()
	c.awaitGreen()
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	c.wantWrites("without a fault", true)
	c.awaitEqualCopies()
}

func (c *witnessed) cutFollowers() {
	c.cutReplication(c.copies[0], c.copies[1], true)
	c.cutReplication(c.copies[0], c.copies[2], true)
}

func TestStaleCopiesWaitForLeader(t *testing.T) {
	c := startAsync(t)
	leader, agent := c.copies[0], c.agents[0]
	before := c.descriptor()
	c.writeFor(30 * time.Second)
	if after := c.descriptor(); after.Generation != before.Generation {
		t.Errorf("a healthy shard: got %s, want no change of %s", desc.Format(after), desc.Format(before))
	}
	wantWait := func(when string) {
		t.Helper()
		c.wantWrites(when, false)
		for _, command := range []string{"status", "shard show orders/0", "shard why orders/0"} {
			c.awaitOutput(waitsForFloor, command)
		}
		c.endFaults()
		c.wantWrites("after the leader has returned", true)
		c.wantNoLoss()
		c.resetAsync()
	}

	c.cutFollowers()
	c.writeFor(25 * time.Second)
	c.wantOutput("only 1 of 3 copies work", "status")
	c.wantOutput(`(?s)lags by more than max_loss=10s.*lags by more`, "events --kind copy-stale")
	c.wantOutput("exit [1-9]", "node safe-to-stop db1")
	agent.kill()
	wantWait("after the leader's agent has died")

	<-time.After(10 * time.Minute) // the shard becomes idle
	c.cutFollowers()
	<-time.After(time.Minute)
	c.wantWrites("one write, followed by silence", true)
	<-time.After(18 * time.Second)
	c.machines[leader].LosePower()
	wantWait("after a single old write")

	c.copies[1].kill()
	c.writeFor(30 * time.Second)
	c.cutFollowers()
	c.writeFor(18 * time.Second)
	agent.kill()
	c.copies[1].start()
	wantWait("after the followers have failed one after the other")
}

func TestOperatorForcesFailoverToStaleCopy(t *testing.T) {
	c := startAsync(t)
	for _, force := range []string{
		"shard recover orders/0 --accept-data-loss", "policy set --keyspace orders max_loss=unlimited",
	} {
		replicated := slices.Clone(c.acked)
		c.cutFollowers()
		c.writeFor(20 * time.Second)
		c.copies[0].kill()
		<-time.After(time.Second) // the agent serves until its loan of the lease ends
		c.acked = replicated
		c.wantWrites("while only stale copies run", false)
		c.wantOutput(`at least the writes from offset \d+ to \d+`, "shard recover orders/0 --dry-run")
		c.awaitOutput("exit 0", force)
		c.wantWrites("after "+force, true)
		c.wantNoLoss()
		if d := c.descriptor(); d.Shard.Floor != nil && desc.IsBelowFloor(d, d.ShardLeader.Position) {
			t.Errorf("after %s: got %s, want the floor to end", force, desc.Format(d))
		}
		c.resetAsync()
	}
	c.wantOutput(`(?s)accepted the loss.*lags by more than max_loss.*asynchronous replication: the new leader lags`,
		"events --kind possible-loss")
}

func TestFloorDelaysNoFailoverToCurrentCopy(t *testing.T) {
	c := startAsync(t)
	c.cutReplication(c.copies[0], c.copies[2], true)
	c.writeFor(20 * time.Second)
	if d := c.descriptor(); d.Shard.Floor == nil {
		t.Fatalf("got %s, want a floor", desc.Format(d))
	}
	wantWithin(t, "failover beside a stale copy", c.longestPause(c.copies[0].kill), afterCrash)
	c.awaitLeader("db2")

	c.resetAsync()
	c.cutFollowers()
	wantWithin(t, "failover to copies that lag by less than max_loss", c.longestPause(c.copies[0].kill), afterCrash)
}

func TestBlockedLeaderIsNotDeposedForStaleCopy(t *testing.T) {
	c := startAsync(t)
	epoch := c.descriptor().ShardLeader.Epoch
	c.cutFollowers()
	c.writeFor(20 * time.Second)
	defer c.stallDatabase(c.copies[0])()
	<-time.After(2 * time.Minute)
	c.wantEpoch("while the other copies are stale", epoch)
	c.wantOutput(`(?s)lags by more than max_loss.*cairn policy set --keyspace orders max_loss=unlimited`, "status")
	c.awaitOutput("exit 0", "policy set --keyspace orders max_loss=unlimited")
	c.wantWrites("after the limit was lifted", true)
}
