package e2e

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/linearizability/virtual"
)

// cutPortOf cuts the connections between the database on one machine and the other machines. Clients still reach it.
func (c *witnessed) cutPortOf(p *proc, refuses bool) {
	rule := virtual.PortRule{Number: databasePort, Cut: true, Refuses: refuses}
	for _, other := range c.procs {
		if other != p {
			c.machines[p].LinkTo(c.machines[other]).Port = rule
		}
	}
}

func (c *witnessed) leader() uint64 { return c.descriptor().ShardLeader.NodeId }

func TestLeaderWhosePortIsCutHandsOverToStandby(t *testing.T) {
	c := startWitnessed(t, 2, "")
	leader, standby, first := c.copies[0], c.copies[1], c.leader()
	for _, refuses := range []bool{false, true} {
		pause := c.longestPause(func() {
			c.cutPortOf(leader, refuses)
			<-time.After(afterSilence)
		})
		wantWithin(t, "the leader's port is cut", pause, afterSilence+afterCrash)
		if c.leader() == first {
			t.Fatalf("db1 still leads; the firewall refuses connections: %t", refuses)
		}
		c.wantNoLoss()
		c.awaitOutput("cannot connect to the port of this database", "status")
		c.heal()
		c.survives("the standby's port is cut", afterCrash, 1, func() { c.cutPortOf(standby, refuses) })
		c.survives("the witness reaches no database either", afterSilence, 1, func() {
			c.cutPortOf(c.witness, refuses)
			c.cutPortOf(standby, refuses)
		})
	}

	before := c.descriptor().ShardLeader.Epoch
	c.longestPause(func() {
		c.cutPortOf(leader, false /* refuses */)
		<-time.After(defaultFailoverAfter)
		c.endFaults()
	})
	if c.descriptor().ShardLeader.Epoch != before {
		t.Error("a cut that has lasted only for failover_after has ended the epoch")
	}
}

func TestLeaderOfMajorityWhosePortIsCutIsReplaced(t *testing.T) {
	c := startThreeCopies(t, "")
	c.cutPortOf(c.copies[0], false /* refuses */)
	c.wantWrites("the leader's port is cut", true)
	c.wantNoLoss()
	c.awaitOutput("cannot connect to the port of this database", "shard show orders/0")
	c.endFaults()
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	c.wantNoLoss()
}
