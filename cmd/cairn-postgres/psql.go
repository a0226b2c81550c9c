package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/shard"
)

// psqlVariable matches the environment variables that psql gets. A PostgreSQL superuser can read the environment of
// any process of the servers' user, and root's may hold secrets.
var psqlVariable = regexp.MustCompile(`^(HOME|PATH|TERM|TZ|LANG|LC_\w+|LESS|(PSQL_)?(PAGER|EDITOR)|VISUAL)=`)

func newPsql() *cobra.Command {
	c := &cobra.Command{
		Use:   "psql [FILE] [-- ARGUMENT...]",
		Short: "Open a superuser's session on this machine's server",
		Long: `Run psql on this machine's server, as a superuser who needs no password. Run it
as root. FILE is /etc/cairn/postgres.yaml by default, and psql gets the
arguments after --.

On a standby, the session can only read. "cairn shard show" names the primary.
psql runs as the user of the servers, and ignores that user's .psqlrc.`,
		Example: `  cairn-postgres psql
  cairn-postgres psql -- -d shop -c 'select count(*) from orders'
  cairn-postgres psql /srv/pg/agent.yaml --shard 2 < script.sql`,
		Args: func(c *cobra.Command, args []string) error { return cobra.MaximumNArgs(1)(c, argsBeforeDash(c, args)) },
	}
	id := c.Flags().Uint32("shard", 0, "connect to the server of the shard with this `NUMBER`")
	c.RunE = func(c *cobra.Command, args []string) error {
		path, own := "/etc/cairn/postgres.yaml", argsBeforeDash(c, args)
		if len(own) > 0 {
			path = own[0]
		}
		cfg, err := postgres.ReadConfig(path)
		if err != nil {
			return err
		}
		return execPsql(cfg, shard.ID(*id), args[len(own):])
	}
	return c
}

func argsBeforeDash(c *cobra.Command, args []string) []string {
	if n := c.ArgsLenAtDash(); n >= 0 {
		return args[:n]
	}
	return args
}

// execPsql replaces this process by psql. It returns only after an error.
func execPsql(cfg postgres.Config, id shard.ID, args []string) error {
	workDir, _ := os.Getwd() // without it, psql starts in the agent's directory
	cfg.VirtualIPs = nil     // so that psql gets no capability
	if err := cfg.BecomeUser(); err != nil {
		return err
	}
	_ = os.Chdir(workDir) // the user of the servers may have no access to it
	socketDir, port, err := postgres.LocalSocket(cfg, id)
	if err != nil {
		return err
	}
	env := slices.DeleteFunc(os.Environ(), func(v string) bool { return !psqlVariable.MatchString(v) })
	env = append(env, "PGHOST="+socketDir, fmt.Sprint("PGPORT=", port), "PGDATABASE=postgres")
	program := filepath.Join(cfg.BinDir, "psql")
	err = syscall.Exec(program, append([]string{program, "--no-psqlrc"}, args...), env)
	return fmt.Errorf("run %s: %w", program, err)
}
