package e2e

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/linearizability/virtual"
	"github.com/cairndb/cairn/shard"
)

// afterHungDisk is the longest interruption of writes when the leader's disk hangs for good.
const afterHungDisk = shard.BusyPatience + 10*time.Second

// startThreeCopies starts the shard orders/0 without a witness. Its databases are separate processes, and db1 leads.
func startThreeCopies(t *testing.T, flags string) *witnessed {
	needMachines(t)
	c := &witnessed{sites: &sites{cluster: &cluster{t: t}, machines: machines{}}, sockets: shortDir(t)}
	c.copies = []*proc{c.addNode("db1", "a"), c.addNode("db2", "b"), c.addNode("db3", "c")}
	c.createGroup(flags)
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	c.wantWrites("at the start", true)
	return c
}

// stallDatabase makes the disks of some databases hang, and returns the function that ends this.
func (c *witnessed) stallDatabase(on ...*proc) (end func()) {
	for _, p := range on {
		c.machines[p].StallDiskOf("shardkv")
	}
	c.put(time.Second) // an idle database does not notice
	return func() {
		for _, p := range on {
			c.machines[p].StallDiskOf("")
		}
	}
}

func (c *witnessed) wantEpoch(when string, want uint64) {
	c.t.Helper()
	if got := c.descriptor().ShardLeader.Epoch; got != want {
		c.t.Fatalf("%s: got epoch %d, want %d", when, got, want)
	}
}

func TestHungDiskOfDatabaseCausesFailover(t *testing.T) {
	c := startWitnessedAgents(t, 2, "")
	epoch := c.descriptor().ShardLeader.Epoch
	end := c.stallDatabase(c.copies[0])
	<-time.After(24 * time.Second)
	end()
	c.wantWrites("after a stall of 25s", true)
	c.wantEpoch("after a stall of 25s", epoch)
	c.awaitOutput("No problems found", "status")

	began := time.Now()
	end = c.stallDatabase(c.copies[0])
	c.awaitOutput(`(?s)Cairn waits for another \d+s; a failover would end the leader's sessions, and lose no `+
		`acknowledged write.*cairn shard transfer orders/0 --to db2 --force`, "status")
	<-time.After(shard.BusyPatience - time.Since(began))
	c.wantWrites("the leader's disk hangs", true)
	wantWithin(t, "the leader's disk hangs", time.Since(began), afterHungDisk)
	c.awaitOutput("has not completed a write for over 5s", "status")
	end()
	c.awaitOutput("No problems found", "status")
	c.wantNoLoss()
}

// A hand-over waits for the leader's disk. Meanwhile the leader does not serve.
func TestHungDiskOfDatabaseCausesFailoverDuringHandOvers(t *testing.T) {
	c := startWitnessedAgents(t, 2, "")
	began := time.Now()
	end := c.stallDatabase(c.copies[0])
	c.awaitOutput("the leader has served no requests", "shard transfer orders/0 --to db2")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db2")
	wantWithin(t, "the leader's disk hangs", time.Since(began), afterHungDisk+5*time.Second)
	end()
	c.wantNoLoss()
}

func TestForcedTransferEndsWaitForBlockedLeader(t *testing.T) {
	startThreeCopies(t, "").forceFailover("lose no acknowledged write")
}

func TestForcedTransferEndsWaitForBlockedAsyncLeader(t *testing.T) {
	startThreeCopies(t, "--replication async").forceFailover("lose the writes that no other copy has received")
}

// forceFailover blocks the leader, and runs the command that the status prints.
func (c *witnessed) forceFailover(wantLoss string) {
	began := time.Now()
	end := c.stallDatabase(c.copies[0])
	defer end()
	c.awaitOutput(wantLoss, "status")
	command := regexp.MustCompile(`cairn (shard transfer .* --force)`).FindStringSubmatch(c.cairn("status"))
	if command == nil {
		c.t.Fatal("the status names no command that forces a failover")
	}
	c.wantOutput("exit 0", command[1])
	c.wantWrites("after the forced transfer", true)
	wantWithin(c.t, "the forced transfer", time.Since(began), shard.BusyPatience)
}

