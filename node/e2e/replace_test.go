package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/shards/replacement"
)

const (
	restoreCommand = "shard restore orders/0 --latest --option file=../backup.json"
	upgradeCommand = "shard upgrade orders/0 --bin-dir /opt/next"
)

// replacing is a cluster whose shard is restored and upgraded. A backup has only the key "backup", with its number.
type replacing struct {
	*witnessed
	admin   clusterpb.ClusterClient // of w1, which no fault hits
	backups int
}

// startReplacing starts w1 and three copies, or two copies with w1 as their witness. In the latter case, the databases
// are separate processes.
func startReplacing(t *testing.T, witness bool) *replacing {
	needMachines(t)
	c := &replacing{}
	if witness {
		c.witnessed = startWitnessedAgents(t, 2, "")
	} else {
		c.witnessed = &witnessed{sites: &sites{cluster: &cluster{t: t}, machines: machines{}}}
		c.addNode("w1", "d")
		c.copies = []*proc{c.addNode("db1", "a"), c.addNode("db2", "b"), c.addNode("db3", "c")}
		c.createGroup("")
		c.placeSys()
	}
	conn, err := grpc.NewClient(c.procs[0].addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	mustDo(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	c.admin = clusterpb.NewClusterClient(conn)
	c.lead(c.copies[0])
	c.wantWrites("at first", true)
	return c
}

// database returns the process with the data of a copy.
func (c *replacing) database(p *proc) *proc {
	if len(c.agents) == 0 {
		return p
	}
	return c.agents[slices.Index(c.copies, p)]
}

func (c *replacing) backupFile(p *proc) string {
	return filepath.Join(c.database(p).store, "backup.json")
}

// newBackup gives a new backup to some copies, and none to the others.
func (c *replacing) newBackup(on ...*proc) {
	c.backups++
	for _, p := range c.copies {
		mustDo(c.t, os.RemoveAll(c.backupFile(p)))
	}
	for _, p := range on {
		mustDo(c.t, os.WriteFile(c.backupFile(p), fmt.Appendf(nil, `{"backup": "%d"}`, c.backups), 0o600))
	}
}

func (c *replacing) lead(p *proc) {
	c.t.Helper()
	c.awaitOutput("exit 0", "shard transfer orders/0 --to "+p.name)
	c.awaitOutput(`led +`+p.name, "shard ls orders")
}

// placeSys moves the voters of `sys` to w1, db1 and db2, unless the cluster has no other node.
func (c *replacing) placeSys() {
	c.t.Helper()
	if len(c.procs) > 3 {
		c.awaitOutput("exit 0", fmt.Sprintf("range move --range %s --to w1,db1,db2 --wait", base.RangeSys))
	}
}

// driveOn makes a node the leader of `sys`, which drives operations.
func (c *replacing) driveOn(p *proc) {
	c.t.Helper()
	c.awaitOutput("exit 0", fmt.Sprintf("range transfer --range %s --to %s", base.RangeSys, p.name))
}

// begin starts an operation, and returns its ID.
func (c *replacing) begin(kind string) uint64 {
	c.t.Helper()
	options := map[string]string{"latest": "true", "file": "../backup.json"}
	req := &clusterpb.ReplaceShardDataRequest{Group: "orders", Kind: kind, Options: options}
	resp, err := c.admin.ReplaceShardData(c.t.Context(), req)
	mustDo(c.t, err)
	return resp.Operation.OpId
}

// awaitStep returns an operation when it is at a step, or has ended.
func (c *replacing) awaitStep(id uint64, step metapb.ReplacementStep) (op *metapb.Operation) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), 10*time.Minute)
	defer cancel()
	for ; ctx.Err() == nil; <-time.After(100 * time.Millisecond) {
		stream, err := c.admin.WatchOperation(ctx, &clusterpb.WatchOperationRequest{OpId: id})
		for resp := new(clusterpb.WatchOperationResponse); err == nil; {
			if resp, err = stream.Recv(); err != nil {
				break
			}
			op = resp.Operation
			if !operation.Active(op) || op.Replacement.Step == step {
				return op
			}
		}
	}
	c.t.Fatalf("the operation is stuck: %v\n%s", op, c.cairn("shard", "show", "orders/0"))
	return nil
}

