package e2e

import (
	"os"
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/policytable"
	"github.com/cairndb/cairn/meta/desc"
)

// modesPage is read before a simulation starts, whose machines do not have the repository.
var modesPage, errModesPage = os.ReadFile("../../docs/reference/modes.md")

// feature is a row of the table in modesPage. Each feature finds the shard on db1 to db3, and leaves it there.
type feature struct {
	name    string
	prepare func(*probed) // may be nil; it is skipped if the mode refuses the feature
	command string        // asks for the feature
	refusal string        // matches the reason, in each mode that refuses the command
	// verify checks the effect of the command, and undoes it.
	verify func(*probed)
}

func TestFeaturesOfMajorityMode(t *testing.T)     { checkFeatures(t, desc.ModeMajority) }
func TestFeaturesOfInSyncMode(t *testing.T)       { checkFeatures(t, desc.ModeInSync) }
func TestFeaturesOfAsyncMode(t *testing.T)        { checkFeatures(t, desc.ModeAsync) }
func TestFeaturesOfSelfElectingMode(t *testing.T) { checkFeatures(t, desc.ModeSelfElecting) }
func TestFeaturesOfDatalessMode(t *testing.T)     { checkFeatures(t, desc.ModeDataless) }

// checkFeatures holds a running group to its column in modesPage.
func checkFeatures(t *testing.T, mode desc.Mode) {
	mustDo(t, errModesPage)
	rows, all := policytable.Parse(string(modesPage), "Features"), features(mode)
	if len(rows) != 1+len(all) || !slices.Equal(rows[0][2:], desc.ModeNames()) {
		t.Fatalf("got the table %q, want %d features and the modes %q", rows, len(all), desc.ModeNames())
	}
	c, column := startProbed(t, mode, 4), slices.Index(rows[0], mode.String())
	for i, f := range all {
		t.Log(f.name)
		switch name, cell := rows[1+i][0], rows[1+i][column]; {
		case name != f.name:
			t.Fatalf("got the row %q, want %q", name, f.name)
		case cell == "refused" && f.refusal != "":
			c.wantOutput("(?s)("+f.refusal+").*exit 1", f.command)
		case cell == "yes":
			if f.prepare != nil {
				f.prepare(c)
			}
			c.awaitOutput("exit 0$", f.command)
			f.verify(c)
		default:
			t.Fatalf("%s: got the cell %q, want yes, or refused with a known reason", name, cell)
		}
		if i == 0 { // the first feature needs a different group
			c.placeGroup(3, "--replication "+mode.String())
		}
		c.wantService("after the feature " + f.name)
	}
}

func features(mode desc.Mode) []feature {
	split := feature{
		name:    "Split shards",
		command: "shard-group create orders --partition hash --shards 1 --wait --replication " + mode.String(),
		refusal: "cannot split its shards",
		verify: func(c *probed) {
			c.awaitOutput("exit 0", "shard split orders/0 --hex 80 --wait")
			// An attempt that a hand-over has cancelled uses up two numbers.
			c.wantOutput(`(?s)orders/[1-9]\d* +led.*orders/[1-9]\d* +led`, "shard ls orders")
			c.dropGroup()
		},
	}
	return slices.Concat([]feature{split}, featuresOfPlacement(), featuresOfOperation(), featuresOfRecovery())
}

