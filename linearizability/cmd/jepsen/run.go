package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/jepsen"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
	"github.com/cairndb/cairn/linearizability/workloads"
)

// Limits for a cluster on one machine.
const (
	minNodes, maxNodes = 3, 9
	maxClients         = 1000
	maxLength          = 24 * time.Hour
)

// topologies are the values of --topology.
var topologies = map[string]cluster.Topology{"": {}, "2+1": {Copies: 2}, "2+2+1": {Copies: 4}}

// runFlags are the flags of run.
type runFlags struct {
	nodes, clients, minOK    int
	length, pause            time.Duration
	workloads, nemeses       []string
	mix, loopback, endurance bool
	smallDisks               bool
	seed                     uint64
	report, output           string
	binary, database         string
	topology                 string
	splits                   cluster.Splits
	minRate, minQuietRate    float64
	maxRecovery              time.Duration
	logger                   *slog.Logger
	reportRoot, started      string
}

func newRun(out, errOut io.Writer) *cobra.Command {
	f := &runFlags{reportRoot: filepath.Join("out", "jepsen")}
	limits := jepsen.DefaultLimits()
	c := &cobra.Command{
		Use:   "run",
		Short: "Run a cluster under faults, check its history, and write a report",
		Long: `Start a cluster of real processes, each in its own network namespace, and run clients:
first without faults, then under each nemesis in turn. The history of each stage is checked.
Nemeses that this machine cannot run are skipped.`,
		Example: `  jepsen run --for 10m --nemesis all
  jepsen run --for 5m --nemesis F01,F03 --mix --workload append,bank
  jepsen run --for 1m --loopback --nemesis kill-leader`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			f.logger = slog.New(slog.NewTextHandler(errOut, nil))
			f.started = time.Now().UTC().Format("20060102-150405")
			if !c.Flags().Changed("seed") {
				f.seed = uint64(time.Now().UnixNano()) // the seed is part of the report
			}
			return f.run(c.Context(), out)
		},
	}
	fs := c.Flags()
	fs.SortFlags = false
	fs.IntVar(&f.nodes, "nodes", 5, "number of nodes")
	fs.IntVar(&f.clients, "clients", 30, "number of clients, divided among the workloads")
	fs.DurationVar(&f.length, "for", 10*time.Minute, "`LENGTH` of the run, excluding checks and slow recoveries")
	fs.StringSliceVar(&f.workloads, "workload", []string{"all"}, "`NAMES` of workloads, which run concurrently, or all")
	fs.StringSliceVar(&f.nemeses, "nemesis", []string{"all"},
		"`NAMES` of nemeses or fault classes (see jepsen list), all, or none; "+
			"with --topology, all selects only those for witnesses")
	fs.StringVar(&f.database, "database", "",
		"run the workloads named spread* on the shards of a database; "+
			"`MODE` is a way to run shardkv: embedded, agent (as a separate process) or mixed")
	fs.StringVar(&f.topology, "topology", "",
		"give the database's shards a witness; `NAME` is 2+1 or 2+2+1, and further nodes are spares")
	fs.StringVar(&f.splits.Partition, "splits", "", "split and merge shards all the time; `PARTITION` is key or hash")
	fs.BoolVar(&f.splits.Automatic, "automatic", false, "with --splits: let Cairn split and merge by size and load too")
	fs.BoolVar(&f.splits.Volatile, "volatile", false, "with --async: let leaders acknowledge writes without a sync")
	fs.BoolVar(&f.splits.Async, "async", false, "with --splits: let leaders acknowledge writes alone")
	fs.BoolVar(&f.splits.Owners, "owners", false, "with --splits: split a second group, which has no data")
	fs.BoolVar(&f.smallDisks, "small-disks", false, "put each store on a file system that nemeses can fill; needs root")
	fs.BoolVar(&f.mix, "mix", false, "inject pairs of nemeses instead of one after the other")
	fs.BoolVar(&f.endurance, "endurance", false,
		"measure memory, files and latency after each stage, and fail if one keeps growing; "+
			"two nodes are never restarted")
	fs.DurationVar(&f.pause, "pause", 0, "pause of each client after each request, which limits the load")
	fs.Uint64Var(&f.seed, "seed", 0,
		"`SEED` of all random choices, such as order, durations and target nodes (default: the current time)")
	fs.StringVar(&f.report, "report", "", "`DIR` of the report (default: out/jepsen/TIMESTAMP)")
	fs.StringVar(&f.binary, "binary", "", "`FILE` of the cairn binary to run (default: built from this module)")
	fs.BoolVar(&f.loopback, "loopback", false,
		"run nodes on the loopback interface: needs no root, but skips nemeses that need namespaces")
	fs.Float64Var(&f.minRate, "min-rate", limits.Rate, "minimum operations per second without faults")
	fs.Float64Var(&f.minQuietRate, "min-quiet-rate", limits.QuietRate, "minimum operations per second between faults")
	fs.IntVar(&f.minOK, "min-operations", 0,
		"minimum number of successful operations; the stages are repeated up to twice to reach it")
	fs.DurationVar(&f.maxRecovery, "max-recovery", limits.Recovery,
		"maximum time after a fault until all clients succeed")
	fs.StringVarP(&f.output, "output", "o", "text", "text or json")
	c.MarkFlagsMutuallyExclusive("small-disks", "database")
	return c
}

