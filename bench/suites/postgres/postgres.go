// Package postgres measures how long PostgreSQL acknowledges no write after a fault, and how many acknowledged writes
// it loses, under Cairn and under Patroni.
package postgres

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const method = `
Each cluster has three servers in separate network namespaces. Each server has a writer that inserts a row
every 10 ms. The result is the longest time between two acknowledged inserts. README.md lists the settings.

  kill-server    kill -9 of the primary's postmaster
  kill, pause    a signal to all processes of the primary's machine, until writes succeed again
  cut            that machine's link goes down, for clients too
  brief-pause    that machine pauses for 4 s
  pause-manager  only its Cairn node or Patroni pauses for 4 s
  pause-others   the managers of both standbys pause for 4 s
  switchover     a planned change of the primary
  metadata       a majority of the metadata's voters is down for --length; runs once
  stale-standbys the standbys cannot reach the primary's server; after 25 s, its manager is killed for 40 s
  freeze         fsfreeze holds all files of the primary's machine for 25 s; freeze-all holds those of all three
  long-statement a client sends a statement three times that blocks all logins for 12 s
  overload       pgbench runs beside CPU and disk hogs for --length; select it alone, as it affects all clusters

The suite needs a C compiler, and Debian's packages postgresql, postgresql-server-dev-all, patroni and
etcd-server.`

// cairnAsync is Cairn with asynchronous replication, which is Patroni's default.
const cairnAsync = "cairn-async"

// system is a manager of PostgreSQL with its settings.
type system struct {
	name       string
	clusters   int           // that share the trials, because Patroni's trials are mostly spent waiting
	period     time.Duration // of the manager's timers; a fault comes at a random time within it
	newManager func(*database) manager
}

// worker runs trials on one cluster.
type worker struct {
	system
	losesMetadata bool
	hasVolumes    bool          // each machine has a separate file system, whose syncs are slower
	faults        <-chan string // closed, and shared with the other workers of the system
}

type benchmark struct {
	*suite.Env
	systemNames, faults []string
	cpuHogs             uint
	tempDir             string
	clustersCreated     atomic.Int32

	mu    sync.Mutex
	table *report.Table
}

// Suite returns the suite.
func Suite() suite.Suite {
	var b benchmark
	return suite.Suite{
		Name:            "postgres",
		Summary:         "Time without writes after a fault of PostgreSQL, compared with Patroni (root; 35 minutes)",
		Method:          method,
		Rounds:          9,
		Length:          2 * time.Minute,
		Quick:           "--rounds=1 --length=15s --systems=cairn,patroni-tuned",
		SandboxPrograms: []string{suite.Cairn, "cairn-postgres"},
		Flags: func(f *pflag.FlagSet) {
			f.StringSliceVar(&b.systemNames, "systems", []string{suite.Cairn, "patroni", "patroni-tuned"},
				"systems to compare; "+suite.LastRelease+" and "+cairnAsync+" are also valid")
			f.StringSliceVar(&b.faults, "faults", nil, "faults to inject (default all but overload)")
			f.UintVar(&b.cpuHogs, "hogs", 50, "number of processes that use the CPU during the overload")
		},
		Run: b.run,
	}
}

func systems() []system {
	return []system{
		{name: suite.Cairn, clusters: 1, period: time.Second, newManager: newCairn},
		{name: suite.LastRelease, clusters: 1, period: time.Second, newManager: newCairn},
		{name: cairnAsync, clusters: 1, period: time.Second, newManager: newCairn},
		{name: "patroni", clusters: 4, period: 10 * time.Second, newManager: newDebianPatroni},
		{name: "patroni-tuned", clusters: 3, period: time.Second, newManager: newTunedPatroni},
	}
}

func systemNames() (names []string) {
	for _, s := range systems() {
		names = append(names, s.name)
	}
	return names
}

