package e2e

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
)

// These tests give a drill the faults that it exists to find. agents/postgres tests it with real backups.

// drillFault may change the answer of a node's database to a step of a drill, or replace it by an error.
type drillFault func(node *proc, call shard.DrillCall, answer *shard.DrillAnswer) error

// Drill adds an archive to the sample database: a restore yields the rows that were last read.
func (db archivingDB) Drill(ctx context.Context, call shard.DrillCall) (shard.DrillAnswer, error) {
	answer, err := db.DB.Drill(ctx, call)
	c := db.cluster
	var fault drillFault
	c.locked(func() {
		fault = c.drillFault
		switch call.Step {
		case shard.DrillRead:
			c.archivedRows = slices.Clone(answer.Rows)
		case shard.DrillCheck, shard.DrillRestore:
			answer = shard.DrillAnswer{Done: true, Backup: "b1", Rows: c.archivedRows}
		}
	})
	if err == nil && fault != nil {
		err = fault(db.node, call, &answer)
	}
	return answer, err
}

// atStep replaces the fault of all databases by one that affects one step.
func (c *backedUp) atStep(step shard.DrillStep, fault func(*proc, *shard.DrillAnswer) error) (repair func()) {
	c.locked(func() {
		c.drillFault = func(node *proc, call shard.DrillCall, answer *shard.DrillAnswer) error {
			if call.Step != step {
				return nil
			}
			return fault(node, answer)
		}
	})
	return func() { c.locked(func() { c.drillFault = nil }) }
}

func loseRow(_ *proc, answer *shard.DrillAnswer) error {
	answer.Rows = answer.Rows[1:]
	return nil
}

func wantMatch(t *testing.T, got, pattern string) {
	t.Helper()
	if !regexp.MustCompile(pattern).MatchString(got) {
		t.Errorf("got %s, want %#q", got, pattern)
	}
}

func startDrilled(t *testing.T, flags string) *backedUp {
	c := startBackedUp(t, 3, flags)
	c.wantOutput("exit 0", "policy set balance=off")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	c.awaitOutput("exit 0", "drill --dry-run")
	return c
}

func TestDrillTestsEachFollowerInTurn(t *testing.T) {
	c := startDrilled(t, "")
	c.wantOutput(`(?s)confirm with --yes.*exit 2`, "drill")
	var drills sync.WaitGroup
	outputs := make([]string, 2)
	for i := range outputs {
		drills.Go(func() {
			out, err := run(time.Minute, "drill", "--yes", "--host", c.procs[i].addr)
			outputs[i] = fmt.Sprint(out, err)
		})
	}
	drills.Wait()
	for _, follower := range []string{"db2", "db3"} {
		wantMatch(t, fmt.Sprint(outputs), `passed .* 0 +handed over from db1 to `+follower+` and back\nrestore +passed`)
	}
	c.wantOutput(`led +db1`, "shard show orders/0")
	c.wantOutput("OUTCOME_PASSED", "debug records drill")
	c.wantOutput("exit 0", "shard-group drop orders --yes-delete-all-of orders --force")
	c.wantOutput(`^\[\]`, "debug records drill -o json")
}

func TestDrillFindsLossesAndPauses(t *testing.T) {
	c := startDrilled(t, "witnesses=1 witness_constraints=+zone=z3")
	c.atStep(shard.DrillRead, loseRow)
	c.wantOutput(`(?s)failed.*but 1 of \d+ acknowledged rows are missing\nrestore +skipped.*exit 4`, "drill --yes")

	acceptsAt := sync.OnceValue(func() time.Time { return time.Now().Add(7 * time.Second) })
	c.atStep(shard.DrillWrite, func(node *proc, _ *shard.DrillAnswer) error {
		if node == c.procs[1] && time.Now().Before(acceptsAt()) {
			return errors.New("starting up")
		}
		return nil
	})
	c.wantOutput(`switchover +passed +[7-9][.\d]*s`, "drill --yes")

	c.atStep(shard.DrillWrite, func(node *proc, _ *shard.DrillAnswer) error {
		if node == c.procs[1] {
			return errors.New("read-only")
		}
		return nil
	})
	_, err := run(10*time.Minute, "drill", "--yes", "--host", c.procs[0].addr)
	wantMatch(t, fmt.Sprint(err), "the drill has failed")
	c.wantOutput("writes fail on db2: read-only", "status")
	c.wantOutput(`led +db1`, "shard show orders/0") // the drill must not leave the shard on the faulty copy
}

func TestDrillLeavesWeakShardAlone(t *testing.T) {
	c := startDrilled(t, "")
	repair := c.atStep(shard.DrillRestore, loseRow)
	c.wantOutput("exit 4", "drill --yes --only restore")
	repair()
	c.procs[2].kill()
	c.atStep(shard.DrillBegin, func(*proc, *shard.DrillAnswer) error {
		t.Error("the drill has started")
		return nil
	})
	c.wantOutput(`(?s)switchover +skipped.*db3 is behind.*restore +skipped.*exit 3`, "drill --yes")
	c.awaitOutput("the restore drill of orders/0 failed", "status")
}

func TestInterruptedDrillCleansUp(t *testing.T) {
	c := startDrilled(t, "")
	for _, steps := range [][2]shard.DrillStep{
		{shard.DrillRead, shard.DrillEnd}, {shard.DrillRestore, shard.DrillCancel},
	} {
		stuck, cleanUp := steps[0], steps[1]
		cleaned := make(chan struct{}, 2)
		c.locked(func() {
			c.drillFault = func(_ *proc, call shard.DrillCall, _ *shard.DrillAnswer) error {
				switch call.Step {
				case stuck:
					return errors.New("busy")
				case cleanUp:
					cleaned <- struct{}{}
				}
				return nil
			}
		})
		if _, err := run(30*time.Second, "drill", "--yes", "--host", c.procs[0].addr); err == nil {
			t.Fatalf("the drill has passed without step %d", stuck)
		}
		select {
		case <-cleaned:
		case <-time.After(5 * time.Second):
			t.Fatalf("after an interruption in step %d, step %d is missing", stuck, cleanUp)
		}
		c.awaitProblems(nil) // an interruption is no failure
	}
}

func TestDrillPassesOverFollowerThatMustNotLead(t *testing.T) {
	c := startDrilled(t, "never_lead=+zone=z2")
	for range 2 {
		c.awaitOutput(`passed .* to db3 and back`, "drill --yes --only switchover")
	}
}
