package postgres

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/suite"
)

const largeMethod = `
Cairn runs two copies and a witness, and archives with pgBackRest. All servers share one disk. Clients update random
rows at a fixed rate. They retry until they succeed, for at most 10 s, so a pause counts towards the latency.

  alone              nothing happens for --length, and the standby is down
  clone              an empty standby starts, until it is in sync; the policy snapshot_rate limits it to 64 MiB/s
  in sync            nothing happens for --length
  switchover         until the former primary is in sync again
  rewind             a former primary with a discarded update of 128 MiB starts, until it is in sync
  backup             a full backup
  restore            to a time after that backup, while the primary serves; includes a wait of 15 s for the
                     standby, which is down
  clone from backup  the empty standby starts again

The rows compress well, and at most two copies of the data exist at a time. So the suite needs a little more than
twice --mebibytes in $TMPDIR, which it checks first. Backups of real data are larger and slower.

The suite needs a C compiler, and Debian's packages postgresql, postgresql-server-dev-all and pgbackrest.`

// largeSettings keep the WAL of each copy below walBytes.
const largeSettings = `parameters: {shared_buffers: 1GB, max_wal_size: 1GB, max_slot_wal_keep_size: 1GB}
backup:
  pgbackrest: {repo1-path: %s, repo1-retention-full: 1, repo1-bundle: y, compress-type: lz4}
`

// The machines of the copies. The first one never goes down, because the commands go to its node.
const firstCopy, secondCopy = 0, 1

// largeBenchmark runs the steps on one database. Each step starts from the state that the previous one has left.
type largeBenchmark struct {
	benchmark
	mebibytes, rate int

	db     *database
	cairn  *cairnManager
	target time.Time // of the restore
}

// largeStep is a row of the report. Only run is measured, and the other functions may be nil.
type largeStep struct {
	name                string
	prepare, run, check func(context.Context) error
}

// Large returns the suite for a database with much data.
func Large() suite.Suite {
	var b largeBenchmark
	return suite.Suite{
		Name:            "postgres-large",
		Summary:         "Time and latency of a clone, a switchover, a rewind and a restore with much data (root)",
		Method:          largeMethod,
		Length:          30 * time.Second,
		Quick:           "--mebibytes=256 --length=3s",
		SandboxPrograms: []string{suite.Cairn, "cairn-postgres"},
		Flags: func(f *pflag.FlagSet) {
			f.IntVar(&b.mebibytes, "mebibytes", 10<<10, "size of the database; rounded up to a multiple of 128")
			f.IntVar(&b.rate, "rate", 200, "updates per second")
		},
		Run: func(ctx context.Context, env *suite.Env) error {
			if err := checkSpace(os.TempDir(), b.tables()); err != nil {
				return err
			}
			return b.withCairnInstalled(ctx, env, b.runSteps)
		},
	}
}

func (b *largeBenchmark) tables() int { return (b.mebibytes<<20 + tableBytes - 1) / tableBytes }

