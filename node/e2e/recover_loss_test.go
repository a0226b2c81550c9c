package e2e

import (
	"fmt"
	"testing"
	"time"
)

const recoverShard = "shard recover orders/0 --accept-data-loss"

// The database of the last good copy is down when the operator accepts the loss. It starts later.
func TestRecoverAsksCopyThatWasDownAgain(t *testing.T) {
	c := startWitnessedAgents(t, 2, "")
	c.wantWrites("two copies", true)
	c.agents[1].kill()
	c.wantWrites("the leader alone", true)
	c.loseData(c.agents[0])
	c.wantWrites("no copy in sync", false)
	c.awaitOutput("exit 0", recoverShard)
	c.wantWrites("no copy answers", false)
	c.agents[1].start()
	c.wantWrites("the copy has returned", true)
}

// The database that has every write is restarting when the operator accepts the loss.
func TestRecoverOutlastsRestartOfBestCopy(t *testing.T) {
	c := startWithStaleCopy(t)
	c.awaitOutput("exit 0", recoverShard)
	<-time.After(3 * time.Second) // the stale copy must not take over meanwhile
	c.agents[0].start()
	c.wantWrites("after the recovery", true)
	c.wantNoLoss()
}

// An observer has every write. The standby has been out of sync.
func TestRecoverContinuesFromObserver(t *testing.T) {
	c := startWitnessed(t, 2, "")
	c.addObserver()
	c.copies[1].kill()
	for range 100 {
		c.wantWrites("the leader alone", true)
	}
	c.awaitOutput(`db3 .*observer .*caught up`, "shard show orders/0")
	c.loseData(c.copies[0])
	c.copies[1].start()
	c.wantWrites("no copy in sync", false)
	c.awaitOutput("exit 0", recoverShard)
	c.wantWrites("after the recovery", true)
	c.wantNoLoss()
	c.awaitOutput(`db3 .*observer .*caught up`, "shard show orders/0")
	c.awaitInSync(2)
	c.wantNoLoss()
	c.awaitOutput("No problems found", "status")
}

// All voters of a group without witnesses have lost their data.
func TestRecoverOfMajorityContinuesFromObserver(t *testing.T) {
	c := startMajority(t, 3)
	observer := c.addObserver()
	for _, p := range c.copies {
		p.kill()
	}
	for _, p := range c.copies {
		c.loseData(p)
	}
	c.wantWrites("no voter has data", false)
	c.awaitOutput("exit 0", recoverShard)
	c.wantWrites("after the recovery", true)
	c.awaitOutput(observer+` .*observer .*caught up`, "shard show orders/0")
	c.wantNoLoss()
}

func TestFormerLeaderSetsDataAsideAfterRecover(t *testing.T) {
	c := startWithStaleCopy(t)
	c.awaitOutput(`db2 +copy +\d+:\d+ +unknown: any write after`, "shard recover orders/0 --dry-run")
	c.wantWrites("after a dry run", false)
	c.awaitOutput("exit 0", recoverShard)
	c.wantWrites("after the recovery", true)
	c.agents[0].start()
	c.awaitInSync(2)
	c.wantOutput(`db1 +orders/set-aside-0-`, "shard kept ls")
}

// A copy that was replaced while its machine was down is kept. A copy that has led since the recovery is not.
func TestReplacedLeaderKeepsDataAfterRecover(t *testing.T) {
	c := startWithStaleCopy(t)
	c.copies[0].kill()
	c.awaitOutput("exit 0", recoverShard)
	c.wantWrites("after the recovery", true)
	c.addNode("db3", "a")
	c.addNode("db4", "b")
	c.awaitOutput("exit 0", "shard move orders/0 --to db2,db3,w1 --wait")
	c.endFaults()
	c.awaitOutput("db1 .*recovered from another copy", "events --kind copy-set-aside")
	c.awaitOutput("exit 0", "shard move orders/0 --to db3,db4,w1 --wait")
	c.awaitOutput("db2 ", "events --kind copy-deleted")
}

// The former leader's copy never learns of the recovery, because its shard has ended when it returns.
func TestFormerLeaderKeepsDataAfterRecoverAndSplit(t *testing.T) {
	c := startWitnessed(t, 2, "--partition key")
	c.wantWrites("two copies", true)
	c.copies[1].kill()
	c.wantWrites("the leader alone", true)
	c.copies[0].kill()
	c.copies[1].start()
	c.awaitOutput("exit 0", recoverShard)
	c.wantWrites("after the recovery", true)
	c.awaitOutput("exit 0", "shard split orders/0 --key k5 --wait")
	c.copies[0].start()
	c.awaitOutput(`db1 +orders/set-aside-0-`, "shard kept ls")
	c.awaitOutput(`db1 .*caught up`, "shard show orders/1")
}

// startWithStaleCopy returns a cluster in which the database of db1 is down, and db2 lacks its last writes.
func startWithStaleCopy(t *testing.T) *witnessed {
	c := startWitnessedAgents(t, 2, "")
	c.wantWrites("two copies", true)
	c.agents[1].kill()
	c.wantWrites("the leader alone", true)
	c.wantWrites("the leader alone", true)
	c.agents[0].term()
	c.agents[1].start()
	c.wantWrites("a stale copy", false)
	return c
}

// addObserver starts a node in a new zone, and returns its name once it observes the shard.
func (c *witnessed) addObserver() string {
	c.wantWrites("before the observer", true)
	c.awaitOutput("exit 0", "policy set --keyspace orders constraints=-zone=far")
	name := c.addNode(fmt.Sprint("db", len(c.copies)+1), "far").name
	c.awaitOutput("exit 0", "policy set --keyspace orders observers=1 observer_constraints=+zone=far")
	c.awaitOutput(name+` .*observer .*caught up`, "shard show orders/0")
	return name
}

// The only copy with data crashes after the recovery has chosen it, before the lost copies have heard from it.
func TestRecoverOutlastsCrashOfChosenCopy(t *testing.T) {
	c := startLedByFirst(t, 3)
	c.awaitOutput(`(?s)(caught up.*){2}`, "shard show orders/0")
	for _, p := range c.procs {
		p.kill()
	}
	for _, s := range c.storages[1:] {
		mustDo(t, s.Drop(t.Context(), 0))
		s.fault.Store(&storageFault{method: "Follow", before: refuseCall})
	}
	for _, p := range c.procs {
		p.start()
	}
	c.awaitOutput("exit 0", recoverShard)
	c.awaitOutput("db1 +possible-loss", "events --kind possible-loss")
	c.procs[0].kill()
	c.procs[0].start()
	for _, s := range c.storages {
		s.fault.Store(nil)
	}
	c.wantAllKeys()
}
