package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/allocator/simulate"
)

// maxScenarioBytes limits the size of a scenario file. The parser limits the number of lines.
const maxScenarioBytes = 4 << 20

// simFlags are the flags of cairn sim.
type simFlags struct {
	host        *hostFlag
	fromCluster bool
	example     string
	examples    bool
	seed        uint64
	svg         string
	output      *outputFlag
}

func newSim(e env) *cobra.Command {
	c := &cobra.Command{
		Use:   "sim [FILE]",
		Short: "Simulate the placement of replicas",
		Long: `Simulate how a cluster would place its replicas. A scenario describes the nodes, the keyspaces, events
such as a failed node, and the expected results. The simulation uses the same planner as a real cluster. For
each event, it prints how many replicas moved, the minimum number that had to move, how long it took, how
balanced the nodes were, and which ranges lacked replicas or violated a constraint.

The simulation leaves out observers and shards with witnesses. Use cairn what-if for those.

With --from-cluster, the simulation starts with the nodes, ranges and policies of the cluster at --host, and
FILE contains only events, policies and expectations. This only reads from the cluster. Range sizes are
estimates.

FILE can be - for standard input. --examples lists the built-in scenarios, and --example NAME prints one,
which also shows the syntax.`,
		Example: `  cairn sim --example lose-a-node > scenario.txt
  cairn sim scenario.txt --svg result.svg
  cairn sim scenario.txt --seed 7 -o json | jq .total
  echo 'at 1m fail zone=b' | cairn sim --from-cluster -`,
		Args: cobra.MaximumNArgs(1),
	}
	describeExit(c, exitFailed, "An expectation of the scenario was not met, or the simulation could not run.")
	f := simFlags{host: addHostFlags(c, e)}
	c.Flags().BoolVar(&f.fromCluster, "from-cluster", false, "start with the state of the cluster at --host")
	c.Flags().StringVar(&f.example, "example", "", "print the built-in scenario `NAME`")
	c.Flags().BoolVar(&f.examples, "examples", false, "list the built-in scenarios")
	c.Flags().Uint64Var(&f.seed, "seed", 0, "use `SEED` for the random numbers (default: the seed of the scenario)")
	c.Flags().StringVar(&f.svg, "svg", "", "write a diagram of the simulation to `FILE`")
	f.output = addOutputFlag(c)
	completeValues(c, "example", simulate.Examples()...)
	c.MarkFlagsMutuallyExclusive("example", "examples", "from-cluster")
	c.RunE = func(c *cobra.Command, args []string) error { return f.run(c.Context(), e, c.InOrStdin(), args) }
	return c
}

func (f *simFlags) run(ctx context.Context, e env, stdin io.Reader, args []string) error {
	out, err := f.output.printer(e)
	if err != nil {
		return err
	}
	switch {
	case f.examples:
		_, err := fmt.Fprintln(e.out, strings.Join(simulate.Examples(), "\n"))
		return err
	case f.example != "":
		text, err := simulate.Example(f.example)
		if err != nil {
			return &usageError{[]error{err}}
		}
		_, err = io.WriteString(e.out, text)
		return err
	case len(args) == 0 && !f.fromCluster:
		return usageErrorf(
			"no scenario: give a FILE, or - for standard input; cairn sim --examples lists built-in ones")
	}
	s, err := f.scenario(stdin, args)
	if err != nil {
		return err
	}
	if f.fromCluster {
		if err := loadCluster(ctx, f.host, s); err != nil {
			return err
		}
	}
	if f.seed != 0 {
		s.Seed = f.seed
	}
	r, err := simulate.Run(s, nil)
	if err != nil {
		return fmt.Errorf("sim: %s: %w", s.Name, err)
	}
	return f.show(out, r)
}

// scenario reads the scenario from the file or standard input. Without an argument, the scenario has no events.
func (f *simFlags) scenario(stdin io.Reader, args []string) (*simulate.Scenario, error) {
	if len(args) == 0 {
		return simulate.Parse("current cluster", "")
	}
	name, in := args[0], stdin
	if name != "-" {
		file, err := os.Open(name)
		if err != nil {
			return nil, &usageError{[]error{err}}
		}
		defer func() { _ = file.Close() }()
		in = file
	}
	text, err := io.ReadAll(io.LimitReader(in, maxScenarioBytes+1))
	if err != nil {
		return nil, fmt.Errorf("sim: %s: %w", name, err)
	}
	if len(text) > maxScenarioBytes {
		return nil, usageErrorf("%s is too large for a scenario (limit: %s)", name, simulate.Bytes(maxScenarioBytes))
	}
	if name == "-" {
		name = "standard input"
	}
	s, err := simulate.Parse(name, string(text))
	if err != nil {
		return nil, usageErrorf("parse %s:\n%w", name, err)
	}
	return s, nil
}

// show prints the result, writes the SVG file, and returns an exitError if an expectation is not met.
func (f *simFlags) show(out printer, r *simulate.Result) error {
	if f.svg != "" {
		svg, err := r.SVG()
		if err != nil {
			return fmt.Errorf("sim: %w", err)
		}
		if err := os.WriteFile(f.svg, svg, 0o644); err != nil {
			return fmt.Errorf("sim: %w", err)
		}
	}
	var err error
	if out.json {
		err = out.encode(r)
	} else {
		err = r.Print(out.writer)
	}
	if err != nil {
		return err
	}
	failed := 0
	for _, x := range r.Expected {
		if !x.OK {
			failed++
		}
	}
	if failed > 0 {
		return &exitError{exitFailed, fmt.Sprintf("sim: %d of %d expectations not met", failed, len(r.Expected))}
	}
	return nil
}
