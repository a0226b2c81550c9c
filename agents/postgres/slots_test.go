//go:build servers

package postgres_test

import (
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

const (
	sqlCreateSlot  = "select pg_create_logical_replication_slot('idle', 'test_decoding')"
	sqlCountSlots  = "select count(*) from pg_replication_slots where slot_name = 'idle'"
	sqlReadChanges = "select string_agg(substring(data from '''(.*)'''), ',') " +
		"from pg_logical_slot_peek_changes('idle', null, null)"
)

func withLogicalWAL(m *machine) { m.parameters["wal_level"] = "logical" }

//test:ci
func TestIdleSlotSurvivesRebuildAndDrill(t *testing.T) {
	c := startCluster(t, withLogicalWAL)
	c.Cairn("policy", "set", "balance=off")
	p := c.healthy()
	p.exec(sqlCreateSlot)
	p.writeSegments(2)
	for _, m := range c.others(p) {
		m.awaitValue(sqlCountSlots, "1")
	}
	for _, m := range c.others(c.healthy()) {
		c.Await("the rebuild", func() error { // it is refused in a moment in which the other standby lags
			_, err := c.Try("shard", "rebuild", "pg/0", "--wait", "--node", m.Name)
			return err
		})
	}
	c.Await("a drill that passes", func() error {
		_, err := c.Try("drill", "--yes", "--only", "switchover") // it is skipped while a standby lacks the slot
		return err
	})
	if got := c.healthy().exec(sqlReadChanges); got != "s,s" {
		t.Fatalf("changes after the drill: got %q, want s,s", got)
	}
	next := c.others(p)[0]
	c.transfer(next)
	if got := next.exec(sqlReadChanges); got != "s,s" {
		t.Errorf("changes on a rebuilt copy: got %q, want s,s", got)
	}
	for _, m := range c.others(next) {
		c.Await("the record of the slots", func() error {
			return rig.Contains(m.Read("pg/0/data/pg_replslot/cairn-slots.json"), "idle")
		})
	}
	next.exec("select pg_drop_replication_slot('idle')")
	for _, m := range c.machines {
		m.awaitValue(sqlCountSlots, "0")
	}
	if out := c.Cairn("events", "--kind", "possible-loss"); rig.Contains(out, "slot") == nil {
		t.Errorf("got events about a slot that was not lost:\n%s", out)
	}
}

// orphanSlot hands over to a standby that lacks a slot of the primary. The slot has the change "a".
func (c *cluster) orphanSlot() (old, next *machine) {
	c.Cairn("policy", "set", "balance=off")
	old = c.healthy()
	// The standbys need this lock for the restart that installs a slot.
	_, err := query(old.session(), "select pg_advisory_lock(hashtext('cairn-postgres restart'))")
	c.Must(err)
	old.exec(sqlCreateSlot, "insert into t values ('a')")
	c.wantFailure("drill --only switchover --dry-run", "logical slot idle")
	c.MayReportLoss()
	next = c.others(old)[0]
	c.Cairn("shard", "transfer", "pg/0", "--to", next.Name, "--force")
	c.healthy()
	c.AwaitOutput("events --kind possible-loss", "logical slot idle")
	c.awaitProblem("the primary lacks logical slot idle", "cairn shard transfer")
	return old, next
}

// Many consumers create a missing slot by themselves.
func TestOrphanedSlotIsNotAdvancedToNewSlotOfItsName(t *testing.T) {
	c := startCluster(t, withLogicalWAL)
	old, next := c.orphanSlot()
	next.exec(sqlCreateSlot, "insert into t values ('b')")
	next.exec("select pg_create_logical_replication_slot('later', 'test_decoding')")
	old.awaitValue("select count(*) from pg_replication_slots where slot_name = 'later'", "1") // it has seen both
	c.awaitProblem("the primary lacks logical slot idle")
	c.transfer(old)
	if got := old.exec(sqlReadChanges); got != "a,b" {
		t.Errorf("changes after the return: got %q, want a,b", got)
	}
}

func TestSlotThatRewindRemovesIsReported(t *testing.T) {
	c := startCluster(t, withLogicalWAL)
	old := c.healthy()
	c.MayReportLoss()
	old.diverge(sqlCreateSlot, "select pg_create_physical_replication_slot('barman', true)")
	old.Kill()
	c.successor(old)
	old.start()
	c.awaitRows("")
	c.AwaitOutput("events --kind possible-loss", "logical slot idle", "physical slot barman")
}
