// Command cairn-postgres is the agent with which Cairn manages the PostgreSQL servers of a node, and the tool to
// control that agent.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/daemon"
)

// version is the version of this binary. The linker can replace it: -X main.version=0.2.1.
var version = base.Release

func main() {
	daemon.RouteGRPCLog()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal kills the process
	code := 2                    // the exit code of an error: 2 until the command line is parsed, then 1
	root := &cobra.Command{
		Use:   "cairn-postgres",
		Short: "Run PostgreSQL under Cairn",
		Long: `cairn-postgres is the agent that creates, promotes, fences and repairs the
PostgreSQL servers of one node, as Cairn decides. "cairn start --postgres FILE"
starts the agent. FILE is YAML:

  directory: /var/lib/cairn-postgres
  listen: db1:5432
  password_file: /etc/cairn/postgres.password
  parameters:
    shared_buffers: 1GB
  pg_hba:
    - host all all 10.0.0.0/8 scram-sha-256`,
		Version: version, SilenceErrors: true, SilenceUsage: true,
		PersistentPreRun: func(*cobra.Command, []string) { code = 1 },
	}
	cobra.AddTemplateFunc("plainBooleans", strings.NewReplacer("[=true|false]", "             ").Replace)
	root.SetUsageTemplate(strings.ReplaceAll(root.UsageTemplate(), ".FlagUsages", ".FlagUsages | plainBooleans"))
	root.AddCommand(newRun(), newStatus(), newPsql(), newReload(), newStop(), newRelease())
	root.AddCommand(newInstallModule(), newDescribe())
	if err := root.ExecuteContext(ctx); err != nil {
		daemon.PrintError(os.Stderr, "cairn-postgres", err)
		os.Exit(code)
	}
}

// withConfig completes a command whose only argument is the configuration file.
func withConfig(c *cobra.Command, run func(context.Context, postgres.Config) error) *cobra.Command {
	c.Args = cobra.ExactArgs(1)
	if c.Example == "" {
		c.Example = "  cairn-postgres " + c.Name() + " /etc/cairn/postgres.yaml"
	}
	c.RunE = func(c *cobra.Command, args []string) error {
		cfg, err := postgres.ReadConfig(args[0])
		if err != nil {
			return err
		}
		return run(c.Context(), cfg)
	}
	return c
}

// newDescribe returns the hidden command that "cairn start" runs to check the configuration file, and to learn the
// agent's group, socket and endpoint, and whether the node has to start the agent.
func newDescribe() *cobra.Command {
	c := &cobra.Command{Use: "describe FILE", Hidden: true}
	return withConfig(c, func(ctx context.Context, cfg postgres.Config) error {
		separate := runsSeparately(cfg)
		if !separate { // otherwise this user cannot read the agent's files
			if err := becomeUser(cfg); err != nil {
				return err
			}
			if err := postgres.Check(ctx, cfg); err != nil {
				return err
			}
		}
		return json.NewEncoder(os.Stdout).Encode(map[string]any{
			"Separate": separate,
			"Name":     cfg.Group,
			"Socket":   cfg.Socket(),
			"Endpoint": cfg.Listen,
		})
	})
}

func newInstallModule() *cobra.Command {
	c := &cobra.Command{
		Use:   "install-module",
		Short: "Build and install the server module that fences a former primary",
		Long: `Build the server module for each installed version of PostgreSQL, and install it
in that version's library directory. The build needs a C compiler ($CC or cc)
and the server's headers. Agents that start afterwards use the module.

Cairn's packages contain the module, so you need this command only for a build
from source, or for a version of PostgreSQL that the package does not cover.`,
		Example: `  apt-get install gcc libkrb5-dev postgresql-server-dev-all
  cairn-postgres install-module
  cairn-postgres install-module --bin-dir /opt/pg18/bin --output ./cairn.so`,
		Args: cobra.NoArgs,
	}
	dirs := c.Flags().StringSlice("bin-dir", postgres.BinDirs(),
		"build for the PostgreSQL whose programs are in `DIR` (default: all installed versions)")
	c.Flags().Lookup("bin-dir").DefValue = "[]" // the help becomes a man page, which must not depend on this machine
	output := c.Flags().String("output", "", "build only for the last --bin-dir, and write the module to `FILE`")
	c.RunE = func(c *cobra.Command, _ []string) error {
		if len(*dirs) == 0 {
			return errors.New("PostgreSQL was not found: install it, or use --bin-dir")
		} else if *output != "" {
			*dirs = (*dirs)[len(*dirs)-1:]
		}
		for _, dir := range *dirs {
			path, err := postgres.InstallModule(c.Context(), dir, *output)
			if err != nil {
				return err
			}
			fmt.Println("installed", path)
		}
		return nil
	}
	return c
}
