package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/internal/provision/declaration"
)

const setupValkeyHelp = `Set up Valkey 9 or later on this machine and others, with TLS and a user for the application.

The command checks this machine, creates a cluster, and prints the command for the other machines. When they have
joined, it applies /etc/cairn/cluster.yaml, and prints how to connect. It is safe to repeat the command. Later changes
go into that file, and then through cairn apply.

The command generates the passwords of the agents and of the user, and writes the user's to /etc/cairn/recovery.txt.`

func newSetupValkey(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "valkey",
		Short: "Create a cluster with Valkey",
		Long:  setupValkeyHelp,
		Example: `  cairn setup valkey --user shop
  cairn setup valkey --valkey /usr/local/bin --virtual-ip 10.0.0.100`,
		Args: cobra.NoArgs,
	}
	flags, s := addMachineFlags(c), &valkeySetup{}
	flags.addDatabaseFlags(c)
	c.Flags().StringVar(&flags.valkey, "valkey", "",
		"run the valkey-server that is in `DIR` (default: that in PATH, or in /opt/valkey/bin)")
	c.Flags().StringVar(&s.database.Name, "user", "app", "create a user with this `NAME`")
	c.Flags().IntVar(&s.database.Replicas, "replicas", 3, "keep `N` copies of the data")
	noWait := addNoWaitFlag(c)
	c.RunE = func(c *cobra.Command, _ []string) (err error) {
		if flags.valkey == "" {
			flags.valkey = setup.FindValkey(c.Context())
		}
		s.installer, err = flags.installer(c, e, "" /* join */)
		if err := cli.JoinUsageErrors(err, s.checkDatabase()); err != nil {
			return err
		}
		return explainLocal(c, s.run(c.Context(), *noWait))
	}
	return c
}

// valkeySetup is one run of cairn setup valkey.
type valkeySetup struct{ databaseSetup }

func (s *valkeySetup) checkDatabase() error {
	switch d := s.database; {
	case !databaseName.MatchString(d.Name) || d.Name == "cairn":
		return errors.New("--user: want a name of lower-case letters, digits and underscores, other than cairn")
	case d.Replicas != 1 && d.Replicas != 3 && d.Replicas != 5:
		return errors.New("--replicas: want 1, 3 or 5")
	}
	return nil
}

func (s *valkeySetup) run(ctx context.Context, noWait bool) error {
	if err := s.check(ctx, nil /* more */); err != nil || s.checkOnly {
		return err
	}
	if s.database.Replicas == 1 {
		s.sayf("warning: with one copy, the loss of its disk loses all data")
	}
	return s.setUp(ctx, s, noWait)
}

func (s *valkeySetup) storeSecrets(ctx context.Context) error {
	isMissing, err := s.prepareSecrets(ctx)
	if err != nil {
		return err
	}
	secrets := [][2]string{{setup.AgentSecret, rand.Text()}} // no person needs it
	if s.recovery != nil {
		secrets = append(secrets, [2]string{s.database.Name, s.recovery.Password})
	}
	return s.setSecrets(ctx, secrets, isMissing)
}

func (s *valkeySetup) finish(ctx context.Context, file *declaration.File) error {
	if err := s.createDatabase(ctx, file); err != nil {
		return err
	}
	endpoints, err := s.endpoints(ctx)
	if err != nil {
		return err
	}
	text, connection, err := s.summarize(endpoints)
	if err != nil {
		return err
	}
	sentinels := setup.Sentinels(endpoints)
	text += fmt.Sprintf("\nA client of Sentinel asks %s for the name %s.\n", strings.Join(sentinels, ", "), s.group())
	text += "Cairn takes no backups of Valkey. Next, set maxmemory in " + setup.DeclarationFile + ".\n"
	view := map[string]any{"changed": s.changed, "connection": connection, "sentinels": sentinels}
	return s.out.Value(view, "%s", text)
}
