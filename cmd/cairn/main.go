// Command cairn is Cairn's single binary: the node, and the tools to inspect and manage a cluster. Files are named
// after the commands, and define the flags and the output; other packages do the actual work.
//
// The commands that run nodes have their own packages, internal/start and internal/demo. All commands build on
// internal/cli.
package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/demo"
	"github.com/cairndb/cairn/cmd/cairn/internal/start"
	"github.com/cairndb/cairn/internal/daemon"
)

func main() {
	daemon.RouteGRPCLog()
	// The first signal starts a graceful stop and restores the default handling, so a second one kills the process.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop)
	code := run(ctx, cli.Env{Out: os.Stdout, Err: os.Stderr, Getenv: os.Getenv, Environ: os.Environ()}, os.Args[1:])
	stop()
	os.Exit(code)
}

// run executes a command line and returns the exit code of the process.
func run(ctx context.Context, e cli.Env, args []string) int {
	e.Args = args
	return cli.Execute(ctx, e, newRoot(e))
}

// newRoot returns the root command with all subcommands. Without a subcommand, cobra prints the help.
func newRoot(e cli.Env) *cobra.Command {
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
	cli.DescribeExit(root, cli.ExitOK, "The command succeeded.")
	cli.DescribeExit(root, cli.ExitFailed, "The command failed, and printed the reason to the standard error.")
	cli.DescribeExit(root, cli.ExitUsage, "The command line is invalid, and nothing was done.")
	root.SetVersionTemplate("cairn {{.Version}}\n")
	root.SetHelpFunc(printHelp)
	root.SetUsageFunc(printCommandUsage)
	addCommands(root, "Setup", demo.Command(e, run), newSetup(e), newJoin(e), start.Command(e), newInit(e))
	addCommands(root, "Monitoring", newStatus(e), newConsole(e), newEvents(e))
	addCommands(root, "Database", newApply(e), newExport(e), newShardGroup(e), newShard(e), newConfig(e))
	addCommands(root, "Key-Value Store", newKeyspace(e), newRange(e))
	addCommands(root, "Maintenance", newNode(e), newOp(e), newPolicy(e), newRestart(e), newUpgrade(e))
	addCommands(root, "Backup and Recovery", newDrill(e), newSnapshot(e), newRecover(e))
	addCommands(root, "Security", newUser(e), newSecret(e), newToken(e), newCA(e), newCert(e))
	addCommands(root, "Planning and Troubleshooting", newWhatIf(e), newDebug(e))
	addCommands(root, "Other", newVersion(e))
	root.SetHelpCommandGroupID("Other")
	root.SetCompletionCommandGroupID("Other")
	disableFileCompletion(root)
	return root
}
