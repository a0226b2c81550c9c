package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"math"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/linearizability/jepsen"
	"github.com/cairndb/cairn/linearizability/mutants"
)

// buildFlags control how the binary that runs scenarios is built.
type buildFlags struct {
	dir   string
	plant string // name of a bug from linearizability/mutants to build into the nodes
}

func (f *buildFlags) register(c *cobra.Command) {
	c.Flags().StringVar(&f.dir, "report", filepath.Join("out", "virtual"), "`DIR` for the reports, and for the binary")
	c.Flags().StringVar(&f.plant, "plant", "",
		"build the nodes with a planted bug; `NAME` is a patch in "+mutants.Dir)
}

// replayCommand returns the command that replays a report. It repeats the flags that change the code, because they
// also change what a seed does.
func (f *buildFlags) replayCommand(report string) string {
	command := "jepsen replay " + filepath.Join(report, "scenario.json")
	if f.plant != "" {
		command += " --plant " + f.plant
	}
	return command
}

func (f *buildFlags) build(ctx context.Context) (*jepsen.Player, error) {
	root, err := mutants.Root()
	if err != nil {
		return nil, err
	}
	planted, env, err := f.plantedBug(root)
	if err != nil {
		return nil, err
	}
	player, err := jepsen.Build(ctx, root, f.dir, planted)
	if err != nil {
		return nil, err
	}
	player.Env = env
	return player, nil
}

// plantedBug returns the changed files and the environment for --plant. They are those of the command mutants, so that
// a seed does the same in both commands.
func (f *buildFlags) plantedBug(root string) (sources map[string]string, env []string, err error) {
	if f.plant == "" {
		return nil, nil, nil
	}
	all, err := mutants.Load(root)
	if err != nil {
		return nil, nil, err
	}
	i := slices.IndexFunc(all, func(m *mutants.Mutant) bool { return m.Name == f.plant })
	if i < 0 {
		return nil, nil, usagef("unknown --plant %s: there is no %s/%[1]s.patch", f.plant, mutants.Dir)
	}
	schemata, err := mutants.NewSchemata(root, all)
	if err != nil {
		return nil, nil, err
	}
	sources, err = schemata.SourcesWith(all[i])
	return sources, []string{all[i].Env()}, err
}

// searchFlags are the flags of search.
type searchFlags struct {
	buildFlags
	first, seeds     uint64
	nodes, workers   int
	length, cpu      time.Duration
	twice, keepGoing bool
	verbose, witness bool
	splits, guided   bool
	oracle, cover    bool
	selfElecting     bool
}

func newSearch(out io.Writer) *cobra.Command {
	f := &searchFlags{}
	c := &cobra.Command{
		Use:   "search [SCENARIO_FILE…]",
		Short: "Run many clusters of real nodes in virtual time, each generated from a seed",
		Long: `Run clusters of real nodes in virtual time. The seed determines the cluster, its workloads, faults
and chores, and the order in which goroutines run. If scenario files are given, the seed determines only
what the files do not specify.

Run it in the source tree. The first run compiles every package again, which takes some minutes.`,
		Example: `  jepsen search --seeds 100
  jepsen search --seeds 1000 --witness
  jepsen search --seeds 1000 --splits --keep-going
  jepsen search --seeds 300 --oracle
  jepsen search --first 5000 --for 1h --keep-going --guided
  jepsen search --seeds 20 linearizability/jepsen/testdata/scenarios/*.json
  jepsen search --plant reading-late-unlock --cpu 5m`,
		RunE: func(c *cobra.Command, files []string) error { return f.run(c.Context(), out, files) },
	}
	fs := c.Flags()
	fs.SortFlags = false
	fs.Uint64Var(&f.first, "first", 1, "the first `SEED`")
	fs.Uint64Var(&f.seeds, "seeds", 0, "stop after `N` seeds, or after N seeds per scenario file")
	fs.DurationVar(&f.length, "for", 0, "stop starting new seeds after this `DURATION`")
	fs.DurationVar(&f.cpu, "cpu", 0, "stop starting new seeds after this `DURATION` of CPU time")
	fs.IntVar(&f.nodes, "nodes", jepsen.RandomSize, "number of nodes (default: 3 to 9)")
	fs.BoolVar(&f.witness, "witness", false,
		"draw only clusters whose shard group has a witness, such as 2+1 and 2+2+1")
	fs.BoolVar(&f.splits, "splits", false, "draw only clusters whose shards split and merge")
	fs.BoolVar(&f.oracle, "oracle", false, "draw only clusters whose faults are never healed, and judge their repair")
	fs.BoolVar(&f.selfElecting, "self-electing", false,
		"draw only clusters whose database elects its own leaders; it can be combined with --oracle")
	fs.BoolVar(&f.guided, "guided", false, "replace every second seed by a variation of one that reached rare code")
	fs.BoolVar(&f.cover, "cover", false, "list the log messages and the error branches that no seed has reached")
	fs.IntVar(&f.workers, "workers", runtime.NumCPU(), "number of seeds that run at a time")
	fs.BoolVar(&f.twice, "twice", false, "run each seed twice, and fail if the runs differ")
	fs.BoolVar(&f.keepGoing, "keep-going", false, "continue after a failure")
	fs.BoolVarP(&f.verbose, "verbose", "v", false, "print the hash of each seed")
	f.register(c)
	c.MarkFlagsMutuallyExclusive("nodes", "witness", "splits", "oracle")
	c.MarkFlagsMutuallyExclusive("witness", "splits", "self-electing")
	return c
}

