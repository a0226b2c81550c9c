// Command cairn is Cairn's single binary: the node, and the tools to inspect and manage a cluster. Files are named
// after the commands, and define the flags and the output; other packages do the actual work.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/internal/daemon"
)

// Exit codes of all commands. Some commands have additional ones.
const (
	exitOK     = 0
	exitFailed = 1 // the command failed
	exitUsage  = 2 // the command line is invalid, and nothing was done
)

func main() {
	daemon.RouteGRPCLog()
	// The first signal starts a graceful stop and restores the default handling, so a second one kills the process.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop)
	code := run(ctx, env{out: os.Stdout, err: os.Stderr, getenv: os.Getenv, environ: os.Environ()}, os.Args[1:])
	stop()
	os.Exit(code)
}

// env is the environment of a command.
type env struct {
	out, err io.Writer
	getenv   func(string) string
	environ  []string // all variables, as NAME=VALUE
	args     []string // the command line, without the name of the program
}

// run executes a command line and returns the exit code of the process.
func run(ctx context.Context, e env, args []string) int {
	e.args = args
	return execute(ctx, e, newRoot(e))
}

// execute runs the subcommand of root that the arguments in e name. It prints the error, if any, and returns the exit
// code of the process.
func execute(ctx context.Context, e env, root *cobra.Command) int {
	parsed := false // set when a subcommand is about to run
	root.PersistentPreRunE = func(c *cobra.Command, _ []string) error {
		// Cobra would validate the flags only after this hook has set parsed, and the errors would then not count
		// as usage errors.
		if err := errors.Join(c.ValidateRequiredFlags(), c.ValidateFlagGroups()); err != nil {
			return usageErrorf("%w: see %s --help", err, c.CommandPath())
		}
		parsed = true
		return nil
	}
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetOut(e.out)
	root.SetErr(e.err)
	root.SetFlagErrorFunc(func(c *cobra.Command, err error) error {
		return usageErrorf("%w: see %s --help", err, c.CommandPath())
	})
	root.SetArgs(e.args)
	c, err := root.ExecuteContextC(ctx)
	if err == nil {
		return exitOK
	}
	var usage *usageError
	// Cobra's errors about arguments do not say which arguments the command expects, so add the usage line.
	if !parsed && !errors.As(err, &usage) && !c.HasSubCommands() {
		err = fmt.Errorf("%w; usage: %s", err, c.UseLine())
	}
	if c.CommandPath() == "cairn start" {
		daemon.PrintError(e.err, "cairn", err)
	} else {
		fmt.Fprintf(e.err, "cairn: %v\n", err) // unlike PrintError, this waits for a slow reader, such as a pager
	}
	var coded *exitError
	if errors.As(err, &coded) {
		return coded.code
	}
	if parsed && !errors.As(err, &usage) {
		return exitFailed
	}
	return exitUsage
}

// usageError is an invalid command line, with all its problems.
type usageError struct{ problems []error }

// usageErrorf returns a *usageError with one problem.
func usageErrorf(format string, args ...any) error {
	return &usageError{problems: []error{fmt.Errorf(format, args...)}}
}

func (e *usageError) Error() string {
	if len(e.problems) == 1 {
		return e.problems[0].Error()
	}
	var b strings.Builder
	fmt.Fprintf(&b, "%d errors:", len(e.problems))
	for _, p := range e.problems {
		b.WriteString("\n  - " + p.Error())
	}
	return b.String()
}

// exitError ends a command with a specific exit code. It is for outcomes that scripts need to distinguish from an
// ordinary failure.
type exitError struct {
	code    int
	message string
}

// exitErrorf returns an *exitError with a formatted message.
func exitErrorf(code int, format string, args ...any) error {
	return &exitError{code, fmt.Sprintf(format, args...)}
}

func (e *exitError) Error() string { return e.message }

// newRoot returns the root command with all subcommands. Without a subcommand, cobra prints the help.
func newRoot(e env) *cobra.Command {
	root := &cobra.Command{
		Use:   "cairn",
		Short: "Cluster manager for distributed databases",
		Long: `Cairn manages the cluster of a distributed database from inside the database's own nodes. It tracks
which nodes are members and which have failed, and stores the cluster's metadata in a replicated store.
Clients of etcd v3 work with it unchanged.`,
		Example: `  cairn demo
  cairn start --store /var/lib/cairn --advertise db1:7400 --bootstrap-expect 1
  CAIRN_TOKEN=… cairn start --store /var/lib/cairn --advertise db2:7400 --join db1:7400
  cairn status --ranges`,
		Version: versionText(),
	}
	describeExit(root, exitOK, "The command succeeded.")
	describeExit(root, exitFailed, "The command failed, and printed the reason to the standard error.")
	describeExit(root, exitUsage, "The command line is invalid, and nothing was done.")
	root.SetVersionTemplate("cairn {{.Version}}\n")
	root.SetHelpFunc(printHelp)
	root.SetUsageFunc(printCommandUsage)
	addCommands(root, "Setup", newDemo(e, run), newStart(e), newInit(e))
	addCommands(root, "Monitoring", newStatus(e), newConsole(e), newEvents(e))
	addCommands(root, "Database", newShardGroup(e), newShard(e), newConfig(e))
	addCommands(root, "Key-Value Store", newKeyspace(e), newRange(e))
	addCommands(root, "Maintenance", newNode(e), newOp(e), newPolicy(e), newRestart(e), newUpgrade(e))
	addCommands(root, "Backup and Recovery", newSnapshot(e), newRecover(e))
	addCommands(root, "Security", newUser(e), newToken(e), newCA(e), newCert(e))
	addCommands(root, "Planning and Troubleshooting", newWhatIf(e), newReplay(e), newDebug(e))
	addCommands(root, "Other", newVersion(e))
	root.SetHelpCommandGroupID("Other")
	root.SetCompletionCommandGroupID("Other")
	disableFileCompletion(root)
	return root
}
