package e2e

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/kv/engine"
)

// stampTime is how long after a write its stamp has reached the claim, the store and the other nodes.
const stampTime = 5 * time.Second

// snapshot copies a directory of a running node at one moment. restore puts the copy back while the node is down.
func (c *witnessed) snapshot(dir string) (restore func()) {
	saved := filepath.Join(c.t.TempDir(), "snapshot")
	mustDo(c.t, filepath.WalkDir(dir, func(path string, e os.DirEntry, err error) error {
		target := filepath.Join(saved, path[len(dir):])
		switch {
		case err != nil:
			return err
		case e.IsDir():
			return os.Mkdir(target, 0o700)
		case !e.Type().IsRegular() || e.Name() == engine.ReserveFile:
			return nil
		}
		content, err := os.ReadFile(path)
		return errors.Join(err, os.WriteFile(target, content, 0o600))
	}))
	return func() { mustDo(c.t, errors.Join(os.RemoveAll(dir), os.Rename(saved, dir))) }
}

// rollBackSecondCopy lets only db1 and db2 acknowledge a write. It then kills both, and restarts db2 on older data.
func (c *witnessed) rollBackSecondCopy() {
	c.wantWrites("before the snapshot", true)
	restore := c.snapshot(filepath.Join(c.copies[1].store, "data"))
	<-time.After(stampTime)
	for _, p := range c.copies[2:] {
		p.kill()
	}
	c.wantWrites("after the snapshot", true)
	<-time.After(stampTime)
	c.copies[0].kill()
	c.copies[1].kill()
	restore()
	for _, p := range c.copies[1:] {
		p.start()
	}
}

func TestRolledBackCopyCompletesNoMajority(t *testing.T) { startMajority(t, 3).survivesRollback() }

func TestRolledBackCopyInSyncDoesNotLead(t *testing.T) { startWitnessed(t, 2, "").survivesRollback() }

// survivesRollback checks that the shard waits for db1, and that db2 counts again once it has caught up.
func (c *witnessed) survivesRollback() {
	c.rollBackSecondCopy()
	c.wantWrites("no running copy has the last write", false)
	c.awaitOutput("db2 .*older than what the copy has acknowledged", "events --kind copy-lost")
	c.awaitOutput("older than what the copy has acknowledged", "status")

	c.copies[0].start()
	c.wantWrites("the last write is back", true)
	c.awaitOutput("No problems found", "status")
	if c.witness != nil {
		c.awaitInSync(2)
	}
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	c.copies[0].kill()
	c.wantWrites("the copy has caught up", true)
	c.wantNoLoss()
}

func TestRolledBackCopyLeadsIfLossIsAccepted(t *testing.T) {
	c := startWitnessed(t, 2, "")
	c.rollBackSecondCopy()
	c.wantWrites("no running copy has the last write", false)
	c.awaitOutput("exit 0", recoverShard)
	c.wantWrites("after the recovery", true)
	c.awaitOutput("db2 .*older than what the copy has acknowledged", "events --kind possible-loss")
	c.copies[1].kill()
	c.copies[1].start()
	c.wantWrites("after a restart", true)
}

// The node has not restarted since the snapshot, so only the stamp of its store shows that the snapshot is old.
func TestSnapshotOfRunningMachineIsRefused(t *testing.T) {
	c := startWitnessed(t, 2, "")
	restore := c.snapshot(c.copies[1].store)
	c.wantWrites("after the snapshot", true)
	<-time.After(stampTime)
	c.copies[0].kill()
	c.copies[1].kill()
	restore()
	c.copies[1].start()
	c.wantWrites("no running copy has the last write", false)
	mustDo(t, c.copies[1].printed(0, "the store was copied during start 1"))
	c.copies[0].start()
	c.wantWrites("the last write is back", true)
	c.wantNoLoss()
}

// A loss of power discards the stamps that were not synced, in any combination.
func TestLossOfPowerIsNoRollback(t *testing.T) {
	c := startWitnessedAgents(t, 2, "")
	for round := range 12 {
		for range 10 + round {
			c.put(time.Second)
			<-time.After(130 * time.Millisecond)
		}
		for _, p := range c.procs[round%3:] {
			c.machines[p].LosePower()
		}
		<-time.After(time.Second)
		c.endFaults()
		c.wantWrites("after a loss of power", true)
	}
	c.heal()
	c.wantNoLoss()
	if err := c.output("older than", "events --kind copy-lost"); err == nil {
		t.Errorf("a copy counts as rolled back:\n%s", c.cairn("events", "--kind", "copy-lost"))
	}
}

// writeFor writes for a while, and returns the duration of the last write.
func (c *witnessed) writeFor(d time.Duration) (last time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); <-time.After(100 * time.Millisecond) {
		began := time.Now()
		if !c.put(5 * time.Second) {
			c.t.Fatal("a write has failed")
		}
		last = time.Since(began)
	}
	return last
}

func TestStandbyWithSlowDiskLeavesSet(t *testing.T) {
	const delay = 220 * time.Millisecond
	c := startWitnessedAgents(t, 2, "")
	leader, standby := c.machines[c.copies[0]], c.machines[c.copies[1]]
	changes := func() int {
		return strings.Count(c.cairn("events", "--kind", "in-sync-changed"), "has left")
	}
	before := changes()
	leader.SlowDiskOf("shardkv", delay)
	standby.SlowDiskOf("shardkv", delay)
	c.writeFor(40 * time.Second)
	if got := changes() - before; got != 0 {
		t.Fatalf("the standby has left the set %d times, although both disks are slow", got)
	}

	leader.SlowDiskOf("shardkv", 0)
	if took := c.writeFor(20 * time.Second); took > delay/2 {
		t.Errorf("a write takes %s, want it not to wait for the standby", took)
	}
	c.writeFor(time.Minute)
	c.wantOutput("db2 has left the in-sync set: its disk is slow", "events --kind in-sync-changed")
	if got := changes() - before; got != 1 {
		t.Errorf("the standby has left the set %d times, want once", got)
	}

	standby.SlowDiskOf("shardkv", 0)
	c.writeFor(10 * time.Second)
	c.awaitInSync(2)
	c.wantNoLoss()
}
