package jepsen

import (
	"bytes"
	"context"
	"fmt"
	"io/fs"
	"iter"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/oracle"
)

// Search plays many scenarios.
type Search struct {
	Player  *Player
	Dir     string // keeps the reports of failed scenarios, each in a folder with the name of its seed
	Workers int
	// Twice plays each scenario a second time with a different GOGC, and fails the scenario if the two hashes differ.
	Twice bool
	// Guided replaces every second scenario by a variation of an earlier one that has reached something rare. What a
	// seed does then depends on the earlier seeds, so only its scenario file can replay it.
	Guided bool
	// OnResult is called after each scenario, by one goroutine at a time. If it returns false, no further
	// scenario starts.
	OnResult func(s Scenario, out *Outcome, sum *Summary) bool
}

// Summary adds up the outcomes of a search.
type Summary struct {
	Played       int
	Failed       []uint64 // seeds
	Virtual, CPU time.Duration
	Faulty       time.Duration // see Outcome
	Situations   linearizability.Reach
	Roles        cluster.Roles     // of the scenarios with a witness
	Cuts         cluster.CutTotals // of the scenarios with splits
	Judged       oracle.Totals     // of the scenarios with a layout
	Batched      uint64            // see StageReport
	Combined     uint64            // see StageReport
	corpus       corpus
}

// Run plays scenarios until there are no more, or OnResult ends the search. After an error, the summary is incomplete.
func (s *Search) Run(ctx context.Context, scenarios iter.Seq[Scenario]) (*Summary, error) {
	sum := &Summary{
		Cuts:       cluster.CutTotals{},
		Judged:     oracle.Totals{},
		Situations: linearizability.Reach{},
		corpus:     corpus{},
	}
	more := true
	var mu sync.Mutex
	next, stop := iter.Pull(scenarios)
	defer stop()
	take := func() (Scenario, bool) {
		mu.Lock()
		defer mu.Unlock()
		scenario, ok := next()
		if ok && s.Guided && scenario.Seed%2 == 1 {
			scenario = sum.corpus.vary(scenario)
		}
		return scenario, ok && more
	}
	workers, ctx := errgroup.WithContext(ctx)
	for range s.Workers {
		workers.Go(func() error {
			for scenario, ok := take(); ok; scenario, ok = take() {
				out, err := s.play(ctx, scenario)
				if err != nil {
					return fmt.Errorf("seed %d: %w", scenario.Seed, err)
				}
				mu.Lock()
				sum.add(scenario, out)
				more = s.OnResult(scenario, out, sum) && more
				mu.Unlock()
			}
			return nil
		})
	}
	return sum, workers.Wait()
}

// ReportDir returns the folder with the report of a seed.
func (s *Search) ReportDir(seed uint64) string { return filepath.Join(s.Dir, fmt.Sprint(seed)) }

func (s *Search) play(ctx context.Context, scenario Scenario) (*Outcome, error) {
	dir := s.ReportDir(scenario.Seed)
	out, err := s.Player.Play(ctx, scenario, dir)
	if err == nil && s.Twice {
		var second *Outcome
		other := *s.Player
		other.Env = append(slices.Clone(other.Env), "GOGC=130")
		second, err = other.Play(ctx, scenario, filepath.Join(dir, "second"))
		if err == nil && second.Hash != out.Hash {
			what := fmt.Sprintf("hashes %s and %s: compare %s with second/%[3]s", out.Hash, second.Hash, logFile)
			out.Failures = append(out.Failures, Failure{wholeRun, "runs are reproducible", what})
		}
	}
	if err == nil && len(out.Failures) == 0 {
		err = os.RemoveAll(dir)
	}
	return out, err
}

func (sum *Summary) add(s Scenario, out *Outcome) {
	sum.Played, sum.Virtual, sum.CPU = sum.Played+1, sum.Virtual+out.Virtual, sum.CPU+out.CPU
	if len(out.Failures) > 0 {
		sum.Failed = append(sum.Failed, s.Seed)
	}
	sum.Batched += out.Batched
	sum.Combined += out.Combined
	sum.Cuts.Add(out.Cuts)
	sum.Judged.Add(out.Judged)
	if out.Roles != nil {
		sum.Roles.Add(out.Roles)
	}
	sum.Faulty += out.Faulty
	sum.Situations.Add(out.Situations)
	sum.corpus.add(&out.Scenario, out.Reached)
}

// NotEntered returns those of the given error branches that no scenario has entered.
func (sum *Summary) NotEntered(branches []string) []string {
	return slices.DeleteFunc(slices.Clone(branches), func(position string) bool { return sum.corpus[position] != nil })
}

// logCall matches a call of a logger with a constant message.
var logCall = regexp.MustCompile(`(?i:log|logger)\.(?:Debug|Info|Warn|Error)\("([^"\\]+)"[,)]`)

