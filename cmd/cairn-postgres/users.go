package main

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"strconv"
	"syscall"

	"github.com/cairndb/cairn/agents/postgres"
)

// A PostgreSQL superuser can run any program as the agent's Unix user. The node therefore runs as another user, and
// reaches the agent's sockets through a Unix group that both share.

// noGroup is the group id for sockets that only their owner may use.
const noGroup = -1

// runsSeparately reports whether the agent's directory belongs to a user that this process cannot become. A service
// manager must then start the agent.
func runsSeparately(cfg postgres.Config) bool {
	var dir syscall.Stat_t
	if os.Geteuid() == 0 || syscall.Stat(cfg.Directory, &dir) != nil || int(dir.Uid) == os.Geteuid() {
		return false
	}
	u, err := user.Lookup(cfg.User)
	return err == nil && u.Uid == fmt.Sprint(dir.Uid)
}

// lookupGroup returns the id of a Unix group that is given by its name or number, or noGroup for "".
func lookupGroup(name string) (int, error) {
	if name == "" {
		return noGroup, nil
	} else if gid, err := strconv.Atoi(name); err == nil {
		return gid, nil
	}
	g, err := user.LookupGroup(name)
	if err != nil {
		return 0, fmt.Errorf("--socket-group: %w", err)
	}
	return strconv.Atoi(g.Gid)
}

// shareControl lets the members of a group run the commands that talk to the agent.
func shareControl(cfg postgres.Config, gid int) error {
	if gid == noGroup {
		return nil
	}
	if err := errors.Join(os.Chown(controlSocket(cfg), -1, gid), os.Chown(pidFile(cfg), -1, gid)); err != nil {
		return fmt.Errorf("--socket-group: the agent's user must be a member of the group: %w", err)
	}
	return errors.Join(os.Chmod(controlSocket(cfg), 0o660), os.Chmod(pidFile(cfg), 0o640))
}