func (b *largeBenchmark) runSteps(ctx context.Context) (err error) {
	repository := filepath.Join(b.tempDir, "repository")
	if err := cluster.Run(ctx, "install", "--directory", "--owner=postgres", repository); err != nil {
		return err
	}
	newManager := func(db *database) manager {
		b.cairn = &cairnManager{db: db, settings: fmt.Sprintf(largeSettings, repository)}
		return b.cairn
	}
	b.db, err = b.startDatabase(ctx, worker{system: system{name: "2+1", witnesses: 1, newManager: newManager}})
	if err != nil {
		return err
	}
	b.table = b.NewTable(fmt.Sprintf("%d MiB, and %d updates per second", b.tables()*tableBytes>>20, b.rate), "")
	peak := watchDiskUsage(ctx, b.tempDir)
	defer func() { // only the logs remain after a failure
		b.table.NewBlock("whole run", b.db.name).Add("peak disk usage, GiB", float64(peak())/(1<<30))
		err = errors.Join(err, b.db.stop(), os.RemoveAll(repository),
			removeAll(b.cairn.dataDir(firstCopy)+"*"), removeAll(b.cairn.dataDir(secondCopy)+"*"))
	}()
	idle := func(ctx context.Context) error { return load.Sleep(ctx, b.Length) }
	for _, step := range []largeStep{
		{name: "alone", prepare: b.fill, run: idle},
		{name: "clone", run: b.startStandby},
		{name: "in sync", run: idle},
		{name: "switchover", run: func(ctx context.Context) error { return b.switchTo(ctx, secondCopy) }},
		{name: "rewind", prepare: b.diverge, run: b.startStandby, check: b.checkRewind},
		{name: "backup", run: b.backUp},
		{name: "restore", prepare: b.makeMistake, run: b.restore, check: b.checkRestore},
		{name: "clone from backup", prepare: b.removeFormerData, run: b.startStandby, check: b.checkCloneSource},
	} {
		if err := b.runStep(ctx, step); err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
	}
	return nil
}

func (b *largeBenchmark) runStep(ctx context.Context, step largeStep) error {
	ctx, cancel := context.WithTimeout(ctx, b.stepTimeout())
	defer cancel()
	if step.prepare != nil {
		if err := step.prepare(ctx); err != nil {
			return err
		}
	}
	log.Printf("measuring: %s", step.name)
	clients := newUpdaters(b.db, b.tables())
	defer clients.close(ctx)
	loop := load.StartOpenLoop(ctx, float64(b.rate), b.Seed+uint64(len(b.table.Blocks)), clients.update)
	_ = load.Sleep(ctx, b.Warmup()) // the step checks ctx
	start := time.Now()
	err := step.run(ctx)
	end := time.Now()
	samples := loop.Stop()
	if err == nil && step.check != nil {
		err = step.check(ctx)
	}
	if err != nil {
		return err
	}
	out := b.table.NewBlock(step.name, b.db.name)
	out.Add("duration, s", end.Sub(start).Seconds())
	out.AddQuantiles("latency", samples.Latencies(start, end))
	out.Add("without writes, s", samples.LongestGap(start, end).Seconds())
	out.CountErrors("failed updates", samples.Errors())
	log.Print(out)
	return nil
}

// stepTimeout allows for a disk that writes 4 MiB per second.
func (b *largeBenchmark) stepTimeout() time.Duration {
	return waitTimeout + 2*b.Length + time.Duration(b.mebibytes)*time.Second/4
}

// await polls more often than poll, because it ends a measurement.
func (b *largeBenchmark) await(ctx context.Context, check func(context.Context) error) error {
	return load.Poll(ctx, 250*time.Millisecond, b.stepTimeout(), check)
}

// awaitStandby waits until both copies are in sync. It first asks the agent, which takes far less CPU than a command.
func (b *largeBenchmark) awaitStandby(ctx context.Context, standby int) error {
	return b.await(ctx, func(ctx context.Context) error {
		_, err := cluster.Fetch(ctx, http.MethodGet, "http://"+b.db.machines[standby].IP+":8008/replica?lag=16MB", "")
		if err == nil {
			_, err = b.db.health(ctx)
		}
		return err
	})
}

func (b *largeBenchmark) switchTo(ctx context.Context, successor int) error {
	if err := b.cairn.switchOver(ctx, roles{successor: successor}); err != nil {
		return err
	}
	return b.awaitStandby(ctx, (successor+1)%b.db.copies())
}

func (b *largeBenchmark) fill(ctx context.Context) error {
	if err := b.switchTo(ctx, firstCopy); err != nil {
		return err
	}
	if err := b.destroyStandby(ctx); err != nil {
		return err
	}
	return b.db.fillTables(ctx, firstCopy, b.tables())
}

