package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/linearizability/mutants"
	"github.com/cairndb/cairn/linearizability/sim"
)

func newMutants() *cobra.Command {
	var (
		names []string
		tests bool
		h     hunt
	)
	c := &cobra.Command{
		Use: "mutants", Short: "Plant known bugs and report how many seeds it takes to find them", Args: cobra.NoArgs,
		Long: "Plant known bugs, one at a time, and report how many seeds it takes to find them.\n" +
			"Each bug is a patch in " +
			mutants.Dir + ".\n" +
			"Run it in the source tree: it builds the simulator, or tests, with each patch.",
		Example: "  sim mutants\n  sim mutants --name blind-retry --hunts 5\n  sim mutants --tests",
		RunE: func(cmd *cobra.Command, _ []string) error {
			root, err := mutants.Root()
			if err != nil {
				return err
			}
			all, err := mutants.Load(root)
			if err != nil {
				return err
			}
			chosen := slices.DeleteFunc(slices.Clone(all), func(m *mutants.Mutant) bool { return m.Virtual && !tests })
			if len(names) > 0 {
				chosen = nil
			}
			for _, name := range names {
				i := slices.IndexFunc(all, func(m *mutants.Mutant) bool { return m.Name == name })
				if i < 0 {
					return fmt.Errorf("unknown planted bug %q: there is no %s/%s.patch", name, mutants.Dir, name)
				}
				chosen = append(chosen, all[i])
			}
			if tests {
				return runTests(cmd.OutOrStdout(), root, chosen)
			}
			return h.run(cmd.Context(), cmd.OutOrStdout(), root, chosen)
		},
	}
	c.Flags().StringSliceVar(&names, "name", nil, "only these planted bugs")
	c.Flags().BoolVar(&tests, "tests", false, "run the Go tests listed in each patch instead of the simulator")
	c.Flags().Uint64Var(&h.seeds, "seeds", 400, "maximum number of seeds per hunt")
	c.Flags().IntVar(&h.hunts, "hunts", 3, "number of hunts per bug; a hunt runs seeds until one fails")
	c.Flags().Uint64Var(&h.first, "first", 1, "the first seed")
	c.Flags().BoolVar(&h.txns, "txns", false, "add cross-range transactions to every seed")
	return c
}

// hunt configures the search for a planted bug. One hunt runs consecutive seeds until a seed fails. Several hunts, each
// from a different first seed, show how many seeds it typically takes to find the bug.
type hunt struct {
	first, seeds uint64
	hunts        int
	txns         bool
}

func (h *hunt) run(ctx context.Context, out io.Writer, root string, all []*mutants.Mutant) error {
	dir, err := os.MkdirTemp("", "cairn-mutants-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	survived := 0
	for _, m := range all {
		worker, err := build(m, root, dir)
		if err != nil {
			return err
		}
		var seedsNeeded []int
		lastFailure := ""
		for n := range h.hunts {
			sum, err := h.runUntilFailure(ctx, worker, h.first+uint64(n)*h.seeds)
			if err != nil {
				return err
			}
			if len(sum.Failures) > 0 {
				failure := sum.Failures[0]
				seedsNeeded = append(seedsNeeded, sum.Seeds)
				lastFailure = fmt.Sprintf("seed %d: %s: %s", failure.Seed, failure.Checker, failure.What)
			}
		}
		if len(seedsNeeded) == 0 {
			survived++
			fmt.Fprintf(out, "%-28s SURVIVED %d seeds\n", m.Name, h.seeds*uint64(h.hunts))
			continue
		}
		slices.Sort(seedsNeeded)
		lastFailure, _, _ = strings.Cut(lastFailure, "\n")
		fmt.Fprintf(out, "%-28s found in %d of %d hunts, median %d seeds: %.160s\n",
			m.Name, len(seedsNeeded), h.hunts, seedsNeeded[len(seedsNeeded)/2], lastFailure)
	}
	return printTotals(out, len(all), survived)
}

// runUntilFailure runs seeds in parallel until one fails.
func (h *hunt) runUntilFailure(ctx context.Context, worker string, first uint64) (*sim.Summary, error) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	m := &sim.Batch{
		First: first, Seeds: h.seeds, Workers: runtime.NumCPU(), Limit: 5 * time.Minute,
		Command: func() *exec.Cmd {
			return exec.Command(worker, "worker", fmt.Sprint("--txns=", h.txns))
		},
		Progress: func(s *sim.Summary) {
			if len(s.Failures) > 0 {
				stop()
			}
		},
	}
	return m.Run(ctx)
}

// build builds this command with a planted bug.
func build(m *mutants.Mutant, root, dir string) (string, error) {
	overlay, err := m.Overlay(root, dir)
	if err != nil {
		return "", err
	}
	binary := filepath.Join(dir, "sim")
	cmd := exec.Command("go", "build", "-overlay", overlay, "-o", binary, "./linearizability/cmd/sim")
	cmd.Dir = root
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("%s does not compile: %w\n%s", m.Name, err, out)
	}
	return binary, nil
}

// runTests runs the tests listed in each patch, with the bug planted. Each test must fail.
func runTests(out io.Writer, root string, all []*mutants.Mutant) error {
	type job struct {
		mutant *mutants.Mutant
		args   []string
	}
	jobs := make(chan job)
	var (
		mu              sync.Mutex
		wg              sync.WaitGroup
		total, survived int
		firstErr        error
	)
	for range runtime.NumCPU() {
		wg.Go(func() {
			for j := range jobs {
				began := time.Now()
				found, text, err := j.mutant.Test(root, j.args)
				mu.Lock()
				total++
				if firstErr == nil {
					firstErr = err
				}
				if what := strings.Join(j.args, " "); found {
					fmt.Fprintf(out, "%-28s found after %4.1fs by %s\n",
						j.mutant.Name, time.Since(began).Seconds(), what)
				} else if err == nil {
					survived++
					fmt.Fprintf(out, "%-28s SURVIVED %s\n%s", j.mutant.Name, what, text)
				}
				mu.Unlock()
			}
		})
	}
	for _, m := range all {
		for _, args := range m.Tests {
			jobs <- job{m, args}
		}
	}
	close(jobs)
	wg.Wait()
	if firstErr != nil {
		return firstErr
	}
	return printTotals(out, total, survived)
}

// printTotals prints how many planted bugs were found, and returns errFailed if any survived.
func printTotals(out io.Writer, total, survived int) error {
	fmt.Fprintf(out, "%d of %d found\n", total-survived, total)
	if survived > 0 {
		return errFailed
	}
	return nil
}
