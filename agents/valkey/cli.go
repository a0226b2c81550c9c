package valkey

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/cairndb/cairn/shard"
)

// CLI returns a command that runs valkey-cli on the local server of a shard, with all the privileges of the agent. It
// is for supervisor.WithClient.
func CLI(cfg Config, id shard.ID, args []string) (*exec.Cmd, error) {
	password, err := readPassword(filepath.Join(cfg.serverDir(id), passwordFile))
	if os.IsNotExist(err) {
		return nil, fmt.Errorf("this machine has no copy of %s/%d: see cairn shard show %[1]s/%d", cfg.Group, id)
	} else if err != nil {
		return nil, fmt.Errorf("%w: run this command as root, or as the user %s", err, cfg.User)
	}
	login := []string{"-s", filepath.Join(cfg.serverDir(id), socketFile), "--user", agentUser}
	cmd := exec.Command(cfg.program("valkey-cli"), append(login, args...)...)
	cmd.Env = []string{"REDISCLI_AUTH=" + password, "VALKEYCLI_AUTH=" + password}
	return cmd, cmd.Err
}

// cliCommand returns the command line with which an operator sends a command to the local server of a shard.
func cliCommand(id shard.ID, command string) string {
	if id == 0 {
		return "cairn-valkey cli " + command
	}
	return fmt.Sprintf("cairn-valkey cli --shard %d %s", id, command)
}
