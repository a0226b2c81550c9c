package supervisor

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/shard"
)

// clientVariable matches the environment variables that a client gets. An admin of the database may be able to read the
// environment of any process of the servers' user, and root's may hold secrets.
var clientVariable = regexp.MustCompile(`^(HOME|PATH|TERM|TZ|LANG|LC_\w+|LESS|(PSQL_)?(PAGER|EDITOR)|VISUAL)=`)

// WithClient completes a command that runs the database's own client on a local server, and returns that command. Its
// arguments are [FILE] [-- ARGUMENT...], and it has the flag --shard. It switches to the user of the servers, and then
// replaces the process by the result of client, whose Env lists only the additional variables.
func WithClient[C any, P Configuration[C]](
	c *cobra.Command, defaultFile string, client func(cfg C, id shard.ID, args []string) (*exec.Cmd, error),
) *cobra.Command {
	beforeDash := func(args []string) []string {
		if n := c.ArgsLenAtDash(); n >= 0 {
			return args[:n]
		}
		return args
	}
	c.Args = func(c *cobra.Command, args []string) error { return cobra.MaximumNArgs(1)(c, beforeDash(args)) }
	id := c.Flags().Uint32("shard", 0, "connect to the server of the shard with this `NUMBER`")
	c.RunE = func(_ *cobra.Command, args []string) error {
		path, own := defaultFile, beforeDash(args)
		if len(own) > 0 {
			path = own[0]
		}
		cfg, err := ReadConfig[C, P](path)
		if err != nil {
			return err
		}
		workDir, _ := os.Getwd()          // without it, the client starts in the agent's directory
		P(&cfg).shared().VirtualIPs = nil // so that the client gets no capability
		if err := P(&cfg).shared().becomeUser(); err != nil {
			return err
		}
		_ = os.Chdir(workDir) // the user of the servers may have no access to it
		cmd, err := client(cfg, shard.ID(*id), args[len(own):])
		if err != nil {
			return err
		}
		env := slices.DeleteFunc(os.Environ(), func(v string) bool { return !clientVariable.MatchString(v) })
		err = syscall.Exec(cmd.Path, cmd.Args, append(env, cmd.Env...))
		return fmt.Errorf("run %s: %w", cmd.Path, err)
	}
	return c
}
