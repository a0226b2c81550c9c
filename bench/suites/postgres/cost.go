package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"github.com/spf13/pflag"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

const costMethod = `
Three servers under Cairn are compared with three unmanaged ones. In both systems a commit waits for either standby,
and the servers have checksums, wal_log_hints and pg_stat_statements.

  idle    No client is connected for --idle. All systems are measured at the same time. The figures are the averages of
          the three machines. A second row has one idle session.
          A wake-up is a time slice of a thread that still exists at the end.
  select  pgbench -S -M prepared with 8 clients, for --length
  update  pgbench -N -M prepared, likewise

While one system has load, the others are suspended, so that the unmanaged servers do not pay for an idle Cairn. The CPU
time is that of all servers, agents and nodes, without pgbench. The three machines share this one, so the rate loses
three times what the node and the agent take from one machine.

The suite needs a C compiler, and Debian's packages postgresql and postgresql-server-dev-all.`

const (
	unmanaged    = "unmanaged"
	costSettings = "parameters: {shared_buffers: 128MB, shared_preload_libraries: pg_stat_statements}\n"
	// unmanagedSettings are costSettings, and those of the agent's parameters that affect the speed.
	unmanagedSettings = `
shared_buffers = 128MB
shared_preload_libraries = pg_stat_statements
listen_addresses = '*'
unix_socket_directories = ''
synchronous_standby_names = 'ANY 1 (*)'
wal_log_hints = on
`
)

var pgbenchResult = regexp.MustCompile(`(?s)actually processed: (\d+).*tps = ([\d.]+)`)

type costBenchmark struct {
	benchmark
	idle, settle time.Duration
	cases        []string
}

// costSubject is a running database.
type costSubject struct {
	*database
	primary int
}

func (s costSubject) String() string { return s.name }

// programUsage is the usage of the processes on some machines, by the name of their program.
type programUsage map[string]struct{ cpuSeconds, wakeUps float64 }

// Cost returns the suite that measures what Cairn takes from a database.
func Cost() suite.Suite {
	var b costBenchmark
	return suite.Suite{
		Name:            "postgres-cost",
		Summary:         "CPU time of an idle and a busy PostgreSQL, compared with unmanaged servers (root; 12 minutes)",
		Method:          costMethod,
		Rounds:          20,
		Length:          3 * time.Second,
		Quick:           "--rounds=1 --length=1s --idle=3s --settle=3s",
		SandboxPrograms: []string{suite.Cairn, "cairn-postgres"},
		Flags: func(f *pflag.FlagSet) {
			f.StringSliceVar(&b.cases, "cases", []string{"idle", "select", "update"}, "cases to run")
			f.DurationVar(&b.idle, "idle", 5*time.Second, "duration of a measurement without clients")
			f.DurationVar(&b.settle, "settle", time.Minute, "pause before the measurements without load")
			f.StringSliceVar(&b.systemNames, "systems", []string{suite.Cairn},
				"systems to compare with the unmanaged servers; "+suite.LastRelease+" is also valid")
		},
		Run: func(ctx context.Context, env *suite.Env) error {
			if err := errors.Join(suite.CheckChoices("cases", b.cases, "idle", "select", "update"),
				suite.CheckChoices("systems", b.systemNames, suite.Cairn, suite.LastRelease)); err != nil {
				return err
			}
			return b.withCairnInstalled(ctx, env, b.runCases)
		},
	}
}

func (b *costBenchmark) runCases(ctx context.Context) (err error) {
	var subjects []costSubject
	defer func() { // only the logs remain
		for _, s := range subjects {
			err = errors.Join(err, s.stop(), removeAll(s.path(0, "../*/data")), removeAll(s.path(0, "../*/pg/0/data")))
		}
	}()
	for i, name := range append([]string{unmanaged}, b.systemNames...) {
		s := costSubject{database: &database{}}
		s.name, s.dir = name, filepath.Join(b.installDir(name), name+"-servers")
		s.machines, err = cluster.NewMachines(ctx, i+1, servers)
		if err != nil {
			return err
		}
		start := s.startManaged
		if name == unmanaged {
			start = s.startUnmanaged
		}
		s.primary, err = start(ctx)
		subjects = append(subjects, s)
		if err != nil {
			return fmt.Errorf("start %s: %w", name, err)
		}
	}
	if slices.Contains(b.cases, "idle") {
		if err := b.measureIdle(ctx, subjects); err != nil {
			return err
		}
	}
	return b.measureLoads(ctx, subjects)
}

func (db *database) startManaged(ctx context.Context) (primary int, _ error) {
	db.manager = &cairnManager{db: db, settings: costSettings}
	if err := db.manager.start(ctx); err != nil {
		return 0, err
	}
	return db.awaitPrimary(ctx)
}