// selectWorkloads returns the workloads with the given names.
func selectWorkloads(asked []string) ([]linearizability.Kind, error) {
	var out []linearizability.Kind
	var all []string
	for _, k := range workloads.Kinds() {
		all = append(all, k.Name)
	}
	seen := make(map[string]bool)
	for _, name := range asked {
		if name == "all" {
			return workloads.Kinds(), nil
		}
		k, ok := workloads.Named(name)
		if !ok {
			return nil, fmt.Errorf("unknown --workload %s: use all, or some of %s", name, strings.Join(all, ", "))
		}
		if !seen[name] {
			out = append(out, k)
		}
		seen[name] = true
	}
	return out, nil
}

// check validates the flags, expands "all" where its meaning depends on the database, and returns the selected
// workloads. The error lists every invalid flag.
func (f *runFlags) check() ([]linearizability.Kind, error) {
	var problems []error
	if f.nodes < minNodes || f.nodes > maxNodes {
		problems = append(problems, fmt.Errorf("--nodes %d is out of range: use %d to %d", f.nodes, minNodes, maxNodes))
	}
	if f.length <= 0 || f.length > maxLength {
		problems = append(problems,
			fmt.Errorf("--for %s is out of range: use a positive duration up to %s", f.length, maxLength))
	}
	if f.minRate <= 0 || f.minQuietRate <= 0 || f.maxRecovery <= 0 {
		problems = append(problems,
			errors.New("--min-rate, --min-quiet-rate and --max-recovery must be above 0: an idle run must not pass"))
	}
	database := cluster.Database(f.database)
	known := []cluster.Database{"", cluster.Embedded, cluster.Agent, cluster.Mixed}
	if !slices.Contains(known, database) {
		problems = append(problems,
			fmt.Errorf("unknown --database %s: use embedded, agent or mixed", f.database))
	}
	if t, ok := topologies[f.topology]; !ok {
		problems = append(problems, fmt.Errorf("unknown --topology %s: use 2+1 or 2+2+1", f.topology))
	} else if err := t.Validate(f.nodes, database); err != nil {
		problems = append(problems, fmt.Errorf("--topology %s: %w", f.topology, err))
	}
	if f.topology != "" && slices.Equal(f.nemeses, []string{"all"}) {
		f.nemeses = []string{string(cluster.Witnesses)}
	}
	if f.endurance &&
		(f.mix || f.minOK > 0 || database != "" && database != cluster.Agent || !slices.Contains(f.workloads, "all")) {
		problems = append(problems, errors.New("--endurance runs all workloads, without --mix and --min-operations, "+
			"and with no --database other than agent"))
	}
	onlyShards := f.database != "" && !f.endurance
	if onlyShards && slices.Contains(f.workloads, "all") {
		f.workloads = database.Workloads()
	}
	if err := f.splits.Validate(database, topologies[f.topology], f.workloads); err != nil {
		problems = append(problems, fmt.Errorf("--splits: %w", err))
	}
	ks, err := selectWorkloads(f.workloads)
	for _, k := range ks {
		if onlyShards && !slices.Contains(database.Workloads(), k.Name) {
			problems = append(problems, fmt.Errorf("--workload %s cannot run on shards: use %s",
				k.Name, strings.Join(database.Workloads(), ", ")))
		}
	}
	if err != nil {
		problems = append(problems, err)
	} else if f.clients < len(ks) || f.clients > maxClients {
		problems = append(problems,
			fmt.Errorf("--clients %d is out of range: use %d (one per workload) to %d", f.clients, len(ks), maxClients))
	}
	if err := checkOutput(f.output); err != nil {
		problems = append(problems, err)
	}
	if len(problems) > 0 {
		return nil, &usageError{errors.Join(problems...)}
	}
	return ks, nil
}

// missingCapabilities returns the capabilities that this machine or this run lacks, with the reasons.
func (f *runFlags) missingCapabilities(ks []linearizability.Kind) (missing map[cluster.Capability]string) {
	if !f.loopback {
		missing = cluster.MissingCapabilities()
	} else {
		missing = cluster.MissingOnLoopback()
	}
	if !slices.ContainsFunc(ks, func(k linearizability.Kind) bool { return k.SplitKey != nil }) {
		missing[cluster.Ranges] = "no workload uses a keyspace with many ranges"
	}
	database := cluster.Database(f.database)
	if database != "" && !f.endurance {
		missing[cluster.Ranges] = "the workloads run on shards"
	}
	if database == "" {
		missing[cluster.Shards] = "needs --database embedded, agent or mixed"
	}
	if database != cluster.Agent && database != cluster.Mixed {
		missing[cluster.Agents] = "needs --database agent or mixed"
	}
	if f.splits.Partition == "" {
		missing[cluster.Cuts] = "needs --splits"
	}
	if !f.smallDisks {
		missing[nemesis.SmallDisks] = "needs --small-disks"
	}
	maps.Copy(missing, topologies[f.topology].MissingCapabilities())
	return missing
}