// Unreached returns the log messages of package node and below that no scenario has logged, each with its position, and
// the number of all messages. A node logs when something rare has happened, so an unreached message points to a
// situation that the search has not tested. root is the directory of the module.
func (sum *Summary) Unreached(root string) (unreached []string, all int, err error) {
	tree := os.DirFS(root)
	err = fs.WalkDir(tree, "node", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		text, err := fs.ReadFile(tree, path)
		for _, at := range logCall.FindAllSubmatchIndex(text, -1) {
			all++
			if message := string(text[at[2]:at[3]]); sum.corpus[message] == nil {
				line := 1 + bytes.Count(text[:at[0]], []byte("\n"))
				unreached = append(unreached, fmt.Sprintf("%s:%d: %s", path, line, message))
			}
		}
		return err
	})
	return unreached, all, err
}

// shrinkSeeds is the number of seeds with which Shrink tries a smaller scenario. Any change to a scenario alters the
// order in which goroutines run, so a bug may need several tries to show again.
const shrinkSeeds = 3

// Shrink searches for the smallest scenario in which the named checker still fails, and calls found for each smaller
// scenario on the way. dir is a scratch directory. When ctx ends, Shrink returns the smallest scenario so far.
func (p *Player) Shrink(ctx context.Context, s Scenario, checker, dir string, found func(Scenario)) Scenario {
	fails := func(smaller Scenario) bool {
		for try := range uint64(shrinkSeeds) {
			smaller.Seed = s.Seed + try
			out, err := p.Play(ctx, smaller, dir)
			if err == nil && slices.ContainsFunc(out.Failures, func(f Failure) bool { return f.Checker == checker }) {
				s = smaller
				return true
			}
		}
		return false
	}
	for i := 0; i < len(s.reductions()) && ctx.Err() == nil; {
		if smaller := s.reductions()[i]; smaller.Validate() == nil && fails(smaller) {
			found(s)
		} else {
			i++
		}
	}
	return s
}

// reductions returns scenarios that are one step smaller, those with the largest steps first.
func (s Scenario) reductions() (all []Scenario) {
	add := func(applies bool, change func(*Scenario)) {
		if smaller := s; applies {
			change(&smaller)
			all = append(all, smaller)
		}
	}
	half := len(s.Rounds) / 2
	add(half > 0, func(s *Scenario) { s.Rounds = s.Rounds[:half] })
	add(half > 0, func(s *Scenario) { s.Rounds = s.Rounds[half:] })
	limits := slices.Sorted(maps.Keys(s.Limits))
	for _, dropped := range [][]string{limits, limits[:len(limits)/2], limits[len(limits)/2:]} {
		add(len(dropped) > 0, func(s *Scenario) {
			s.Limits = maps.Clone(s.Limits)
			maps.DeleteFunc(s.Limits, func(name string, _ int64) bool { return slices.Contains(dropped, name) })
		})
	}
	add(s.Nodes > cluster.Zones, func(s *Scenario) { s.Nodes = cluster.Zones })
	add(s.Layout.IsSet(), func(s *Scenario) { s.Nodes-- })
	add(s.Layout.Shards > 1, func(s *Scenario) { s.Layout.Shards = 1 })
	add(s.Database != "", func(s *Scenario) { s.Database = "" })
	add(s.Topology.Observers > 0, func(s *Scenario) { s.Nodes, s.Topology.Observers = s.Nodes-s.Topology.Observers, 0 })
	add(s.Splits.Automatic, func(s *Scenario) { s.Splits.Automatic = false })
	add(s.Secure, func(s *Scenario) { s.Secure = false })
	add(s.RoundTripMillis > 0, func(s *Scenario) { s.RoundTripMillis = 0 })
	add(len(s.Flags) > 0, func(s *Scenario) { s.Flags = nil })
	add(len(s.Policies) > 0, func(s *Scenario) { s.Policies = nil })
	add(len(s.Finale) > 0, func(s *Scenario) { s.Finale = nil })
	add(len(s.Formation.Nemeses) > 0, func(s *Scenario) { s.Formation = Round{} })
	add(len(s.FirstChores) > 0, func(s *Scenario) { s.FirstChores = nil })
	for i := range s.Chores {
		add(true, func(s *Scenario) { s.Chores = except(s.Chores, i) })
	}
	for i := range s.Workloads {
		add(true, func(s *Scenario) { s.Workloads = except(s.Workloads, i) })
	}
	for i := range s.Rounds {
		add(true, func(s *Scenario) { s.Rounds = except(s.Rounds, i) })
	}
	for i, rd := range s.Rounds {
		for j := range rd.Nemeses {
			add(len(rd.Nemeses) > 1, func(s *Scenario) {
				s.Rounds = slices.Clone(s.Rounds)
				s.Rounds[i].Nemeses = except(rd.Nemeses, j)
			})
		}
	}
	return all
}

// except returns a copy of a slice without one element.
func except[T any](items []T, i int) []T { return slices.Delete(slices.Clone(items), i, i+1) }