func featuresOfPlacement() []feature {
	return []feature{{
		name:    "Move copies",
		command: "shard move orders/0 --to db2,db3,db4 --wait",
		verify: func(c *probed) {
			c.awaitCopies("db2", "db3", "db4")
			c.moveTo(c.copies...)
		},
	}, {
		name:    "Prefer leaders",
		command: "policy set orders leaders=+zone=z2",
		verify: func(c *probed) {
			c.awaitOutput("led +db2", "shard ls orders")
			c.must("policy set orders leaders=default")
		},
	}, {
		name:    "Forbid leaders",
		prepare: func(c *probed) { c.moveTo(c.copies...) },
		command: "policy set orders never_lead=+zone=z1",
		refusal: "never_lead does not apply",
		verify: func(c *probed) {
			c.awaitOutput("led +db[23]", "shard ls orders")
			c.must("policy set orders never_lead=default")
		},
	}, {
		name:    "Delay failovers",
		command: "policy set orders failover_after=20s",
		refusal: "failover_after does not apply",
		verify: func(c *probed) {
			c.moveTo(c.copies...)
			<-time.After(10 * time.Second) // until all nodes know the policy
			epoch := c.descriptor().ShardLeader.GetEpoch()
			pauseFor(10*time.Second, c.procs[0])
			if got := c.descriptor().ShardLeader; got.GetEpoch() != epoch && got.GetEndpoint() != "10.0.0.1:7500" {
				c.t.Errorf("got the leader %v, want still db1", got)
			}
			c.must("policy set orders failover_after=default")
		},
	}, {
		name:    "Witnesses",
		command: "policy set orders replicas=2 witnesses=1",
		refusal: "witnesses",
		verify: func(c *probed) {
			c.awaitOutput(`\ndb\d .*witness`, "shard show orders/0")
			c.must("policy set orders replicas=3 witnesses=0")
			c.awaitHealth(2)
			c.moveTo(c.copies...)
		},
	}, {
		name:    "Observers",
		command: "policy set orders observers=1 observer_constraints=+zone=z4",
		refusal: "observers does not apply",
		verify: func(c *probed) {
			c.awaitOutput(`db4 .*observer .*caught up`, "shard show orders/0")
			c.must("policy set orders observers=0 observer_constraints=default")
			c.awaitHealth(2)
		},
	}}
}

func featuresOfOperation() []feature {
	return []feature{{
		name:    "Rolling restarts",
		command: "restart --all --wait" + quick,
		verify: func(c *probed) {
			if n := c.nodesThatLogged("restarting for operation"); n != len(c.procs) {
				c.t.Errorf("got %d nodes that have restarted, want %d", n, len(c.procs))
			}
		},
	}, {
		name:    "Scheduled backups",
		command: "policy set orders full_backups=@daily",
		refusal: "has no backups",
		verify:  func(c *probed) { c.awaitOutput(`\d+ +full`, "shard backup ls orders/0") },
	}, {
		name:    "Restores and upgrades",
		command: "shard upgrade orders/0 --bin-dir /opt/next --wait",
		refusal: "has no data, or its database elects",
		verify: func(c *probed) {
			if c.descriptor().Shard.Replacement == nil {
				c.t.Error("the data was not replaced")
			}
		},
	}, {
		name:    "Drills",
		command: "drill orders/0 --only switchover --yes",
		refusal: "has no data, or its database elects",
		verify:  func(c *probed) { c.awaitOutput("DRILL_OUTCOME_PASSED", "debug records drill") },
	}}
}

func featuresOfRecovery() []feature {
	return []feature{{
		name:    "Report and replace a dead copy",
		prepare: func(c *probed) { c.moveTo(c.copies...) },
		command: "policy set replace_after=20s",
		verify: func(c *probed) {
			c.agents[2].kill()
			c.awaitOutput("(?s)orders.*exit [^0]", "status --check")
			c.awaitCopies("db1", "db2", "db4")
			c.agents[2].start()
			c.moveTo(c.copies...)
		},
	}, {
		name:    "Rebuild a copy",
		command: "shard rebuild orders/0 --node db3 --wait",
		refusal: "has no data",
		verify:  func(c *probed) { c.wantOutput("db3 +orders/set-aside-0-", "shard kept ls") },
	}, {
		name: "Recover a shard",
		prepare: func(c *probed) { // only an observer keeps the data
			c.must("policy set orders observers=1 observer_constraints=+zone=z4")
			c.awaitOutput(`db4 .*observer .*caught up`, "shard show orders/0")
			c.loseDataOf(0, 1, 2)
			c.wantWrites("no voter has data", false)
		},
		command: recoverShard,
		refusal: "is not waiting for lost copies",
		verify: func(c *probed) {
			c.wantService("after the recovery")
			c.awaitOutput(`db4 .*observer .*caught up`, "shard show orders/0")
			c.must("policy set orders observers=0 observer_constraints=default")
			c.awaitHealth(2)
		},
	}, {
		name: "Rediscover copies",
		prepare: func(c *probed) {
			c.loseStores(c.saveCluster(), c.procs[0])
			c.startAgain(c.procs...)
		},
		command: "shard-group rediscover orders --wait",
		verify:  func(c *probed) { c.moveTo(c.copies...) },
	}, {
		name:    "Recover the cluster",
		command: "status", // recoverFrom has the commands
		verify: func(c *probed) {
			for _, a := range c.agents[1:] {
				a.kill()
			}
			c.recoverFrom(c.procs[0])
		},
	}}
}
