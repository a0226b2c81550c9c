package e2e

import (
	"strings"
	"testing"
	"time"
)

func (c *witnessed) awaitLeader(pattern string) {
	c.t.Helper()
	c.awaitOutput(`orders/0 +led\S* +`+pattern, "shard ls orders")
}

// timesLed returns the number of epochs that a node has opened.
func (c *witnessed) timesLed(p *proc) (n int) {
	for line := range strings.Lines(c.cairn("events", "--shard", "orders/0", "--kind", "leader-changed")) {
		if fields := strings.Fields(line); len(fields) > 1 && fields[1] == p.name {
			n++
		}
	}
	return n
}

func TestNeverLeadWithMajority(t *testing.T) {
	c := startMajority(t, 3)
	banned, second, third := c.copies[0], c.copies[1], c.copies[2]
	c.wantOutput("exit 0", "policy set --keyspace orders never_lead=+zone=a")
	c.awaitLeader("db[23]")
	c.wantOutput("(?s)never_lead.*exit 1", "shard transfer orders/0 --to db1")
	before := c.timesLed(banned)
	for _, p := range []*proc{second, third} {
		c.awaitOutput("exit 0", "shard transfer orders/0 --to "+p.name)
		c.awaitEqualCopies()
		p.kill()
		c.wantWrites("after a failover", true)
		p.start()
	}
	if got := c.timesLed(banned) - before; got != 0 {
		t.Errorf("the banned copy has led %d times while another was safe", got)
	}

	c.awaitOutput("exit 0", "shard transfer orders/0 --to db2")
	c.awaitEqualCopies()
	c.cutReplication(second, third, true)
	c.wantWrites("that only the leader and the banned copy have", true)
	second.kill()
	start := time.Now()
	c.awaitLeader("db3")
	wantWithin(t, "failover by way of the banned copy", time.Since(start), 5*time.Second)
	c.wantNoLoss()
	if got := c.timesLed(banned) - before; got != 1 {
		t.Errorf("the banned copy has led %d times to pass on its write, want once", got)
	}
}

func TestNeverLeadWithWitness(t *testing.T) {
	c := startWitnessed(t, 2, "")
	leader := c.copies[0]
	c.wantOutput("exit 0", "policy set --keyspace orders never_lead=+zone=b")
	c.awaitOutput("(?s)never_lead.*exit 1", "shard transfer orders/0 --to db2 --dry-run")
	c.wantWrites("at first", true)

	c.loseData(leader)
	c.wantWrites("after the only allowed copy has lost its data", true)
	c.awaitLeader("db1")
	c.wantNoLoss()

	c.awaitInSync(2)
	leader.kill()
	c.wantWrites("while only the banned copy is up", false)
	c.awaitOutput("never_lead excludes all copies that are up", "shard show orders/0")
	c.wantOutput("exit 0", "policy set --keyspace orders never_lead=default")
	c.wantWrites("after the ban was lifted", true)
	c.wantNoLoss()
}
