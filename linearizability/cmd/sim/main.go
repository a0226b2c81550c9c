// Command sim runs the cluster simulator: one seed with a trace, many seeds in parallel, and shrinking of a failing
// seed.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"

	"github.com/spf13/cobra"
)

// Exit codes.
const (
	exitFailed = 1 // a seed failed
	exitUsage  = 2 // usage error
)

// errFailed makes the command fail after it has printed the reason.
var errFailed = errors.New("failed")

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	root := &cobra.Command{
		Use: "sim", Short: "Simulate a whole cluster from a seed", SilenceErrors: true, SilenceUsage: true,
		CompletionOptions: cobra.CompletionOptions{HiddenDefaultCmd: true},
	}
	parsed := false
	root.PersistentPreRun = func(*cobra.Command, []string) { parsed = true }
	root.AddCommand(newRun(), newMany(), newShrink(), newList(), newMerge(), newWorker())
	err := root.ExecuteContext(ctx)
	switch {
	case err == nil:
	case errors.Is(err, errFailed):
		os.Exit(exitFailed)
	default:
		fmt.Fprintf(os.Stderr, "sim: %v\n", err)
		if !parsed {
			os.Exit(exitUsage)
		}
		os.Exit(exitFailed)
	}
}