func (b *largeBenchmark) destroyStandby(ctx context.Context) error {
	return errors.Join(
		b.db.machines[secondCopy].Signal(ctx, syscall.SIGKILL),
		b.db.writers.await(ctx, writesBeforeFault),
		os.RemoveAll(b.cairn.dataDir(secondCopy)),
	)
}

// startStandby keeps only the new entries in the agent's log, so that standbyLogs can tell how the copy was repaired.
func (b *largeBenchmark) startStandby(ctx context.Context) error {
	path := b.db.path(secondCopy, "pg/agent.log")
	if err := errors.Join(os.Rename(path, fmt.Sprint(path, ".", len(b.table.Blocks))),
		b.cairn.boot(secondCopy)); err != nil {
		return err
	}
	return b.awaitStandby(ctx, secondCopy)
}

func (b *largeBenchmark) standbyLogs(text string) bool {
	content, _ := os.ReadFile(b.db.path(secondCopy, "pg/agent.log")) // the agent has started
	return strings.Contains(string(content), text)
}

// diverge cuts the primary off just before it updates a whole table, and kills it after the failover.
func (b *largeBenchmark) diverge(ctx context.Context) error {
	conn, err := b.db.connect(ctx, secondCopy)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	conn.PgConn().Exec(ctx, "UPDATE t0 SET n = n + 1 WHERE (SELECT pg_sleep(0.5)) IS NOT NULL") // only sends it
	machine := b.db.machines[secondCopy]
	return errors.Join(
		machine.Disconnect(ctx),
		b.db.writers.await(ctx, writesBeforeFault),
		machine.Signal(ctx, syscall.SIGKILL),
		machine.Reconnect(ctx),
	)
}

func (b *largeBenchmark) checkRewind(ctx context.Context) error {
	if !b.standbyLogs("rewinding") || b.standbyLogs("cloning") {
		return errors.New("the former primary was not repaired by a rewind: see its agent.log")
	}
	return b.checkWrites(ctx, time.Now())
}

// checkWrites fails if the primary lacks a write that was acknowledged before the given time.
func (b *largeBenchmark) checkWrites(ctx context.Context, before time.Time) error {
	stored, err := b.db.query(ctx, firstCopy, "SELECT id FROM writes")
	if missing := b.db.writers.markMissing(stored, before); err == nil && missing > 0 {
		return fmt.Errorf("%d acknowledged writes are missing", missing)
	}
	return err
}

func (b *largeBenchmark) backUp(ctx context.Context) error {
	return b.cairn.CLI(ctx, nil, "shard", "backup", "create", "pg/0", "--wait")
}

// makeMistake creates a table that the restore must remove. The standby's data makes room for the restore.
func (b *largeBenchmark) makeMistake(ctx context.Context) error {
	if err := b.destroyStandby(ctx); err != nil {
		return err
	}
	b.target = time.Now()
	_, err := b.db.query(ctx, firstCopy, "CREATE TABLE mistake ()")
	return err
}

func (b *largeBenchmark) restore(ctx context.Context) error {
	return b.cairn.CLI(ctx, nil, "shard", "restore", "pg/0", "--to-time", b.target.Format(time.RFC3339Nano), "--wait")
}

func (b *largeBenchmark) checkRestore(ctx context.Context) error {
	found, err := b.db.query(ctx, firstCopy, "SELECT 1 FROM pg_tables WHERE tablename = 'mistake'")
	if len(found) > 0 {
		return errors.New("the restored database has a table that was created after the target")
	}
	return errors.Join(err, b.checkWrites(ctx, b.target))
}

func (b *largeBenchmark) removeFormerData(context.Context) error {
	return removeAll(b.cairn.dataDir(firstCopy) + ".cairn-kept-*")
}

func (b *largeBenchmark) checkCloneSource(context.Context) error {
	if !b.standbyLogs("restoring a backup") || b.standbyLogs("not cloning from a backup") ||
		b.standbyLogs("the archive does not help") {
		return errors.New("the standby was cloned from the primary: see its agent.log")
	}
	return nil
}
