// Command bench measures Cairn, and compares it with its peers on the same machine. README.md describes the method.
package main

import (
	"context"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/bench/suites/allocator"
	"github.com/cairndb/cairn/bench/suites/api"
	"github.com/cairndb/cairn/bench/suites/failover"
	"github.com/cairndb/cairn/bench/suites/kv"
	"github.com/cairndb/cairn/bench/suites/postgres"
	"github.com/cairndb/cairn/bench/suites/ranges"
	"github.com/cairndb/cairn/bench/suites/shards"
	"github.com/cairndb/cairn/bench/suites/valkey"
)

func main() {
	log.SetFlags(log.Ltime | log.Lmicroseconds) // precise enough to find an event in the servers' logs
	cobra.EnableCommandSorting = false
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	if err := newCommand().ExecuteContext(ctx); err != nil {
		os.Exit(1)
	}
}

func newCommand() *cobra.Command {
	root := &cobra.Command{
		Use: "bench",
		Long: `Bench measures Cairn, and compares it with its peers on this machine. Run it in the directory bench/.

Each command is a suite of measurements. It builds and starts the servers that it needs, logs its progress to
standard error, and prints a report. Every suite accepts --quick and -o table|json.`,
		Example: `  bench kv --quick
  bench kv --peers etcd-3.7 --keys 10000 -o json
  bench failover --help`,
		SilenceUsage:      true,
		CompletionOptions: cobra.CompletionOptions{DisableDefaultCmd: true},
	}
	// pflag appends this to every boolean flag. Spaces keep the columns aligned.
	const boolSuffix = "[=true|false]"
	cobra.AddTemplateFunc("plainBools", strings.NewReplacer(boolSuffix, strings.Repeat(" ", len(boolSuffix))).Replace)
	root.SetUsageTemplate(strings.ReplaceAll(root.UsageTemplate(), ".FlagUsages", ".FlagUsages | plainBools"))

	addGroup := func(title string, suites ...suite.Suite) {
		root.AddGroup(&cobra.Group{ID: title, Title: title + ":"})
		for _, s := range suites {
			command := s.Command()
			command.GroupID = title
			root.AddCommand(command)
		}
	}
	addGroup("Puts and gets", kv.Throughput(), valkey.Suite())
	addGroup("All of etcd's API", api.Calls(), api.Kubernetes())
	addGroup("Faults and hand-overs", failover.Suite(), shards.Suite(), postgres.Suite())
	addGroup("The cost for a database", postgres.Cost())
	addGroup("Many ranges", ranges.Active(), ranges.Idle(), ranges.Txns())
	addGroup("Components", allocator.Suite())
	root.AddCommand(shards.NodeCommand())
	return root
}