func (c *replacing) awaitEnd(id uint64) *metapb.Operation { return c.awaitStep(id, 0) }

// wantRestored checks that the shard has the latest backup, and nothing else.
func (c *replacing) wantRestored() {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	result, err := c.kv.Do(ctx, 0, &kvpb.Txn{ReadFrom: []byte("a"), ReadTo: []byte("z")})
	mustDo(c.t, err)
	if items := result.Items; len(items) != 1 || string(items[0].Value) != fmt.Sprint(c.backups) {
		c.t.Fatalf("got the items %v, want only backup %d", items, c.backups)
	}
	c.acked = nil
}

// onEachLeader lets each copy lead, db1 last, and runs a check.
func (c *replacing) onEachLeader(check func()) {
	c.t.Helper()
	for _, p := range slices.Backward(c.copies) {
		c.lead(p)
		check()
	}
}

// whileWriting runs f while a client writes.
func (c *replacing) whileWriting(f func()) {
	ctx, stop := context.WithCancel(c.t.Context())
	done := make(chan struct{})
	defer func() { stop(); <-done }()
	go func() {
		defer close(done)
		for pause := time.Millisecond; ctx.Err() == nil; pause += pause / 8 { // most writes race with the steps
			c.put(time.Second)
			<-time.After(pause)
		}
	}()
	f()
}

// replaceFault hits a node during a step.
type replaceFault struct {
	name   string
	inject func(c *replacing, p *proc)
	lasts  time.Duration
}

var replaceFaults = []replaceFault{
	{"crashes", func(_ *replacing, p *proc) { p.kill() }, time.Second},
	{"loses power", func(c *replacing, p *proc) { c.machines[p].LosePower() }, 25 * time.Second},
	{"loses its data", func(c *replacing, p *proc) { c.loseData(c.database(p)) }, time.Second},
	{"is cut off", func(c *replacing, p *proc) {
		c.cut([]*proc{p}, slices.DeleteFunc(slices.Clone(c.procs), func(q *proc) bool { return q == p }))
	}, 25 * time.Second},
}

// survivesFaults injects each fault at each step. It hits the node that drives the operation, which is alternately the
// shard's leader and a standby. The next seed swaps the two.
func (c *replacing) survivesFaults(kind string) {
	outcomes := map[string]int{}
	for i, step := range []metapb.ReplacementStep{
		replacement.Prepare, replacement.Stop, replacement.Complete, replacement.Switch, replacement.Finish,
	} {
		for j, fault := range replaceFaults {
			victim := c.copies[(i+j+int(*seed))%2]
			c.placeSys() // the absences of a victim add up, so Cairn may have replaced its voter
			c.driveOn(victim)
			c.newBackup(c.copies...)
			op := c.runWithFault(kind, step, fault, victim)
			c.t.Logf("%s %s while %s: %s", victim.name, fault.name, replacement.Stage(&metapb.Replacement{Step: step}),
				op.Outcome)
			outcomes[operation.State(op.State)]++
			switched := c.descriptor().Shard.Lineage.GetId() == op.Replacement.Id
			if switched != (op.State == metapb.OperationState_OPERATION_STATE_DONE) {
				c.t.Fatalf("the shard has switched: %t, but the operation is %v", switched, op)
			}
			if switched && kind == "restore" {
				c.onEachLeader(c.wantRestored)
			} else {
				c.onEachLeader(c.wantNoLoss)
			}
			c.wantWrites("afterwards", true)
		}
	}
	if outcomes["done"] == 0 || kind == "upgrade" && outcomes["failed"] == 0 {
		c.t.Errorf("got the outcomes %v, want that some operations switch, and that some upgrades go back", outcomes)
	}
}

func (c *replacing) runWithFault(
	kind string, step metapb.ReplacementStep, fault replaceFault, victim *proc,
) (op *metapb.Operation) {
	run := func() {
		op = c.awaitStep(c.begin(kind), step)
		if !operation.Active(op) {
			c.t.Fatalf("the operation has ended before the fault at %s: %v", step, op)
		}
		fault.inject(c, victim)
		<-time.After(fault.lasts)
		c.endFaults()
		op = c.awaitEnd(op.OpId)
	}
	if kind == "upgrade" {
		c.whileWriting(run)
	} else {
		run()
	}
	return op
}

