package main

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/linearizability/sim"
)

func newMany() *cobra.Command {
	m := &sim.Batch{}
	var (
		seedDir, summaryPath, output string
		shrinkBudget                 int
		requireAll                   bool
	)
	c := &cobra.Command{
		Use: "many", Short: "Run many seeds in parallel processes", Args: cobra.NoArgs,
		Example: "  sim many --seeds 10000\n" +
			"  sim many --first 10001 --for 10m --summary part2.json\n" +
			"  sim many --seeds 500 --class F01,F02",
		RunE: func(cmd *cobra.Command, _ []string) error {
			self, err := os.Executable()
			if err != nil {
				return err
			}
			m.Command = func() *exec.Cmd {
				args := []string{"worker"}
				for _, class := range m.Only.Classes {
					args = append(args, "--class", class)
				}
				w := exec.Command(self, args...)
				w.Stderr = os.Stderr
				w.Env = append(os.Environ(), "GOGC=400") // a worker's heap is small: trade memory for speed
				return w
			}
			m.Progress = newProgressPrinter(cmd.ErrOrStderr())
			sum, err := m.Run(cmd.Context())
			if err != nil {
				return err
			}
			return report(cmd, m, sum, seedDir, summaryPath, output, shrinkBudget, requireAll)
		},
	}
	f := c.Flags()
	f.Uint64Var(&m.First, "first", 1, "the first seed")
	f.Uint64Var(&m.Seeds, "seeds", 300, "number of seeds")
	f.DurationVar(&m.For, "for", 0, "start no more seeds after this time")
	f.IntVar(&m.Workers, "workers", runtime.NumCPU(), "number of processes")
	f.DurationVar(&m.Limit, "limit", 5*time.Minute, "time limit for one seed")
	f.StringSliceVar(&m.Only.Classes, "class", nil, "inject only faults of these classes (see sim list)")
	f.StringVar(&seedDir, "keep", "out/sim", "directory for shrunk failing seeds")
	f.IntVar(&shrinkBudget, "shrink", 300, "maximum number of runs to shrink a failing seed; 0 keeps it unchanged")
	f.StringVar(&summaryPath, "summary", "", "write statistics to this file, for sim merge")
	f.BoolVar(&requireAll, "require-all", false,
		"fail if a kind of fault never had an effect, or if a required situation never occurred")
	f.StringVarP(&output, "output", "o", "table", "table or json")
	return c
}

// newProgressPrinter returns a function that prints new failures, and a summary every 5 seconds.
func newProgressPrinter(to io.Writer) func(*sim.Summary) {
	last, printed := time.Now(), 0
	return func(s *sim.Summary) {
		for ; printed < len(s.Failures); printed++ {
			fmt.Fprintf(to, "seed %d failed: %s: %.300s\n",
				s.Failures[printed].Seed, s.Failures[printed].Checker, s.Failures[printed].What)
		}
		if time.Since(last) < 5*time.Second {
			return
		}
		last = time.Now()
		fmt.Fprintf(to, "%s: %d seeds, %.1f simulated hours, %d operations, %d failed\n",
			s.Wall.Round(time.Second), s.Seeds, s.Simulated.Hours(), s.OK+s.Failed+s.Unknown, len(s.Failures))
	}
}

// report prints the summary of a run, and shrinks and saves the first failing seeds. It returns errFailed if a seed
// failed, or if requireAll is set and some fault or situation never occurred.
func report(
	cmd *cobra.Command,
	m *sim.Batch,
	sum *sim.Summary,
	seedDir, summaryPath, output string,
	shrinkBudget int,
	requireAll bool,
) error {
	out := cmd.OutOrStdout()
	if output == "json" {
		if err := json.NewEncoder(out).Encode(sum); err != nil {
			return err
		}
	} else {
		fmt.Fprint(out, sum)
	}
	if summaryPath != "" {
		raw, err := json.Marshal(sum)
		if err == nil {
			err = os.WriteFile(summaryPath, raw, 0o644)
		}
		if err != nil {
			return err
		}
	}
	for i, failure := range sum.Failures {
		if i == 5 {
			fmt.Fprintf(cmd.ErrOrStderr(), "%d more seeds failed, and were not shrunk\n", len(sum.Failures)-i)
			break
		}
		path, err := shrinkAndSave(sim.Draw(failure.Seed, m.Only), shrinkBudget, seedDir)
		if err != nil {
			return err
		}
		fmt.Fprintf(cmd.ErrOrStderr(), "seed %d: written to %s\n", failure.Seed, path)
	}
	missing := sum.UnfiredFaults(m.Only)
	if len(missing) > 0 {
		fmt.Fprintf(cmd.ErrOrStderr(), "faults without effect: %v\n", missing)
	}
	var unseen []string
	if requireAll {
		unseen = sum.UnreachedSituations()
	}
	if len(unseen) > 0 {
		fmt.Fprintf(cmd.ErrOrStderr(), "situations that never occurred: %v\n", unseen)
	}
	if len(sum.Failures) > 0 || requireAll && len(missing)+len(unseen) > 0 {
		return errFailed
	}
	return nil
}

// shrinkAndSave shrinks a failing plan and writes it to a file.
func shrinkAndSave(p *sim.Plan, budget int, dir string) (string, error) {
	small, r := sim.Shrink(p, budget, sim.RunSafely, nil)
	if r.Passed() {
		return "", fmt.Errorf("seed %d failed before, but passes now: the simulation is not deterministic", p.Seed)
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	path := filepath.Join(dir, fmt.Sprintf("seed-%d.json", p.Seed))
	v := r.Violations[0]
	return path, (&sim.SeedFile{Found: v.What, Checker: v.Checker, Plan: small}).Write(path)
}

func newWorker() *cobra.Command {
	var only sim.Filter
	c := &cobra.Command{
		Use: "worker", Short: "Run seeds from standard input (started by many)", Hidden: true, Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return sim.RunWorker(cmd.InOrStdin(), cmd.OutOrStdout(), only)
		},
	}
	c.Flags().StringSliceVar(&only.Classes, "class", nil, "only faults of these classes")
	return c
}

func newMerge() *cobra.Command {
	return &cobra.Command{
		Use: "merge FILE...", Short: "Combine the summaries of several runs of sim many", Args: cobra.MinimumNArgs(1),
		Example: "  sim merge part1.json part2.json",
		RunE: func(cmd *cobra.Command, args []string) error {
			var total *sim.Summary
			for _, path := range args {
				raw, err := os.ReadFile(path)
				if err != nil {
					return err
				}
				s := &sim.Summary{}
				if err := json.Unmarshal(raw, s); err != nil {
					return fmt.Errorf("%s: %w", path, err)
				}
				if total == nil {
					total = s
				} else {
					total.Merge(s)
				}
			}
			fmt.Fprint(cmd.OutOrStdout(), total)
			return nil
		},
	}
}