func (db *database) startUnmanaged(ctx context.Context) (primary int, _ error) {
	binDir, err := cluster.Output(ctx, "pg_config", "--bindir")
	if err != nil {
		return 0, err
	}
	for i, machine := range db.machines {
		script := `until pg_basebackup -h "$2" -D data --write-recovery-conf --checkpoint=fast; do sleep 1; done`
		if i == 0 {
			script = `initdb --data-checksums --auth=trust --encoding=UTF8 --no-locale data
				echo 'host all,replication postgres all trust' >> data/pg_hba.conf
				echo "$3" >> data/postgresql.conf`
		}
		cmd := machine.Command("setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "--reset-env",
			"sh", "-ec", `PATH=$1:$PATH; `+script+`; exec postgres -D data`,
			"sh", strings.TrimSpace(string(binDir)), db.machines[0].IP, unmanagedSettings)
		cmd.Dir = db.path(i, "")
		if err := cluster.Run(ctx, "install", "--directory", "--owner=postgres", cmd.Dir); err != nil {
			return 0, err
		}
		if _, err := cluster.StartProcess(cmd, cmd.Dir+".log"); err != nil {
			return 0, err
		}
	}
	return db.awaitPrimary(ctx)
}

// awaitPrimary returns the primary as soon as both standbys stream from it.
func (db *database) awaitPrimary(ctx context.Context) (primary int, _ error) {
	if db.manager != nil {
		current, err := db.awaitHealth(ctx)
		return current.primary, err
	}
	return 0, poll(ctx, func(ctx context.Context) error {
		standbys, err := db.query(ctx, 0, "SELECT pid FROM pg_stat_replication WHERE sync_state = 'quorum'")
		if err == nil && len(standbys) != servers-1 {
			err = fmt.Errorf("%d standbys stream, want %d", len(standbys), servers-1)
		}
		return err
	})
}

func (b *costBenchmark) measureIdle(ctx context.Context, subjects []costSubject) error {
	table := b.NewTable("An idle database, for each machine", subjects[0].name)
	for _, s := range subjects {
		if _, err := s.query(ctx, s.primary, "CREATE EXTENSION pg_stat_statements"); err != nil {
			return err
		}
	}
	if err := b.measureIdleCase(ctx, table, "idle", subjects); err != nil {
		return err
	}
	for _, s := range subjects {
		conn, err := s.connect(ctx, s.primary)
		if err != nil {
			return err
		}
		defer conn.Close(ctx)
	}
	return b.measureIdleCase(ctx, table, "idle session", subjects)
}

func (b *costBenchmark) measureIdleCase(
	ctx context.Context, table *report.Table, name string, subjects []costSubject,
) error {
	if err := load.Sleep(ctx, b.settle); err != nil {
		return err
	}
	for range b.Rounds {
		var group errgroup.Group
		for _, s := range subjects {
			block := table.NewBlock(name, s.name)
			group.Go(func() error { return s.measureIdle(ctx, b.idle, block) })
		}
		if err := group.Wait(); err != nil {
			return err
		}
	}
	return nil
}

func (s costSubject) measureIdle(ctx context.Context, length time.Duration, out *report.Block) error {
	const countCalls = `SELECT coalesce(sum(calls), 0)::int8 FROM pg_stat_statements
		WHERE query NOT LIKE '%pg_stat_statements%'`
	callsBefore, err := s.query(ctx, s.primary, countCalls)
	if err != nil {
		return err
	}
	start := time.Now()
	used, err := s.usageOf(ctx, func() error { return load.Sleep(ctx, length) })
	if err != nil {
		return err
	}
	seconds := time.Since(start).Seconds()
	calls, err := s.query(ctx, s.primary, countCalls)
	if err != nil {
		return err
	}
	for _, part := range [][2]string{
		{"all", ""}, {"server", "postgres"}, {"agent", "cairn-postgres"}, {"node", "cairn"},
	} {
		out.Add(part[0]+", % of a core", 100*used[part[1]].cpuSeconds/seconds/servers)
		out.Add(part[0]+", wake-ups/s", used[part[1]].wakeUps/seconds/servers)
	}
	out.Count("calls in the primary's pg_stat_statements", int(calls[0]-callsBefore[0]))
	return nil
}

