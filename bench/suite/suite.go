// Package suite provides what all benchmarks share: the command line, building and starting servers, and the order in
// which subjects are compared.
package suite

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Suite is a benchmark, and a subcommand of bench.
type Suite struct {
	Name    string
	Summary string // one line
	Method  string // what the suite does, for --help

	// Rounds and Length are the defaults of --rounds and --length. If one is zero, the suite lacks that flag.
	Rounds int
	Length time.Duration
	// Flags defines further flags. It may be nil.
	Flags func(*pflag.FlagSet)
	// Quick lists the flags that --quick stands for, such as "--rounds=1 --keys=1000".
	Quick string
	// CanProfile adds the flag --profile, which applies to each Comparison.
	CanProfile bool
	// SandboxPrograms, if not empty, makes the suite run in a sandbox, where it may create machines and mount disks.
	// The listed programs are built first, because the sandbox has no access to the network.
	SandboxPrograms []string

	Run func(context.Context, *Env) error
}

// Command returns the command that runs the suite.
func (s Suite) Command() *cobra.Command {
	cmd := &cobra.Command{Use: s.Name, Short: s.Summary, Args: cobra.NoArgs}
	cmd.Long = s.Summary + ".\n\n" + strings.TrimSpace(s.Method)
	env := &Env{Rounds: 1}
	flags := cmd.Flags()
	flags.SortFlags = false
	if s.Flags != nil {
		s.Flags(flags)
	}
	if s.Rounds > 0 {
		flags.IntVar(&env.Rounds, "rounds", s.Rounds, "number of times that each measurement is made")
	}
	if s.Length > 0 {
		flags.DurationVar(&env.Length, "length", s.Length, "duration of a measurement")
	}
	if s.CanProfile {
		flags.StringVar(&env.profileDir, "profile", "", "write the servers' CPU profiles of the last round to `DIR`")
	}
	flags.Uint64Var(&env.Seed, "seed", 0, "seed for the order of the measurements and for the load (default random)")
	flags.BoolVar(&env.keepFiles, "keep", false, "keep the stores and logs in out/run, even if the suite succeeds")
	quick := flags.Bool("quick", false, "only check that the suite works; changes the defaults to\n"+s.Quick)
	format := flags.StringP("output", "o", "table", "`format` of the report: table or json")

	cmd.PreRunE = func(*cobra.Command, []string) error {
		if *quick {
			if err := setDefaults(flags, s.Quick); err != nil {
				return err
			}
		}
		return errors.Join(checkPositive(flags), CheckChoices("output", []string{*format}, "table", "json"))
	}
	cmd.RunE = func(*cobra.Command, []string) error {
		if len(s.SandboxPrograms) > 0 && !inSandbox() {
			return runInSandbox(cmd.Context(), s.SandboxPrograms)
		}
		// A failed or interrupted suite still prints what it has measured.
		err := env.run(cmd.Context(), s)
		switch {
		case len(env.Tables) == 0:
			return err
		case *format == "json":
			return errors.Join(err, env.WriteJSON(cmd.OutOrStdout()))
		default:
			return errors.Join(err, env.WriteTables(cmd.OutOrStdout()))
		}
	}
	return cmd
}

// CheckChoices returns an error unless all values of a flag are valid.
func CheckChoices(flag string, values []string, valid ...string) error {
	for _, value := range values {
		if !slices.Contains(valid, value) {
			return fmt.Errorf("--%s: unknown value %q (valid values: %s)", flag, value, strings.Join(valid, ", "))
		}
	}
	return nil
}

// setDefaults applies settings of the form --name=value to the flags that the user has not set.
func setDefaults(flags *pflag.FlagSet, settings string) (err error) {
	for setting := range strings.FieldsSeq(settings) {
		if name, value, _ := strings.Cut(strings.TrimPrefix(setting, "--"), "="); !flags.Changed(name) {
			err = errors.Join(err, flags.Set(name, value))
		}
	}
	return err
}

// checkPositive rejects signed integers and durations that are not above zero. Flags that allow 0 are unsigned.
func checkPositive(flags *pflag.FlagSet) (err error) {
	flags.Visit(func(flag *pflag.Flag) {
		if !slices.Contains([]string{"int", "intSlice", "duration"}, flag.Value.Type()) {
			return
		}
		for value := range strings.SplitSeq(strings.Trim(flag.Value.String(), "[]"), ",") {
			if value != flag.DefValue && (value == "0" || value == "0s" || strings.HasPrefix(value, "-")) {
				err = errors.Join(err, fmt.Errorf("--%s: got %s, want more than 0", flag.Name, value))
			}
		}
	})
	return err
}