func TestSharedFaultCausesNoFailover(t *testing.T) {
	c := startThreeCopies(t, "")
	epoch := c.descriptor().ShardLeader.Epoch
	endOthers := c.stallDatabase(c.copies[1:]...)
	endLeader := c.stallDatabase(c.copies[0])
	c.awaitOutput("it stays, because no other copy could take over", "status")
	<-time.After(2 * time.Minute)
	endOthers()
	<-time.After(3 * time.Second)
	endLeader()
	c.wantWrites("after the stall", true)
	c.awaitOutput("No problems found", "status")
	c.wantEpoch("after the stall", epoch)
}

func TestFollowerWithClosedPortLosesElection(t *testing.T) {
	startThreeCopies(t, "").failOverPastClosedPorts()
}

func TestAsyncFollowerWithClosedPortLosesElection(t *testing.T) {
	startThreeCopies(t, "--replication async").failOverPastClosedPorts()
}

func TestInSyncFollowerWithClosedPortLosesElection(t *testing.T) {
	startWitnessed(t, 3, "").failOverPastClosedPorts()
}

// failOverPastClosedPorts closes the port of each follower in turn, and then ends the leader's machine. Nothing shows
// beforehand that the port is closed, because a follower connects to its leader.
func (c *witnessed) failOverPastClosedPorts() {
	for i, refuses := range []bool{false, false, true, true} {
		closed, open := c.copies[1+i%2], c.copies[2-i%2]
		rule := virtual.PortRule{Number: databasePort, Server: c.machines[closed].IP, Cut: true, Refuses: refuses}
		for _, other := range c.procs {
			if other != closed {
				c.machines[closed].LinkTo(c.machines[other]).Port = rule
			}
		}
		c.awaitOutput("exit 0", "shard transfer orders/0 --dry-run --to "+open.name) // it has caught up
		began := time.Now()
		c.machines[c.copies[0]].LosePower()
		c.wantWrites("the leader is gone", true)
		wantWithin(c.t, "the leader is gone", time.Since(began), 5*time.Second)
		if got := c.descriptor().ShardLeader.Endpoint; !strings.HasPrefix(got, c.machines[open].IP.String()) {
			c.t.Fatalf("got the leader %s, want %s", got, open.name)
		}
		c.wantNoLoss()
		c.endFaults()
		c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
		c.awaitOutput("primary on db1, 3 working copies", "status")
	}
}

// crashLeader restarts the database of the leader, and waits until all copies work again.
func (c *witnessed) crashLeader() {
	c.agents[c.leadingCopy()].kill()
	c.wantWrites("after a crash", true)
	c.endFaults()
	c.awaitOutput(`(?s)(caught up.*){2}`, "shard show orders/0")
}

// hangLeader stalls the disk of the leader's database, and returns how long the shard has accepted no write.
func (c *witnessed) hangLeader() time.Duration {
	began := time.Now()
	end := c.stallDatabase(c.copies[c.leadingCopy()])
	for !c.put(time.Second) && time.Since(began) < 15*time.Minute {
		<-time.After(100 * time.Millisecond)
	}
	outage := time.Since(began)
	end()
	c.awaitOutput("No problems found", "status")
	return outage
}

// leadingCopy returns the index of the leader in c.copies.
func (c *witnessed) leadingCopy() int {
	endpoint := c.descriptor().ShardLeader.Endpoint
	return slices.IndexFunc(c.copies, func(p *proc) bool {
		return strings.HasPrefix(endpoint, c.machines[p].IP.String()+":")
	})
}

func TestCrashesDoNotLengthenWaitForHungLeader(t *testing.T) {
	c := startThreeCopies(t, "")
	for range 4 {
		c.crashLeader()
	}
	if got := c.descriptor().ShardLeader.FailedEpochs; got < 3 {
		t.Fatalf("got %d failed epochs, want at least 3", got)
	}
	wantWithin(t, "the leader's disk hangs", c.hangLeader(), afterHungDisk)
}

// Each leader must know of the deposals of the others.
func TestFaultThatFollowsLeaderDoublesPatience(t *testing.T) {
	c := startThreeCopies(t, "")
	for i, times := range []time.Duration{1, 1, 2, 4} {
		want := times * shard.BusyPatience
		if got := c.hangLeader(); got < want || got > want+afterHungDisk-shard.BusyPatience {
			t.Fatalf("hang %d: got a failover after %s, want about %s", i+1, got, want)
		}
	}
}
