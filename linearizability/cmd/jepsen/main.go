// Command jepsen runs clusters of real processes under faults, and checks the histories of their clients. It is a test
// tool, and not part of releases.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"
)

// Exit codes.
const (
	exitOK     = 0 // passed, or everything was skipped
	exitFailed = 1 // the cluster or its history failed a check
	exitUsage  = 2 // usage error: nothing was done
	exitBroken = 3 // no result: the harness failed, or a history is damaged
)

func main() {
	// The first signal ends the run early: faults are healed, and the report is written. The second signal kills the
	// process.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop)
	code := run(ctx, os.Stdout, os.Stderr, os.Args[1:])
	stop()
	os.Exit(code)
}

// errNotPassed makes the command fail after it has printed the reasons.
var errNotPassed = errors.New("not passed")

// run executes a command line and returns the exit code.
func run(ctx context.Context, out, errOut io.Writer, args []string) int {
	parsed := false
	root := newRoot(out, errOut, &parsed)
	root.SetArgs(args)
	err := root.ExecuteContext(ctx)
	var usage *usageError
	switch {
	case err == nil:
		return exitOK
	case errors.Is(err, errNotPassed):
		return exitFailed
	}
	fmt.Fprintf(errOut, "jepsen: %v\n", err)
	if !parsed || errors.As(err, &usage) {
		return exitUsage
	}
	return exitBroken
}

// usageError is returned for an invalid command line.
type usageError struct{ err error }

func (e *usageError) Error() string { return e.err.Error() }
func (e *usageError) Unwrap() error { return e.err }

func usagef(format string, args ...any) error { return &usageError{fmt.Errorf(format, args...)} }

// newRoot returns the command with its subcommands. It sets *parsed when a subcommand starts.
func newRoot(out, errOut io.Writer, parsed *bool) *cobra.Command {
	root := &cobra.Command{
		Use:   "jepsen",
		Short: "Run clusters of real processes under faults, and check their histories",
		Long: `Run clusters of real processes under faults, and check the histories of their clients. With run, each
node has its own network namespace, which requires root privileges. search and replay simulate the machines instead.

Exit codes: 0 passed or skipped, 1 failed, 2 usage error, 3 no result.`,
		Example: `  jepsen list
  jepsen run --for 10m --nemesis all --report out/jepsen/mine
  jepsen run --for 3m --nemesis kill-leader,F04 --workload register,bank --seed 7
  jepsen search --seeds 100
  jepsen check out/jepsen/mine/history-003`,
		SilenceErrors:    true,
		SilenceUsage:     true,
		PersistentPreRun: func(*cobra.Command, []string) { *parsed = true },
	}
	root.SetOut(out)
	root.SetErr(errOut)
	root.SetFlagErrorFunc(func(c *cobra.Command, err error) error {
		return usagef("%w: see %s --help", err, c.CommandPath())
	})
	root.AddCommand(newRun(out, errOut), newSearch(out), newReplay(out), newPlay(), newList(out), newCheck(out))
	return root
}

// addOutput adds the flag -o.
func addOutput(c *cobra.Command) *string {
	return c.Flags().StringP("output", "o", "text", "text or json")
}

func checkOutput(o string) error {
	if o != "text" && o != "json" {
		return usagef("invalid -o %s: use text or json", o)
	}
	return nil
}