func (f *searchFlags) run(ctx context.Context, out io.Writer, files []string) error {
	if f.seeds == 0 && f.length <= 0 && f.cpu <= 0 {
		return usagef("the search would never end: give --seeds, --for or --cpu")
	}
	if f.workers < 1 {
		return usagef("--workers must be at least 1")
	}
	scenarios, err := f.scenarios(files)
	if err != nil {
		return &usageError{err}
	}
	player, err := f.build(ctx)
	if err != nil {
		return err
	}
	start := time.Now()
	search := &jepsen.Search{Player: player, Dir: f.dir, Workers: f.workers, Twice: f.twice, Guided: f.guided}
	search.OnResult = func(s jepsen.Scenario, o *jepsen.Outcome, sum *jepsen.Summary) bool {
		if len(o.Failures) > 0 {
			printOutcome(out, s, o, 1 /* maxFailures */)
			fmt.Fprintln(out, "  next:", f.replayCommand(search.ReportDir(s.Seed)))
		} else if f.verbose {
			printOutcome(out, s, o, 0 /* maxFailures */)
		}
		return (f.keepGoing || len(sum.Failed) == 0) && (f.length == 0 || time.Since(start) < f.length) &&
			(f.cpu == 0 || sum.CPU < f.cpu)
	}
	sum, err := search.Run(ctx, scenarios)
	fmt.Fprintf(out, "%d of %d seeds failed %v; %.1f virtual hours in %.1f CPU minutes\n",
		len(sum.Failed), sum.Played, sum.Failed, sum.Virtual.Hours(), sum.CPU.Minutes())
	notEntered, branches := sum.NotEntered(player.Program.Branches), len(player.Program.Branches)
	fmt.Fprintf(out, "nemeses were active for %.1f hours; %d of %d error branches in node/... were entered\n",
		sum.Faulty.Hours(), branches-len(notEntered), branches)
	if sum.Batched > 0 {
		fmt.Fprintf(out, "%d operations were sent on streams of batches; %d shared a batch during a fault\n",
			sum.Batched, sum.Combined)
	}
	if sum.Roles.Grows > 0 {
		fmt.Fprintln(out, &sum.Roles)
	}
	if len(sum.Cuts) > 0 {
		fmt.Fprintln(out, sum.Cuts)
	}
	if len(sum.Judged) > 0 {
		fmt.Fprintln(out, sum.Judged)
	}
	idle := sum.Cuts.Check(len(files) == 0)
	if len(files) == 0 && !f.witness && !f.splits && !f.oracle && !f.selfElecting {
		idle = errors.Join(idle, sum.Situations.Check())
	}
	if err == nil && idle != nil {
		fmt.Fprintln(out, "FAILED:", idle)
		err = errNotPassed
	}
	if f.cover {
		fmt.Fprintf(out, "these error branches were never entered:\n%s\n", strings.Join(notEntered, "\n"))
		err = errors.Join(err, printUnreached(out, sum))
	}
	if err == nil && len(sum.Failed) > 0 {
		err = errNotPassed
	}
	return err
}

// printUnreached lists the log messages that no seed has reached.
func printUnreached(out io.Writer, sum *jepsen.Summary) error {
	root, err := mutants.Root()
	if err != nil {
		return err
	}
	unreached, all, err := sum.Unreached(root)
	if err == nil {
		fmt.Fprintf(out, "%d of %d log messages were never reached:\n", len(unreached), all)
		fmt.Fprintln(out, strings.Join(unreached, "\n"))
	}
	return err
}