func (f *runFlags) run(ctx context.Context, out io.Writer) error {
	ks, err := f.check()
	if err != nil {
		return err
	}
	missing := f.missingCapabilities(ks)
	nemeses, skipped, err := jepsen.Select(f.nemeses, missing)
	if err != nil {
		return usagef("--nemesis: %w", err)
	}
	if why, lacks := missing[cluster.Namespaces]; lacks && !f.loopback {
		fmt.Fprintf(out, "skipped: %s: %d nemeses were not run; use --loopback to run those that need no namespaces\n",
			why, len(nemeses)+len(skipped))
		return nil
	}
	dir := f.report
	if dir == "" {
		dir = filepath.Join(f.reportRoot, f.started)
	}
	rep, err := f.runCluster(ctx, dir, jepsen.Options{
		Name:      filepath.Base(dir),
		Dir:       dir,
		Workloads: ks,
		Nemeses:   nemeses,
		Skipped:   skipped,
		Mix:       f.mix,
		Clients:   f.clients,
		Length:    f.length,
		Pause:     f.pause,
		Seed:      f.seed,
		MinOK:     f.minOK,
		Logger:    f.logger,
		Limits:    jepsen.Limits{Rate: f.minRate, QuietRate: f.minQuietRate, Recovery: f.maxRecovery},
	})
	if err != nil {
		return err
	}
	if f.output == "json" {
		err = printJSON(out, rep)
	} else {
		err = printSummary(out, dir, rep)
	}
	if err == nil && !rep.Passed {
		err = errNotPassed
	}
	return err
}

// runCluster runs a cluster. If the run passes, it deletes the stores.
func (f *runFlags) runCluster(ctx context.Context, dir string, o jepsen.Options) (rep *jepsen.Report, err error) {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return nil, fmt.Errorf("report: %w", err)
	}
	stores := filepath.Join(dir, "cluster")
	cfg := cluster.Config{
		Nodes:      f.nodes,
		Dir:        stores,
		Binary:     f.binary,
		Loopback:   f.loopback,
		Database:   cluster.Database(f.database),
		Topology:   topologies[f.topology],
		Splits:     f.splits,
		Endurance:  f.endurance,
		SmallDisks: f.smallDisks,
		Logger:     f.logger,
	}
	c, err := cluster.Start(ctx, cfg)
	if err != nil {
		return nil, err
	}
	defer func() {
		err = errors.Join(err, c.Close())
		if err == nil && rep.Passed {
			err = os.RemoveAll(stores)
		}
	}()
	return jepsen.Run(ctx, c, o)
}

// printSummary prints a short result. The HTML page contains the details.
func printSummary(out io.Writer, dir string, r *jepsen.Report) error {
	result := "PASSED"
	if !r.Passed {
		result = "FAILED"
	}
	var b strings.Builder
	fmt.Fprintf(&b, "%s: seed %d: %d operations (%d ok, %d failed, %d unknown) in %d stages, "+
		"%d checked in %.0f s, %d nemeses skipped\n",
		result, r.Seed, r.Operations.Total(), r.Operations.OK, r.Operations.Failed, r.Operations.Unknown, len(r.Stages),
		r.Checked, r.CheckSeconds, len(r.Skipped))
	if r.Events > 0 {
		fmt.Fprintf(&b, "  %d watch events checked\n", r.Events)
	}
	if r.Ranges > 0 {
		fmt.Fprintf(&b,
			"  %d ranges at the end, %d splits, %d merges, %d moves, %d transfers, %d refused, %d without a response\n",
			r.Ranges, r.Changes.Splits, r.Changes.Merges, r.Changes.Moves, r.Changes.Transfers,
			r.Changes.Refused, r.Changes.Unanswered)
	}
	if r.Roles != nil {
		fmt.Fprintf(&b, "  %v\n", r.Roles)
	}
	if r.Cuts != nil {
		fmt.Fprintf(&b, "  %s\n", strings.ReplaceAll(r.Cuts.String(), "\n", "\n  "))
	}
	for _, s := range r.Skipped {
		fmt.Fprintf(&b, "  skipped %s: %s\n", s.Nemesis, s.Why)
	}
	for _, x := range r.Failures {
		first, _, more := strings.Cut(x.What, "\n")
		if more {
			first += " …"
		}
		fmt.Fprintf(&b, "  stage %d, %s: %s\n", x.Stage, x.Checker, first)
	}
	fmt.Fprintf(&b, "%s\n", filepath.Join(dir, "index.html"))
	_, err := io.WriteString(out, b.String())
	return err
}