func (b *benchmark) run(ctx context.Context, env *suite.Env) error {
	if len(b.faults) == 0 {
		b.faults = defaultFaults()
	}
	systemsErr := suite.CheckChoices("systems", b.systemNames, systemNames()...)
	faultsErr := suite.CheckChoices("faults", b.faults, append(defaultFaults(), "overload")...)
	if err := errors.Join(systemsErr, faultsErr); err != nil {
		return err
	}
	return b.withCairnInstalled(ctx, env, b.runWorkers)
}

// withCairnInstalled prepares b.tempDir, calls run, and then moves that directory into env.Dir.
func (b *benchmark) withCairnInstalled(
	ctx context.Context, env *suite.Env, run func(context.Context) error,
) (err error) {
	// The clusters cannot run in env.Dir: the user postgres needs access, and the paths of Unix sockets must be short.
	b.tempDir, err = os.MkdirTemp("", "bench-pg")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Run(context.WithoutCancel(ctx), "mv", b.tempDir, env.Dir)) }()
	if err := installCairn(ctx, b.tempDir, suite.Build); err != nil {
		return err
	}
	if slices.Contains(b.systemNames, suite.LastRelease) {
		if err := installCairn(ctx, b.installDir(suite.LastRelease), suite.BuildLastRelease); err != nil {
			return err
		}
	}
	b.Env = env
	return run(ctx)
}

// installDir returns the directory that has the programs of a system, and a subdirectory for each of its clusters.
func (b *benchmark) installDir(system string) string {
	if system == suite.LastRelease {
		return filepath.Join(b.tempDir, system)
	}
	return b.tempDir
}

func (b *benchmark) runWorkers(ctx context.Context) error {
	b.table = b.NewTable("Faults of PostgreSQL's primary", "")
	b.table.Cases, b.table.Subjects = b.faults, b.systemNames

	workers := b.plan()
	errs := make([]error, len(workers))
	var starting, running sync.WaitGroup
	starting.Add(len(workers))
	for i, w := range workers {
		running.Go(func() {
			db, err := b.startDatabase(ctx, w)
			starting.Done()
			starting.Wait() // starting a cluster takes much CPU, so no trial may overlap with it
			if err == nil {
				err = b.runTrials(ctx, w, db)
			}
			errs[i] = err
		})
	}
	running.Wait()
	return errors.Join(errs...)
}

func (b *benchmark) plan() (workers []worker) {
	var plain, onVolumes []string
	for _, name := range b.faults {
		if needsVolumes(name) {
			onVolumes = append(onVolumes, name)
		} else if name != "metadata" {
			plain = append(plain, name)
		}
	}
	for _, s := range systems() {
		if !slices.Contains(b.systemNames, s.name) {
			continue
		}
		queue := newQueue(slices.Repeat(plain, b.Rounds)...)
		for range min(s.clusters, len(queue)) {
			workers = append(workers, worker{system: s, faults: queue})
		}
		if len(onVolumes) > 0 {
			queue := newQueue(slices.Repeat(onVolumes, b.Rounds)...)
			workers = append(workers, worker{system: s, faults: queue, hasVolumes: true})
		}
		if slices.Contains(b.faults, "metadata") {
			workers = append(workers, worker{system: s, faults: newQueue("metadata"), losesMetadata: true})
		}
	}
	return workers
}

func newQueue(faults ...string) <-chan string {
	queue := make(chan string, len(faults))
	for _, fault := range faults {
		queue <- fault
	}
	close(queue)
	return queue
}

// runTrials empties the worker's queue, and stops the database. It replaces a database in which a trial has failed.
func (b *benchmark) runTrials(ctx context.Context, w worker, db *database) (failures error) {
	_ = load.Sleep(ctx, settleTime) // the first trial checks ctx
	for fault := range w.faults {
		err := b.trial(ctx, db, fault)
		if err == nil {
			continue
		}
		log.Printf("%s: %s failed: %v", db, fault, err)
		failures = errors.Join(failures, fmt.Errorf("%s: %s: %w", db, fault, err), db.stop())
		if len(w.faults) == 0 || ctx.Err() != nil {
			return failures
		}
		if db, err = b.startDatabase(ctx, w); err != nil {
			return errors.Join(failures, err)
		}
	}
	return errors.Join(failures, db.stop())
}