func (b *costBenchmark) measureLoads(ctx context.Context, subjects []costSubject) error {
	cases := slices.DeleteFunc(slices.Clone(b.cases), func(name string) bool { return name == "idle" })
	if len(cases) == 0 {
		return nil
	}
	for _, s := range subjects {
		if _, err := s.pgbench(ctx, "--initialize", "--quiet", "--scale=2"); err != nil {
			return err
		}
	}
	return suite.Comparison[string, costSubject]{
		Title:    "pgbench with 8 clients",
		Cases:    cases,
		Subjects: subjects,
		Measure: func(name string, s costSubject, out *report.Block) error {
			if err := s.runAlone(ctx, subjects); err != nil {
				return err
			}
			return s.measureLoad(ctx, map[string]string{"select": "-S", "update": "-N"}[name], b.Length, out)
		},
	}.Run(ctx, b.Env)
}

// runAlone suspends the other subjects, and waits until this one has recovered from its own suspension.
func (s *costSubject) runAlone(ctx context.Context, all []costSubject) (err error) {
	for _, other := range all {
		signal := syscall.SIGSTOP
		if other.database == s.database {
			signal = syscall.SIGCONT
		}
		var machines errgroup.Group // at the same moment, so that none sees another fail
		for _, machine := range other.machines {
			machines.Go(func() error { return machine.Signal(ctx, signal) })
		}
		if err := machines.Wait(); err != nil {
			return err
		}
	}
	s.primary, err = s.awaitPrimary(ctx)
	return err
}

func (s costSubject) measureLoad(ctx context.Context, script string, length time.Duration, out *report.Block) error {
	const warmUp = time.Second
	var output []byte
	run := func(length time.Duration) (err error) {
		output, err = s.pgbench(ctx, script, "--no-vacuum", "--protocol=prepared", "--client=8", "--jobs=2",
			fmt.Sprintf("--time=%.0f", length.Seconds()))
		return err
	}
	if err := run(warmUp); err != nil {
		return err
	}
	used, err := s.usageOf(ctx, func() error { return run(length) })
	result := pgbenchResult.FindSubmatch(output)
	if err != nil || result == nil {
		return cmp.Or(err, fmt.Errorf("pgbench has printed no result: %s", output))
	}
	count, _ := strconv.ParseFloat(string(result[1]), 64) // the pattern matches only numbers
	rate, _ := strconv.ParseFloat(string(result[2]), 64)
	out.Add("transactions/s", rate)
	out.Add("CPU per transaction, µs", 1e6*used[""].cpuSeconds/count)
	out.Add("the same, only the servers", 1e6*used["postgres"].cpuSeconds/count)
	out.Add("agent, % of a core", 100*used["cairn-postgres"].cpuSeconds/length.Seconds()/servers)
	out.Add("node, % of a core", 100*used["cairn"].cpuSeconds/length.Seconds()/servers)
	return nil
}

func (s costSubject) pgbench(ctx context.Context, args ...string) ([]byte, error) {
	target := "sslmode=disable user=postgres dbname=postgres host=" + s.machines[s.primary].IP
	return cluster.Output(ctx, "pgbench", append(args, target)...)
}

// usageOf returns what the machines of a database use while work runs. The name "" stands for all programs.
func (db *database) usageOf(ctx context.Context, work func() error) (programUsage, error) {
	used := programUsage{}
	if err := db.addUsage(ctx, used, -1); err != nil {
		return nil, err
	}
	if err := work(); err != nil {
		return nil, err
	}
	return used, db.addUsage(ctx, used, +1)
}

// addUsage adds the counters of all processes, with a sign. The CPU time includes that of children that have exited.
func (db *database) addUsage(ctx context.Context, total programUsage, sign float64) error {
	const ticksPerSecond = 100 // USER_HZ
	for _, machine := range db.machines {
		pids, err := machine.PIDs(ctx)
		if err != nil {
			return err
		}
		// The children come first. One that exits before it is read then counts as part of its parent.
		for _, pid := range slices.Backward(pids) {
			threads, err := procfs.AllThreads(pid)
			if err != nil || len(threads) == 0 {
				continue
			}
			stat, err := threads[0].Stat()
			if err != nil {
				continue
			}
			seconds, wakeUps := float64(stat.CUTime+stat.CSTime)/ticksPerSecond, 0.0
			for _, thread := range threads {
				counters, _ := thread.Schedstat() // the thread may have exited
				seconds += float64(counters.RunningNanoseconds) / 1e9
				wakeUps += float64(counters.RunTimeslices)
			}
			for _, name := range []string{"", stat.Comm} {
				sum := total[name]
				sum.cpuSeconds += sign * seconds
				sum.wakeUps += sign * wakeUps
				total[name] = sum
			}
		}
	}
	return nil
}

// removeAll deletes the directories that match a pattern.
func removeAll(pattern string) error {
	paths, err := filepath.Glob(pattern)
	for _, path := range paths {
		err = errors.Join(err, os.RemoveAll(path))
	}
	return err
}
