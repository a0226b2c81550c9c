package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/internal/daemon"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard/agent"
)

// headerTimeout keeps idle connections from piling up on the HTTP port.
const headerTimeout = 5 * time.Second

func newRun() *cobra.Command {
	c := &cobra.Command{
		Use:   "run FILE",
		Short: "Run the agent",
		Long: `Run the agent until it receives SIGTERM. The agent then hands over the shards
that it leads, and stops its servers. If the agent is killed, its standbys keep
running.

"cairn start --postgres FILE" runs this command whenever no agent is running,
unless it cannot become the agent's user. In production, let systemd or a
container run the agent as another user than the node, with --socket-group.
Otherwise a PostgreSQL superuser is also an admin of the Cairn cluster.`,
	}
	group := c.Flags().String("socket-group", "",
		"let the members of the Unix `GROUP` (a name or number) control the agent")
	return withConfig(c, func(ctx context.Context, cfg postgres.Config) error {
		gid, err := lookupGroup(*group)
		if err != nil {
			return err
		}
		return run(ctx, cfg, gid)
	})
}

func run(ctx context.Context, cfg postgres.Config, socketGroup int) (err error) {
	if err := becomeUser(cfg); err != nil {
		return err
	}
	for _, v := range os.Environ() { // libpq's variables would override the agent's password and the choice of servers
		if name, _, _ := strings.Cut(v, "="); strings.HasPrefix(name, "PG") {
			_ = os.Unsetenv(name) // the name is valid
		}
	}
	lock, err := lockDirectory(cfg)
	if err != nil {
		return err
	}
	defer lock.Close()
	log, stopLog := daemon.Start(slog.NewTextHandler(os.Stderr, nil))
	defer stopLog()
	a, err := postgres.Open(ctx, cfg, log)
	if err != nil {
		return err
	}
	public, err := net.Listen("tcp", cfg.HTTP)
	if err != nil {
		return fmt.Errorf("http: %w", err)
	}
	if err := os.RemoveAll(controlSocket(cfg)); err != nil {
		return err
	}
	private, err := net.Listen("unix", controlSocket(cfg))
	if err != nil {
		return err
	}
	if err := shareControl(cfg, socketGroup); err != nil {
		return err
	}
	for l, handler := range map[net.Listener]http.Handler{public: a.Handler(), private: controlHandler(a)} {
		s := &http.Server{Handler: handler, ReadHeaderTimeout: headerTimeout}
		go func() { _ = s.Serve(platform.LimitListener(l, log)) }() // returns when the server is closed
		defer s.Close()
	}
	log.Info("agent started",
		"version", version, "group", cfg.Group, "listen", cfg.Listen, "http", cfg.HTTP, "bin_dir", cfg.BinDir)
	if err := agent.ServeShared(ctx, cfg.Socket(), socketGroup, a); err != nil {
		return err
	}
	log.Info("stopping the servers")
	return a.Close(context.WithoutCancel(ctx))
}

// becomeUser creates the agent's directory. As root, it then switches to the user of the servers, because PostgreSQL
// refuses to run as root.
func becomeUser(cfg postgres.Config) error {
	if err := os.MkdirAll(cfg.Directory, 0o755); err != nil {
		return fmt.Errorf("directory: %w: create it, or start the unit cairn-postgres first", err)
	}
	if os.Geteuid() == 0 {
		u, err := user.Lookup(cfg.User)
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
		setUID := syscall.Setuid
		if len(cfg.VirtualIPs) > 0 {
			setUID = postgres.SetUID
		}
		uid, gid := number(u.Uid), number(u.Gid)
		if err := errors.Join(os.Chown(cfg.Directory, uid, gid), syscall.Setgroups(groups), syscall.Setgid(gid),
			setUID(uid), os.Setenv("HOME", u.HomeDir)); err != nil {
			return fmt.Errorf("switch to user %s: %w", cfg.User, err)
		}
	}
	if err := postgres.WithholdCapability(); err != nil {
		return fmt.Errorf("keep CAP_NET_ADMIN from the servers: %w", err)
	}
	syscall.Umask(0o077)
	return os.Chdir(cfg.Directory)
}

// lockDirectory excludes a second agent, until the file is closed. The file contains the process id.
func lockDirectory(cfg postgres.Config) (*os.File, error) {
	f, err := os.OpenFile(pidFile(cfg), os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		return nil, errors.Join(fmt.Errorf("another agent is running in %s", cfg.Directory), f.Close())
	}
	pid := fmt.Appendln(nil, os.Getpid())
	if _, err := f.WriteAt(pid, 0); err != nil { // overwrite in place, which works even on a full disk
		return nil, errors.Join(err, f.Close())
	}
	return f, f.Truncate(int64(len(pid)))
}

func pidFile(cfg postgres.Config) string { return filepath.Join(cfg.Directory, "agent.pid") }