func TestRestoreSurvivesFaults(t *testing.T) {
	startReplacing(t, false /* witness */).survivesFaults("restore")
}
func TestShardUpgradeSurvivesFaults(t *testing.T) {
	startReplacing(t, false /* witness */).survivesFaults("upgrade")
}

func TestWitnessedRestoreSurvivesFaults(t *testing.T) {
	startReplacing(t, true /* witness */).survivesFaults("restore")
}
func TestWitnessedUpgradeSurvivesFaults(t *testing.T) {
	startReplacing(t, true /* witness */).survivesFaults("upgrade")
}

func TestRestoreAndUpgradeCommands(t *testing.T) {
	c := startReplacing(t, false /* witness */)
	before := c.descriptor()
	c.wantOutput("(?s)exactly one of.*exit 2", "shard restore orders/0")
	c.wantOutput("(?s)time zone.*exit 2", "shard restore orders/0 --to-time 2026-03-01T14:05:00")
	c.wantOutput("no shard orders/1", "shard restore orders/1 --latest")
	c.wantOutput("db1: .*backup.json.*nothing was changed", restoreCommand)
	c.newBackup(c.copies...)
	mustDo(t, os.WriteFile(c.backupFile(c.copies[2]), []byte("{}"), 0o600))
	c.wantOutput("db3: .*differs.*nothing was changed", restoreCommand)
	c.newBackup(c.copies...)
	c.wantOutput("(?s)would start: restore orders/0.*first on db1.*way back ends.*exit 0", restoreCommand+" --dry-run")
	if after := c.descriptor(); !desc.Equal(before, after) {
		t.Errorf("got %v after refusals and a dry run, want %v", after, before)
	}
	pause := c.longestPause(func() { c.wantOutput("(?s)serves the new data.*exit 0", upgradeCommand+" --wait") })
	wantWithin(t, "an upgrade", pause, time.Second)
	c.wantOutput(`led +db1`, "shard ls orders")
	c.wantNoLoss()
	c.wantOutput("(?s)serves the new data.*exit 0", restoreCommand+" --wait")
	c.onEachLeader(c.wantRestored)
	c.wantOutput("(?s)stopping the shard.*way back ends.*first leader of the restored", "events --all --shard orders/0")
	c.wantOutput("exit 0", "shard pause orders/0")
	c.wantOutput("shard resume", upgradeCommand)
}

func TestRestoreIsCancelledUntilItSwitches(t *testing.T) {
	c := startReplacing(t, false /* witness */)
	for _, step := range []metapb.ReplacementStep{replacement.Prepare, replacement.Stop, replacement.Switch} {
		c.driveOn(c.procs[0])
		c.newBackup(c.copies...)
		epoch := c.descriptor().ShardLeader.Epoch
		id := c.awaitStep(c.begin("restore"), step).OpId
		c.copies[2].kill() // it holds up the operation, and misses its end
		if step == replacement.Switch {
			c.wantOutput("cannot go back|has ended|is done", fmt.Sprint("op cancel ", id))
			c.awaitEnd(id)
			c.endFaults()
			c.onEachLeader(c.wantRestored)
			return
		}
		c.wantOutput("already in progress", restoreCommand)
		c.wantOutput("is active", upgradeCommand)
		if step == replacement.Stop {
			c.awaitOutput("stopped", "shard ls orders")
			c.wantOutput("only be paused before", fmt.Sprint("op pause ", id))
		}
		c.wantOutput("exit 0", fmt.Sprint("op cancel ", id))
		c.wantOutput("(?s)keeps its data.*exit 4", fmt.Sprint("op show --wait ", id))
		c.wantWrites("after the cancellation", true)
		if got := c.descriptor().ShardLeader.Epoch; step == replacement.Prepare && got != epoch {
			t.Errorf("got epoch %d, want the leader to continue at %d", got, epoch)
		}
		c.endFaults()
		c.onEachLeader(c.wantNoLoss)
	}
}

