package postgres

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/proc"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const witnessMethod = `
Cairn runs two copies and a witness with its default settings, so failover_after is 5 s. All servers share one disk.

The first table compares commits of one row. "plain" is PostgreSQL without Cairn or standbys, "alone" is a primary
whose standby is down, and "two copies" is a primary whose standby is in sync. The CPU time is that of the whole
machine, including the clients and the idle clusters.

The second table has the longest time between two acknowledged inserts, which are sent every 10 ms:

  kill-server    kill -9 of the standby's postmaster
  kill, pause    a signal to all processes of the standby's machine, until writes succeed again
  cut            that machine's link goes down
  switchover     a planned change of the primary
  stutter        the standby's WAL receiver gets no CPU for one second in every two, for 40 s

The suite needs a C compiler, and Debian's packages postgresql and postgresql-server-dev-all.`

// commitTarget is a server whose commits are measured.
type commitTarget struct {
	name    string
	db      *database
	machine int
}

func (t commitTarget) String() string { return t.name }

// clientCount is a case of the comparison of commits.
type clientCount int

func (n clientCount) String() string { return fmt.Sprint("clients=", int(n)) }

// Witness returns the suite for two copies and a witness.
func Witness() suite.Suite {
	var b benchmark
	return suite.Suite{
		Name:            "postgres-witness",
		Summary:         "Cost of a commit, and of losing the standby, with two copies and a witness (root; 9 minutes)",
		Method:          witnessMethod,
		Rounds:          3,
		Length:          3 * time.Second,
		Quick:           "--rounds=1 --length=1s",
		SandboxPrograms: []string{suite.Cairn, "cairn-postgres"},
		Run: func(ctx context.Context, env *suite.Env) error {
			return b.withCairnInstalled(ctx, env, b.runWitness)
		},
	}
}

func (b *benchmark) runWitness(ctx context.Context) (err error) {
	pair := worker{system: system{name: "2+1", witnesses: 1, newManager: newCairn}}
	db, err := b.startDatabase(ctx, pair)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, db.stop()) }()
	if err := b.compareCommits(ctx, db); err != nil {
		return err
	}
	return suite.Comparison[string, string]{
		Title:    "Faults of the standby",
		Cases:    []string{"kill-server", "kill", "pause", "cut", "switchover", "stutter"},
		Subjects: []string{pair.name},
		Measure:  func(fault, _ string, out *report.Block) error { return b.loseStandby(ctx, db, fault, out) },
	}.Run(ctx, b.Env)
}

func (b *benchmark) compareCommits(ctx context.Context, pair *database) (err error) {
	single, err := b.startDatabase(ctx, pair.worker)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, single.stop()) }()
	inPair, pairErr := pair.awaitHealth(ctx)
	inSingle, singleErr := single.awaitHealth(ctx)
	if err := errors.Join(pairErr, singleErr); err != nil {
		return err
	}
	const unusedMachine = servers
	if err := errors.Join(
		single.machines[inSingle.successor].Signal(ctx, syscall.SIGKILL),
		startPlain(ctx, single.machines[unusedMachine], filepath.Join(b.tempDir, "plain")),
		single.writers.await(ctx, writesBeforeFault),
	); err != nil {
		return err
	}
	return suite.Comparison[clientCount, commitTarget]{
		Title: "Commits",
		Cases: []clientCount{1, 16},
		Subjects: []commitTarget{
			{"plain", single, unusedMachine}, {"alone", single, inSingle.primary}, {"two copies", pair, inPair.primary},
		},
		Measure: func(clients clientCount, target commitTarget, out *report.Block) error {
			return b.measureCommits(ctx, int(clients), target, out)
		},
	}.Run(ctx, b.Env)
}

