// Command cairn-valkey is the agent with which Cairn manages the Valkey servers of a node, and the tool to control that
// agent.
package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/shard/supervisor"
)

func main() {
	supervisor.Main(supervisor.Program[valkey.Config, *valkey.Agent]{
		Profile: valkey.Profile(),
		Example: `password_file: /etc/cairn/valkey.password
parameters:
  maxmemory: 4gb
  appendonly: yes`,
		Help: map[string]string{
			"run": `Each server saves its data before it exits. If the agent is killed, its servers
keep running and keep their data, but a primary becomes a replica.`,
			"reload": `Settings from "cairn config rollout" still take precedence. If Valkey refuses
the new settings, nothing changes.

If a parameter needs a restart, a replica restarts at once. A primary restarts
after its next switchover, which you can start with "cairn shard transfer".`,
		},
		Open:         valkey.Open,
		Check:        valkey.Check,
		CheckMachine: valkey.CheckMachine,
		Reload: func(ctx context.Context, a *valkey.Agent, cfg valkey.Config) error {
			return a.Reload(ctx, cfg.Parameters)
		},
		Reloads:  "parameters",
		Columns:  []string{"position", "version"},
		Commands: []*cobra.Command{newCLI(), newInstallModule()},
	})
}

func newCLI() *cobra.Command {
	return supervisor.WithClient(&cobra.Command{
		Use:   "cli [FILE] [ARGUMENT...]",
		Short: "Run valkey-cli on this machine's server, with all privileges",
		Long: `Run valkey-cli on this machine's server, as the agent's own user. Run it as root.
FILE is /etc/cairn/valkey.yaml by default, and valkey-cli gets all other
arguments, and also --help if it follows --.

Use it for the commands that applications are denied, such as ACL LIST. A
setting that you change here lasts until the next rollout or restart.`,
		Example: `  cairn-valkey cli
  cairn-valkey cli config get maxmemory
  cairn-valkey cli /srv/cache/agent.yaml --shard 2 info replication`,
	}, "/etc/cairn/valkey.yaml", valkey.CLI)
}

func newInstallModule() *cobra.Command {
	c := &cobra.Command{
		Use:   "install-module",
		Short: "Build and install the server module that fences a former primary",
		Long: `Build the server module, and install it. The build needs a C compiler ($CC or
cc), but no file of Valkey. Servers that start afterwards use the module.

Cairn's packages contain the module, so you need this command only for a build
from source.`,
		Example: `  cairn-valkey install-module
  cairn-valkey install-module --output ./cairn-valkey.so`,
		Args: cobra.NoArgs,
	}
	output := c.Flags().String("output", valkey.DefaultModule, "write the module to `FILE`")
	c.RunE = func(c *cobra.Command, _ []string) error {
		if err := valkey.InstallModule(c.Context(), *output); err != nil {
			return err
		}
		_, err := fmt.Fprintln(c.OutOrStdout(), "installed", *output)
		return err
	}
	return c
}
