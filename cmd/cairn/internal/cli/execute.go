package cli

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/internal/daemon"
)

// Execute runs the subcommand of root that the arguments in e name. It prints the error, if any, and returns the exit
// code of the process.
func Execute(ctx context.Context, e Env, root *cobra.Command) int {
	parsed := false // set when a subcommand is about to run
	root.PersistentPreRunE = func(c *cobra.Command, _ []string) error {
		// Cobra would validate the flags only after this hook has set parsed, and the errors would then not count
		// as usage errors.
		if err := errors.Join(c.ValidateRequiredFlags(), c.ValidateFlagGroups()); err != nil {
			return UsageErrorf("%w: see %s --help", err, c.CommandPath())
		}
		parsed = true
		return nil
	}
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetOut(e.Out)
	root.SetErr(e.Err)
	root.SetFlagErrorFunc(func(c *cobra.Command, err error) error {
		return UsageErrorf("%w: see %s --help", err, c.CommandPath())
	})
	root.SetArgs(e.Args)
	c, err := root.ExecuteContextC(ctx)
	if err == nil {
		return ExitOK
	}
	var usage *UsageError
	// Cobra's errors about arguments do not say which arguments the command expects, so add the usage line.
	if !parsed && !errors.As(err, &usage) && !c.HasSubCommands() {
		err = fmt.Errorf("%w; usage: %s", err, c.UseLine())
	}
	if c.CommandPath() == "cairn start" {
		daemon.PrintError(e.Err, "cairn", err)
	} else {
		fmt.Fprintf(e.Err, "cairn: %v\n", err) // unlike PrintError, this waits for a slow reader, such as a pager
	}
	var coded *ExitError
	if errors.As(err, &coded) {
		return coded.Code
	}
	if parsed && !errors.As(err, &usage) {
		return ExitFailed
	}
	return ExitUsage
}