// startPlain starts a server without Cairn. Like Cairn's servers, it has checksums.
func startPlain(ctx context.Context, machine *cluster.Machine, dir string) error {
	binDir, err := proc.Output(ctx, "pg_config", "--bindir")
	if err := errors.Join(err, os.Mkdir(dir, 0o700), proc.Run(ctx, "chown", "postgres:", dir)); err != nil {
		return err
	}
	const script = `cd "$1"
		"$0/initdb" --pgdata . --data-checksums --auth trust
		echo "host all postgres 10.0.0.0/8 trust" >>pg_hba.conf
		"$0/pg_ctl" start --pgdata . --log log --options "-h $2 -k $1 -c shared_buffers=32MB"`
	output, err := machine.Command("runuser", "-u", "postgres", "--",
		"sh", "-ec", script, strings.TrimSpace(string(binDir)), dir, machine.IP).CombinedOutput()
	if err != nil {
		return fmt.Errorf("start plain PostgreSQL: %w: %s", err, output)
	}
	return nil
}

func (b *benchmark) measureCommits(ctx context.Context, clients int, t commitTarget, out *report.Block) (err error) {
	if _, err := t.db.query(ctx, t.machine, "CREATE TABLE IF NOT EXISTS commits (id bigint)"); err != nil {
		return err
	}
	sessions := make([]*pgx.Conn, clients)
	for i := range sessions {
		sessions[i], err = t.db.connect(ctx, t.machine)
		if err != nil {
			return err
		}
		defer sessions[i].Close(ctx)
	}
	result, err := b.Loop(clients).Run(ctx, func(ctx context.Context, r load.Request) error {
		_, err := sessions[r.Client].Exec(ctx, "INSERT INTO commits VALUES ($1)", r.Sequence)
		return err
	}, proc.MachineCPUSeconds)
	if err != nil {
		return err
	}
	result.Record(out)
	out.Add("CPU µs/op", 1e6*result.CounterRates[0]/result.Rate)
	return nil
}

// loseStandby measures the pause of commits when the standby fails, and when it returns to the in-sync set.
func (b *benchmark) loseStandby(ctx context.Context, db *database, fault string, out *report.Block) error {
	current, err := db.awaitHealth(ctx)
	db.writers.measuring.Store(true)
	if err := errors.Join(err, load.Sleep(ctx, settleTime+rand.N(time.Second))); err != nil {
		return err
	}
	start, removals := time.Now(), db.countRemovals()
	if err := b.inject(ctx, db, fault, current.successor); err != nil {
		return err
	}
	if err := db.writers.await(ctx, writesAfterFault); err != nil {
		return err
	}
	out.Add("without writes, s", db.writers.longestGapSince(start).Seconds())
	out.Add("removals from the set", float64(db.countRemovals()-removals))
	start = time.Now()
	if err := db.heal(ctx, fault, current.successor); err != nil {
		return err
	}
	err = poll(ctx, func(ctx context.Context) error { return db.countMissing(ctx, out) })
	out.Add("longest gap while healing, s", db.writers.longestGapSince(start).Seconds())
	return err
}

// countRemovals returns how often the agents have logged that their primary continues alone.
func (db *database) countRemovals() (n int) {
	for i := range db.copies() {
		log, _ := os.ReadFile(db.path(i, "pg/agent.log")) // each agent has created its log before its server
		n += strings.Count(string(log), "rule=cairn_self")
	}
	return n
}

// stutter makes a standby slow enough to stall again and again, and lets it catch up in between.
func (db *database) stutter(ctx context.Context, standby int) error {
	const stalls = 20
	pids, err := db.query(ctx, standby, "SELECT pid FROM pg_stat_wal_receiver")
	if len(pids) != 1 {
		return errors.Join(err, errors.New("the standby has no WAL receiver"))
	}
	for i := 0; i < stalls && err == nil; i++ {
		for _, sig := range []syscall.Signal{syscall.SIGSTOP, syscall.SIGCONT} {
			err = errors.Join(err, syscall.Kill(int(pids[0]), sig), load.Sleep(ctx, time.Second))
		}
	}
	return err
}
