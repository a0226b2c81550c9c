package main

import (
	"fmt"
	"os/exec"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

func newPsql() *cobra.Command {
	return supervisor.WithClient(&cobra.Command{
		Use:   "psql [FILE] [ARGUMENT...]",
		Short: "Open a superuser's session on this machine's server",
		Long: `Run psql on this machine's server, as a superuser who needs no password. Run it
as root. FILE is /etc/cairn/postgres.yaml by default. psql gets all other
arguments, and also --help if it follows --.

On a standby, the session can only read. "cairn shard show" names the primary.
psql runs as the user of the servers, and ignores that user's .psqlrc.`,
		Example: `  cairn-postgres psql
  cairn-postgres psql -d shop -c 'select count(*) from orders'
  cairn-postgres psql /srv/pg/agent.yaml --shard 2 < script.sql`,
	}, "/etc/cairn/postgres.yaml", psql)
}

func psql(cfg postgres.Config, id shard.ID, args []string) (*exec.Cmd, error) {
	socketDir, port, err := postgres.LocalSocket(cfg, id)
	if err != nil {
		return nil, err
	}
	cmd := exec.Command(filepath.Join(cfg.BinDir, "psql"), append([]string{"--no-psqlrc"}, args...)...)
	cmd.Env = []string{"PGHOST=" + socketDir, fmt.Sprint("PGPORT=", port), "PGDATABASE=postgres"}
	return cmd, nil
}
