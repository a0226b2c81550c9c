package supervisor

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"strconv"
	"syscall"

	"github.com/cairndb/cairn/internal/platform"
)

// The administrator of a database can often run any program as the agent's Unix user. The node therefore runs as
// another user, and reaches the agent's sockets through a Unix group that both share.

// noGroup is the group id for sockets that only their owner may use.
const noGroup = -1

// becomeUser creates the agent's directory, and makes it the working directory. As root, it then switches to
// Config.User, and keeps only the capability that virtual IP addresses need. No child process inherits that capability.
func (c *Config) becomeUser() error {
	if os.Geteuid() == 0 {
		if err := c.leaveRoot(); err != nil {
			return err
		}
	}
	if err := os.MkdirAll(c.Directory, 0o755); err != nil {
		return fmt.Errorf("directory: %w: create it, or start the unit %s first", err, c.profile.Program())
	}
	if err := withholdCapability(); err != nil {
		return fmt.Errorf("keep CAP_NET_ADMIN from the servers: %w", err)
	}
	syscall.Umask(0o077)
	return os.Chdir(c.Directory)
}

func (c *Config) leaveRoot() error {
	u, err := user.Lookup(c.User)
	if err != nil {
		return fmt.Errorf("user: %w", err)
	}
	names, err := u.GroupIds() // ssl-cert, for example
	if err != nil {
		return err
	}
	number := func(id string) int { n, _ := strconv.Atoi(id); return n } // always decimal on Linux
	var groups []int
	for _, id := range names {
		groups = append(groups, number(id))
	}
	uid, gid := number(u.Uid), number(u.Gid)
	setUID := syscall.Setuid
	if len(c.VirtualIPs) > 0 && uid != 0 {
		setUID = setUIDWithCapability
	}
	if err := giveDirectory(c.Directory, uid, gid); err != nil {
		return fmt.Errorf("directory: %w: create it for the user %s", err, c.User)
	}
	err = errors.Join(syscall.Setgroups(groups), syscall.Setgid(gid), setUID(uid), os.Setenv("HOME", u.HomeDir))
	if err != nil {
		return fmt.Errorf("switch to user %s: %w", c.User, err)
	}
	return nil
}

// giveDirectory creates a directory as root, and gives it to a user. It does nothing if the path has a link that the
// user may have placed, because that could lead to any directory of the system. The user's own rights then decide.
func giveDirectory(path string, uid, gid int) error {
	dir, err := platform.OpenDirAsRoot(path)
	if errors.Is(err, platform.ErrForeignLink) {
		return nil
	} else if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Chown(uid, gid)
}

// runsSeparately reports whether the agent's directory belongs to a user that this process cannot become. A service
// manager must then start the agent.
func (c *Config) runsSeparately() bool {
	var dir syscall.Stat_t
	if os.Geteuid() == 0 || syscall.Stat(c.Directory, &dir) != nil || int(dir.Uid) == os.Geteuid() {
		return false
	}
	u, err := user.Lookup(c.User)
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
