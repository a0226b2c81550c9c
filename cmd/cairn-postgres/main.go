// Command cairn-postgres is the agent with which Cairn manages the PostgreSQL servers of a node, and the tool to
// control that agent.
package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/shard/supervisor"
)

func main() {
	supervisor.Main(supervisor.Program[postgres.Config, *postgres.Agent]{
		Profile: postgres.Profile(),
		Example: `password_file: /etc/cairn/postgres.password
parameters:
  shared_buffers: 1GB
pg_hba:
  - host all all 10.0.0.0/8 scram-sha-256`,
		Help: map[string]string{
			"run": `A PostgreSQL superuser can make a server run a program. If the agent is killed,
its standbys keep running.`,
			"reload": `Settings from "cairn config rollout" still take precedence. If PostgreSQL
rejects the new settings, nothing changes.

If a parameter needs a restart, the standbys restart one at a time. A primary
restarts at its next hand-over, which you can start with "cairn shard transfer".

The command also dismisses this node's warnings about past events.`,
		},
		Open:         open,
		Check:        postgres.Check,
		CheckMachine: postgres.CheckMachine,
		Reload: func(ctx context.Context, a *postgres.Agent, cfg postgres.Config) error {
			return a.Reload(ctx, cfg.Settings)
		},
		Reloads:  "parameters and pg_hba",
		Columns:  []string{"timeline", "lsn"},
		Commands: []*cobra.Command{newPsql(), newRelease(), newInstallModule()},
		Controls: map[string]func(context.Context, *postgres.Agent) error{
			"release": func(ctx context.Context, a *postgres.Agent) error { return a.Release(ctx) },
		},
	})
}

func open(ctx context.Context, cfg postgres.Config, log *slog.Logger) (*postgres.Agent, error) {
	for _, v := range os.Environ() { // libpq's variables would override the agent's password and the choice of servers
		if name, _, _ := strings.Cut(v, "="); strings.HasPrefix(name, "PG") {
			_ = os.Unsetenv(name) // the name is valid
		}
	}
	return postgres.Open(ctx, cfg, log)
}

func newRelease() *cobra.Command {
	return supervisor.WithConfig(&cobra.Command{
		Use:   "release FILE",
		Short: "Hand this node's servers back, without a restart",
		Long: `Hand this node's servers back to you, without a restart. Replication continues,
but Cairn no longer fences the servers or fails over.

Pause the shards first, release them on every node, and then drop the group.
Dropping a group does not delete the data of released servers.`,
		Example: `  cairn shard pause pg/0
  cairn-postgres release /etc/cairn/postgres.yaml    # on every node
  cairn shard-group drop pg --yes-delete-all-of pg --force`,
	}, func(ctx context.Context, cfg postgres.Config) error {
		if err := cfg.Control(ctx, "release"); err != nil {
			return err
		}
		fmt.Println("released the servers of", cfg.Group)
		return nil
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