// scenarios returns the scenarios of the search, with consecutive seeds. If files are given, the scenarios cycle
// through them. Otherwise each scenario is drawn from its seed.
func (f *searchFlags) scenarios(files []string) (iter.Seq[jepsen.Scenario], error) {
	var given []jepsen.Scenario
	for _, file := range files {
		s, err := jepsen.ReadScenario(file)
		if err != nil {
			return nil, err
		}
		given = append(given, s)
	}
	if s := jepsen.Draw(f.first, f.nodes); s.Validate() != nil {
		return nil, fmt.Errorf("--nodes %d: %w", f.nodes, s.Validate())
	}
	count := uint64(math.MaxUint64)
	if f.seeds > 0 {
		count = f.seeds * uint64(max(1, len(given)))
	}
	return func(yield func(jepsen.Scenario) bool) {
		for i := range count {
			s := jepsen.Draw(f.first+i, f.nodes)
			if f.witness {
				s = jepsen.DrawWithWitness(f.first + i)
			} else if f.splits {
				s = jepsen.DrawWithSplits(f.first + i)
			} else if f.oracle {
				s = jepsen.DrawForOracle(f.first + i)
				s.SelfElecting = s.SelfElecting || f.selfElecting
			} else if f.selfElecting {
				s = jepsen.DrawSelfElecting(f.first+i, f.nodes)
			}
			if len(given) > 0 {
				s = given[i%uint64(len(given))]
				s.Seed = f.first + i
			}
			if !yield(s) {
				return
			}
		}
	}, nil
}

// printOutcome prints the verdict of a scenario, and one line for each of its first maxFailures failures.
func printOutcome(out io.Writer, s jepsen.Scenario, o *jepsen.Outcome, maxFailures int) {
	verdict := "passed"
	if len(o.Failures) > 0 {
		verdict = "FAILED"
	}
	fmt.Fprintf(out, "seed %d %s: hash %s, %s virtual, %s CPU\n", s.Seed, verdict, o.Hash,
		o.Virtual.Round(time.Second), o.CPU.Round(100*time.Millisecond))
	for _, f := range o.Failures[:min(maxFailures, len(o.Failures))] {
		fmt.Fprintf(out, "  %s: %.400s\n", f.Checker, strings.ReplaceAll(f.What, "\n", "; "))
	}
}

func newReplay(out io.Writer) *cobra.Command {
	var f buildFlags
	var shrinkFor time.Duration
	c := &cobra.Command{
		Use:   "replay SEED|SCENARIO_FILE",
		Short: "Run one scenario in virtual time, and shrink it if it fails",
		Long: `Run one scenario in virtual time, and write its report with the merged log of all nodes. If it fails,
search for a smaller scenario that fails the same check, and write its report, too.`,
		Example: "  jepsen replay 17\n  jepsen replay out/virtual/17/scenario.json --shrink-for 0",
		Args:    cobra.ExactArgs(1),
	}
	c.Flags().DurationVar(&shrinkFor, "shrink-for", 5*time.Minute, "`DURATION` of the search for a smaller scenario")
	f.register(c)
	c.RunE = func(c *cobra.Command, args []string) error {
		seed, err := strconv.ParseUint(args[0], 10, 64)
		s := jepsen.Draw(seed, jepsen.RandomSize)
		if err != nil {
			if s, err = jepsen.ReadScenario(args[0]); err != nil {
				return &usageError{err}
			}
		}
		player, err := f.build(c.Context())
		if err != nil {
			return err
		}
		return replay(c.Context(), out, player, s, filepath.Join(f.dir, fmt.Sprint(s.Seed)), shrinkFor)
	}
	return c
}

func replay(
	ctx context.Context, out io.Writer, p *jepsen.Player, s jepsen.Scenario, dir string, shrinkFor time.Duration,
) error {
	show := func(s jepsen.Scenario, dir string) (*jepsen.Outcome, error) {
		o, err := p.Play(ctx, s, dir)
		if err == nil {
			fmt.Fprintln(out, o.Scenario)
			printOutcome(out, s, o, len(o.Failures))
			fmt.Fprintf(out, "%s: scenario.json, merged.log, index.html\n", dir)
		}
		return o, err
	}
	o, err := show(s, dir)
	if err != nil || len(o.Failures) == 0 {
		return err
	}
	limit, cancel := context.WithTimeout(ctx, shrinkFor)
	defer cancel()
	steps, dir := 0, filepath.Join(dir, "shrunk")
	s = p.Shrink(limit, o.Scenario, o.Failures[0].Checker, dir, func(s jepsen.Scenario) {
		steps++
		fmt.Fprintf(out, "shrunk to %d nodes, %d rounds, %d workloads and %d chores\n",
			s.Nodes, len(s.Rounds), len(s.Workloads), len(s.Chores))
	})
	if steps > 0 {
		if _, err := show(s, dir); err != nil {
			return err
		}
	}
	return errNotPassed
}

// newPlay returns the command that search and replay run for each scenario.
func newPlay() *cobra.Command {
	return &cobra.Command{
		Use:    "play",
		Hidden: true,
		Args:   cobra.NoArgs,
		RunE:   func(*cobra.Command, []string) error { return jepsen.Play() },
	}
}
