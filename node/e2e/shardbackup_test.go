package e2e

import (
	"context"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
)

// backedUp is a cluster with the shard orders/0. Its databases run in the test's process, as agents of real nodes, so
// that the test can watch and disturb their repository. agents/postgres tests a real backup tool.
type backedUp struct {
	*cluster
	// attempts receives each call of BackUp, which lasts until the test ends it.
	attempts chan *backupAttempt

	mu        sync.Mutex
	backups   []shard.Backup
	archive   shard.Archive
	listError error
	// listDelays has the time for which each node reads the repository.
	listDelays map[*proc]time.Duration

	archivedRows []uint64   // of a drill
	drillFault   drillFault // may be nil
}

type backupAttempt struct {
	shard.Backup
	ctx    context.Context
	node   *proc
	result chan error // capacity 1
}

// archivingDB is the sample database with a shard.Archiver.
type archivingDB struct {
	*shardkv.DB
	cluster *backedUp
	node    *proc
}

func (db archivingDB) BackUp(ctx context.Context, _ shard.ID, _ shard.Epoch, incremental bool) error {
	a := &backupAttempt{shard.Backup{Incremental: incremental, Started: time.Now()}, ctx, db.node, make(chan error, 1)}
	db.cluster.attempts <- a
	select {
	case err := <-a.result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (db archivingDB) ListBackups(ctx context.Context, _ shard.ID) (all []shard.Backup, err error) {
	var delay time.Duration
	db.cluster.locked(func() { delay = db.cluster.listDelays[db.node] })
	if delay > 0 {
		select {
		case <-time.After(delay):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	db.cluster.locked(func() { all, err = slices.Clone(db.cluster.backups), db.cluster.listError })
	return all, err
}

func (db archivingDB) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	all, err := db.DB.Status(ctx, ids...)
	for i := range all {
		db.cluster.locked(func() { all[i].Archive = new(db.cluster.archive) })
	}
	return all, err
}

// Replace accepts any restore, and never completes it.
func (archivingDB) Replace(_ context.Context, r shard.Replacement) (shard.Progress, error) {
	return shard.Progress{Done: r.Step == shard.StepCheck}, nil
}

// startBackedUp starts the nodes db1, db2, … in the zones z1, z2, …, and creates the group.
func startBackedUp(t *testing.T, nodes int, flags string) *backedUp {
	needMachines(t) // schedules take minutes
	c := &backedUp{cluster: &cluster{t: t}, attempts: make(chan *backupAttempt, 100)}
	c.archive.Repository = "vault"
	addrs, sockets := freeAddrs(t, nodes), shortDir(t)
	for i, addr := range addrs {
		name := fmt.Sprint("db", i+1)
		socket := filepath.Join(sockets, name)
		db, err := shardkv.Open(dataDir(t))
		mustDo(t, err)
		l, err := net.Listen("tcp", "127.0.0.1:0")
		mustDo(t, err)
		p := newProc(t, name, addr, "--name", name, "--locality", fmt.Sprint("zone=z", i+1),
			"--bootstrap-expect", fmt.Sprint(nodes), "--join", strings.Join(addrs, ","),
			"--agent", fmt.Sprintf("group=orders,socket=%s,endpoint=%s", socket, l.Addr()))
		served := make(chan error, 1)
		go func() { _ = db.Serve(l) }() // until Close
		go func() { served <- agent.Serve(t.Context(), socket, archivingDB{db, c, p}) }()
		t.Cleanup(func() { mustDo(t, errors.Join(<-served, db.Close())) })
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(3)
	c.awaitOutput(fmt.Sprintf(`(?s)(active.*){%d}`, nodes), "node ls")
	c.wantOutput("exit 0", "shard-group create orders --shards 1 --wait "+flags)
	return c
}

func (c *backedUp) locked(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

func (c *backedUp) awaitAttempt() *backupAttempt {
	c.t.Helper()
	select {
	case a := <-c.attempts:
		return a
	case <-time.After(2 * time.Minute):
		c.t.Fatalf("no backup has started:\n%s", c.cairn("shard", "show", "orders/0"))
		return nil
	}
}

// store puts the backup into the repository. The node does not learn of it.
func (c *backedUp) store(a *backupAttempt) {
	c.locked(func() {
		a.Name, a.Finished = fmt.Sprint("b", len(c.backups)+1), time.Now()
		c.backups = append(c.backups, a.Backup)
	})
}

func (c *backedUp) complete(a *backupAttempt) {
	c.store(a)
	a.result <- nil
}

// startBackup runs cairn shard backup create --wait through a node, and returns a function that checks its output.
func (c *backedUp) startBackup(via *proc) (wantOutput func(parts ...string)) {
	done := make(chan string, 1)
	go func() {
		out, err := run(5*time.Minute, "shard", "backup", "create", "orders/0", "--wait", "--host", via.addr)
		done <- fmt.Sprint(out, err)
	}()
	return func(parts ...string) {
		c.t.Helper()
		out := <-done
		for _, part := range parts {
			if !strings.Contains(out, part) {
				c.t.Errorf("cairn shard backup: got %q, want %q", out, part)
			}
		}
	}
}

func TestScheduledBackupsAreTakenOnce(t *testing.T) {
	startBackedUp(t, 3, "").disturbBackups()
}

func TestScheduledBackupsAreTakenOnceWithWitness(t *testing.T) {
	startBackedUp(t, 4, "witnesses=1 witness_constraints=+zone=z3 observers=1 observer_constraints=+zone=z4").
		disturbBackups()
}

// disturbBackups schedules a backup for each minute, and ends the leader's epoch during each: with every fault, and at
// every stage. Each minute must still have exactly one backup.
func (c *backedUp) disturbBackups() {
	handOver := func(p *proc) {
		c.awaitOutput("exit 0", "shard transfer orders/0 --to "+c.procs[(slices.Index(c.procs, p)+1)%2].name)
	}
	isolate := func(p *proc) {
		pauseFor(20*time.Second, slices.DeleteFunc(slices.Clone(c.procs), func(q *proc) bool { return q == p })...)
		handOver(p) // it may have won the election
	}
	faults := []func(*proc){
		func(p *proc) { p.kill(); p.start() },
		func(p *proc) { pauseFor(10*time.Second, p) },
		handOver,
		isolate,
	}
	c.cairn("policy", "set", "--keyspace", "orders", "full_backups=*/4 * * * *", "incremental_backups=* * * * *")
	first := c.awaitAttempt()
	c.complete(first)
	minute := first.Finished.Truncate(time.Minute)
	awaitScheduled := func(when string) *backupAttempt {
		a, incremental := c.awaitAttempt(), minute.Minute()%4 != 0
		if !a.Started.Truncate(time.Minute).Equal(minute) || a.Incremental != incremental {
			c.t.Fatalf("%s: got %+v, want a backup in the minute %s, incremental=%t",
				when, a.Backup, minute, incremental)
		}
		return a
	}
	for i, fault := range faults {
		for _, stage := range []string{"interrupted", "stored before the fault", "stored after the fault"} {
			when := fmt.Sprintf("fault %d, %s", i, stage)
			minute = minute.Add(time.Minute)
			a := awaitScheduled("before " + when)
			if stage == "stored before the fault" {
				c.store(a)
			}
			fault(a.node)
			c.awaitOutput("last backup +b", "shard show orders/0") // the new leader has read the repository
			switch stage {
			case "interrupted":
				c.complete(awaitScheduled(when))
				if a.ctx.Err() == nil {
					c.t.Fatalf("%s: the former leader has continued its backup", when)
				}
			case "stored after the fault":
				c.store(a)
			}
		}
	}
	minute = minute.Add(time.Minute)
	c.complete(awaitScheduled("at the end"))
	c.wantOutput(`SIZE\n(b\d+ .*\n){14}\s*exit 0`, "shard backup ls orders/0")
}

func TestRequestedBackupOutlastsPlacementAndFailover(t *testing.T) {
	c := startBackedUp(t, 3, "")
	c.wantOutput("exit 0", "policy set --keyspace orders leaders=+zone=z1")
	c.awaitOutput("led +db1", "shard ls orders")
	c.wantOutput("db1 would take the full backup of orders/0 into vault", "shard backup create orders/0 --dry-run")
	c.wantOutput("db1 takes the full backup", "shard backup create orders/0")
	a := c.awaitAttempt()
	c.awaitOutput("wait for the running backup", "shard why orders/0")
	c.wantOutput("exit 0", "policy set --keyspace orders leaders=+zone=z2")
	pauseFor(defaultFailoverAfter/2, a.node)
	select {
	case <-a.ctx.Done():
		t.Fatal("a preference for another leader, or a short silence, has ended the backup")
	case <-time.After(2 * time.Minute):
	}
	c.wantOutput("last backup +none\nnext backup +full, running since", "shard show orders/0")
	c.complete(a)
	c.awaitOutput("led +db2", "shard ls orders")

	wantOutput := c.startBackup(c.procs[0])
	c.awaitAttempt().node.kill()
	c.complete(c.awaitAttempt())
	wantOutput("backed up orders/0: b2 (full")

	c.procs[1].start()
	c.awaitOutput("led +db2", "shard ls orders") // the scheduler learns of a backup only with the next report
	c.wantOutput("(?s)the backup is running on db.*exit 5",
		"shard backup create orders/0 --incremental --wait --timeout 5s")
	c.wantOutput("exit 0", "node drain --wait "+c.awaitAttempt().node.name)
	c.awaitOutput("backup was interrupted", "events --kind backup")

	c.procs[1].kill()
	c.procs[2].kill()
	c.wantOutput("b1 +full.*\nb2 +full", "shard backup ls orders/0")
}

func TestScheduledBackupsWaitForRestore(t *testing.T) {
	c := startBackedUp(t, 3, "")
	c.wantOutput("exit 0", "policy set --keyspace orders full_backups=@daily")
	a := c.awaitAttempt()
	c.wantOutput("exit 0", "shard restore orders/0 --latest --dry-run")
	if a.ctx.Err() != nil {
		t.Fatal("a dry run has ended the backup")
	}
	c.wantOutput("exit 0", "shard restore orders/0 --latest")
	c.awaitOutput("is being restored", "shard backup create orders/0 --dry-run")
	<-time.After(time.Minute)
	if a.ctx.Err() == nil || len(c.attempts) > 0 {
		t.Fatal("a backup runs during the restore")
	}
	c.wantOutput("exit 0", "op cancel 1")
	c.awaitAttempt()
}

func TestBackupsOfSlowRepositoryAreListed(t *testing.T) {
	c := startBackedUp(t, 3, "")
	c.wantOutput("exit 0", "policy set --keyspace orders leaders=+zone=z1")
	c.awaitOutput("led +db1", "shard ls orders")
	const slow = 3 * base.RequestTimeout
	c.locked(func() {
		c.backups = []shard.Backup{{Name: "b1", Started: time.Now(), Finished: time.Now()}}
		c.listDelays = map[*proc]time.Duration{c.procs[0]: slow, c.procs[1]: slow, c.procs[2]: slow}
	})
	c.wantOutput("(?s)b1.*exit 0", "shard backup ls orders/0")
	c.wantOutput("exit 0", "shard backup create orders/0 --dry-run")

	// A leader whose mount hangs does not hide the backups.
	c.locked(func() { c.listDelays = map[*proc]time.Duration{c.procs[0]: time.Hour} })
	c.wantOutput("(?s)b1.*exit 0", "shard backup ls orders/0")

	c.locked(func() { c.listDelays[c.procs[1]], c.listDelays[c.procs[2]] = time.Hour, time.Hour })
	c.wantOutput("(?s)db1 cannot read the repository.*exit 1", "shard backup ls orders/0")
}

func TestProblemsOfBackupsAreReported(t *testing.T) {
	c := startBackedUp(t, 3, "")
	leader := c.procs[0]
	c.wantOutput("exit 0", "policy set --keyspace orders leaders=+zone=z1")
	c.awaitOutput("led +db1", "shard ls orders")
	wantProblem := func(cause, metric string, repair func()) {
		t.Helper()
		c.awaitOutput("PROBLEM: orders/0 on db1: "+cause, "status")
		c.wantOutput("warning: db1: "+cause, "shard show orders/0")
		c.awaitMetric(leader, metric, 1)
		repair()
		c.awaitMetric(leader, metric, 0)
		c.awaitOutput("No problems found", "status")
	}
	setArchive := func(a shard.Archive) { c.locked(func() { c.archive = a }) }
	repairArchive := func() { setArchive(shard.Archive{Repository: "vault", PendingSince: time.Now()}) }

	setArchive(shard.Archive{Failure: "no space left"})
	c.wantOutput("(?s)has no repository for backups on db1.*exit 1", "shard backup create orders/0")
	wantProblem("archiving fails: no space left", "archive_failing_copies", repairArchive)
	setArchive(shard.Archive{PendingSince: time.Now().Add(-time.Hour)})
	wantProblem("archiving is 1h0m.* behind", "archive_lagging_copies", repairArchive)

	c.locked(func() { c.listError = errors.New("access denied") })
	c.wantOutput("(?s)access denied.*exit 4", "shard backup create orders/0 --dry-run")
	c.wantOutput("(?s)access denied.*exit 4", "shard backup create orders/0 --wait")
	c.wantOutput("(?s)access denied.*exit 1", "shard backup ls orders/0")
	old := time.Now().Add(-72 * time.Hour)
	wantProblem("cannot read the repository: access denied", "backup_failed_shards", func() {
		c.locked(func() { c.listError, c.backups = nil, []shard.Backup{{Name: "b1", Started: old, Finished: old}} })
	})

	c.wantOutput("(?s)cron schedule.*exit 2", "policy set --keyspace orders full_backups=daily")
	c.wantOutput("only to shard groups", "policy set full_backups=@daily")
	c.wantOutput("exit 0", "policy set --keyspace orders full_backups=@daily")
	wantProblem("the full backup that was due at .* is missing", "backup_overdue_shards", func() {
		c.complete(c.awaitAttempt())
	})

	wantOutput := c.startBackup(leader)
	c.awaitAttempt().result <- errors.New("no space left")
	wantOutput("no space left", "exit status 4")
	wantProblem("the full backup has failed: no space left", "backup_failed_shards", func() {
		c.wantOutput("exit 0", "shard backup create orders/0")
		c.complete(c.awaitAttempt())
	})

	until := time.Now().Add(time.Minute)
	setArchive(shard.Archive{Repository: "vault", Until: until})
	c.wantOutput(fmt.Sprintf("last backup +b3 .*\nnext backup +full, due at .*T00:00:00Z\nrestorable +from %s to %s",
		old.UTC().Format(time.RFC3339), until.UTC().Format(time.RFC3339)), "shard show orders/0")
}
