package supervisor

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/shard"
)

// clientVariable matches the environment variables that a client gets. An admin of the database may be able to read the
// environment of any process of the servers' user, and root's may hold secrets.
var clientVariable = regexp.MustCompile(`^(HOME|PATH|TERM|TZ|LANG|LC_\w+|LESS|(PSQL_)?(PAGER|EDITOR)|VISUAL)=`)

// clientCall is the command line of a command from WithClient.
type clientCall struct {
	file  string // empty: the default
	shard shard.ID
	help  bool
	args  []string // for the client
}

// WithClient completes a command that runs the database's own client on a local server, and returns that command. Its
// arguments are [FILE] [--shard NUMBER] [ARGUMENT...], where FILE is an absolute path or ends with .yaml or .yml. The
// client gets the first argument that is neither of these, or that follows "--", and all later ones.
//
// The command switches to the user of the servers, and then replaces the process by the result of client, whose Env
// lists only the additional variables.
func WithClient[C any, P Configuration[C]](
	c *cobra.Command, defaultFile string, client func(cfg C, id shard.ID, args []string) (*exec.Cmd, error),
) *cobra.Command {
	c.DisableFlagParsing = true // cobra would refuse the flags of the client, so this flag only appears in the help
	c.Flags().Uint32("shard", 0, "connect to the server of the shard with this `NUMBER`")
	var call clientCall
	c.Args = func(_ *cobra.Command, args []string) (err error) {
		call, err = parseClientCall(args)
		return err
	}
	c.RunE = func(c *cobra.Command, _ []string) error {
		if call.help {
			return c.Help()
		}
		cfg, err := ReadConfig[C, P](cmp.Or(call.file, defaultFile))
		if errors.Is(err, fs.ErrPermission) {
			return fmt.Errorf("%w: run this command as root", err)
		} else if err != nil {
			return err
		}
		workDir, _ := os.Getwd()          // without it, the client starts in the agent's directory
		P(&cfg).shared().VirtualIPs = nil // so that the client gets no capability
		if err := P(&cfg).shared().becomeUser(); err != nil {
			return err
		}
		_ = os.Chdir(workDir) // the user of the servers may have no access to it
		cmd, err := client(cfg, call.shard, call.args)
		if err != nil {
			return err
		}
		env := slices.DeleteFunc(os.Environ(), func(v string) bool { return !clientVariable.MatchString(v) })
		err = syscall.Exec(cmd.Path, cmd.Args, append(env, cmd.Env...))
		return fmt.Errorf("run %s: %w", cmd.Path, err)
	}
	return c
}

func parseClientCall(args []string) (call clientCall, _ error) {
	for ; len(args) > 0; args = args[1:] {
		name, value, hasValue := strings.Cut(args[0], "=")
		switch {
		case args[0] == "--":
			call.args = args[1:]
			return call, nil
		case args[0] == "--help", args[0] == "-h" && len(args) == 1: // otherwise -h names a host
			call.help = true
		case name == "--shard":
			if !hasValue && len(args) > 1 {
				args = args[1:]
				value = args[0]
			}
			id, err := strconv.ParseUint(value, 10, 32)
			if err != nil {
				return call, fmt.Errorf("--shard: got %q, want the number of a shard", value)
			}
			call.shard = shard.ID(id)
		case call.file == "" && isConfigFile(args[0]):
			call.file = args[0]
		default:
			call.args = args
			return call, nil
		}
	}
	return call, nil
}

// isConfigFile reports whether an argument names the agent's file, and not a database or a command.
func isConfigFile(arg string) bool {
	isYAML := filepath.Ext(arg) == ".yaml" || filepath.Ext(arg) == ".yml"
	return filepath.IsAbs(arg) || isYAML && !strings.HasPrefix(arg, "-")
}