func TestRestoreAndUpgradeReachObserversAndNewCopies(t *testing.T) {
	c := startReplacing(t, false /* witness */)
	c.copies = append(c.copies, c.addNode("db4", "e"))
	c.awaitOutput("exit 0", "policy set --keyspace orders observers=1")
	c.awaitOutput(`db4\(observer`, "shard ls orders")
	c.newBackup(c.copies...)
	c.wantOutput("exit 0", restoreCommand+" --wait")
	if got := c.descriptor().Shard.Lineage.GetPrepared(); len(got) != 4 {
		t.Errorf("got the prepared replicas %v, want the voters and the observer", got)
	}
	c.copies[3].kill()
	c.wantOutput("(?s)db4: .*will copy the new data.*exit 0", upgradeCommand+" --wait")
	c.endFaults()
	c.copies = append(c.copies, c.addNode("db5", "f"))
	c.awaitOutput("exit 0", "policy set --keyspace orders observers=0 replicas=5")
	c.onEachLeader(c.wantRestored)
}

// The copies without the restored data are a majority with each other, or with the witness.
func (c *replacing) neverServesFormerData() {
	source := c.copies[0]
	c.driveOn(c.procs[0])
	c.newBackup(source)
	id := c.awaitStep(c.begin("restore"), replacement.Switch).OpId
	source.kill()
	c.wantWrites("without the only restored copy", false)
	source.start()
	c.awaitEnd(id)
	c.onEachLeader(c.wantRestored)

	// A leader that was down during the whole restore.
	c.wantWrites("before the second restore", true)
	source.kill()
	c.newBackup(c.copies...)
	c.wantOutput("(?s)db1: .*will copy the new data.*exit 0", restoreCommand+" --wait")
	source.start()
	c.onEachLeader(c.wantRestored)

	// No copy has any data.
	for _, p := range c.copies {
		c.database(p).kill()
		mustDo(c.t, os.RemoveAll(filepath.Join(c.database(p).store, "data")))
	}
	c.endFaults()
	c.wantWrites("without data", false)
	c.newBackup(c.copies...)
	c.wantOutput("exit 0", restoreCommand+" --wait")
	c.onEachLeader(c.wantRestored)
}

func TestRestoreNeverServesFormerData(t *testing.T) {
	startReplacing(t, false /* witness */).neverServesFormerData()
}
func TestWitnessedRestoreNeverServesFormerData(t *testing.T) {
	startReplacing(t, true /* witness */).neverServesFormerData()
}

// recoverInDoubt loses all nodes but db1, which has completed the new data of a restore, and has missed the switch.
func recoverInDoubt(t *testing.T, choice, wantPlan string) *replacing {
	c := startReplacing(t, false /* witness */)
	survivor := c.copies[0]
	for r := 1; r <= 4; r++ {
		c.awaitOutput("exit 0", fmt.Sprintf("range move --range r%d --to w1,db1,db2 --wait", r))
	}
	c.driveOn(c.procs[0])
	c.newBackup(c.copies...)
	id := c.awaitStep(c.begin("restore"), replacement.Switch).OpId
	survivor.kill()
	c.awaitEnd(id)
	c.wantRestored()
	for _, p := range []*proc{c.procs[0], c.copies[1], c.copies[2]} {
		p.kill()
	}
	survivor.start()
	<-time.After(10 * time.Second) // a plan is outdated unless the survivor has noticed the outage
	c.awaitOutput("(?s)FINISHES a restore.*plan was not written.*exit 2",
		"recover plan "+filepath.Join(t.TempDir(), "plan")+" --lost w1,db2,db3")
	c.recoverWithout("w1,db2,db3 --in-doubt "+choice, wantPlan)
	return c
}

func TestRecoveryFinishesRestoreInDoubt(t *testing.T) {
	c := recoverInDoubt(t, "finish", "FINISHES a restore")
	c.wantRestored()
	c.wantWrites("after the recovery", true)
	c.awaitOutput(`db1 +orders/\S+ +orders/0`, "shard kept ls") // the former data
}

func TestRecoveryUndoesRestoreInDoubtIfAsked(t *testing.T) {
	c := recoverInDoubt(t, "undo", "UNDO a restore")
	c.acked = []string{"k0"} // from before the restore
	c.wantNoLoss()
	c.wantWrites("after the recovery", true)
}
