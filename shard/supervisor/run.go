package supervisor

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/internal/daemon"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
	"github.com/cairndb/cairn/shard/hosts"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/routing"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func (p program[C, P, A]) newRun() *cobra.Command {
	c := &cobra.Command{
		Use:   "run FILE",
		Short: "Run the agent",
		Long: p.expand(`Run the agent until it receives SIGTERM. The agent then hands over the shards
that it leads, and stops its servers.

A node that was started with "{flag}"
runs this command whenever no agent is running, unless it cannot become the
agent's user. In production, let systemd or a container run the agent as another
user than the node, with --socket-group. Otherwise anyone who can make a server
run a program is also an admin of the Cairn cluster.`),
	}
	group := c.Flags().String("socket-group", "",
		"let the members of the Unix `GROUP` (a name or number) control the agent")
	printLogs := c.Flags().Bool("print-server-logs", false,
		"also print the logs of the servers to the standard output, for a container")
	return WithConfig[C, P](c, func(ctx context.Context, own C) error {
		gid, err := lookupGroup(*group)
		if err != nil {
			return err
		}
		return p.run(ctx, own, gid, *printLogs)
	})
}

func (p program[C, P, A]) run(ctx context.Context, own C, socketGroup int, printLogs bool) error {
	cfg := P(&own).shared()
	if err := cfg.becomeUser(); err != nil {
		return err
	}
	lock, err := cfg.lockDirectory()
	if err != nil {
		return err
	}
	defer lock.Close()
	log, stopLog := daemon.Start(slog.NewTextHandler(os.Stderr, nil))
	defer stopLog()
	if printLogs {
		defer process.RelayLogs(filepath.Join(cfg.Directory, "*", "server.log"), os.Stdout)()
	}
	cfg.keepPrivate(ctx, log)
	// Open comes before all that can fail for other reasons, because it may have to stop the servers of a former agent.
	a, err := p.Open(ctx, own, log)
	if err != nil {
		return err
	}
	if len(cfg.VirtualIPs) > 0 { // not part of describe, which the node runs without the agent's capabilities
		if err := routing.CheckCapability(); err != nil {
			return fmt.Errorf("virtual_ips: %w", err)
		}
	}
	public, err := hosts.Open(cfg.HostsDir()).Listen(ctx, cfg.HTTP)
	if err != nil {
		return fmt.Errorf("http: %w", err)
	}
	private, err := cfg.listenForControl(socketGroup)
	if err != nil {
		return err
	}
	r := cfg.newReporter(a.Reports)
	for l, handler := range map[net.Listener]http.Handler{public: r.handler(), private: p.controlHandler(a, r)} {
		s := &http.Server{Handler: handler, ReadHeaderTimeout: headerTimeout}
		go func() { _ = s.Serve(platform.LimitListener(l, log)) }() // returns when the server is closed
		defer s.Close()
	}
	log.Info("agent started", "version", p.Version, "group", cfg.Group, "listen", cfg.Listen, "http", cfg.HTTP)
	if err := serve(ctx, cfg.socket(), socketGroup, a); err != nil {
		return err
	}
	log.Info("stopping the servers")
	return a.Close(context.WithoutCancel(ctx))
}

// serve lets the node of this machine manage the agent's copies until ctx ends.
func serve(ctx context.Context, socket string, gid int, a Agent) error {
	switch database := a.(type) {
	case shard.Storage:
		return agent.ServeShared(ctx, socket, gid, database)
	case shard.Raft:
		return agent.ServeRaftShared(ctx, socket, gid, database)
	}
	return fmt.Errorf("the agent %T implements neither shard.Storage nor shard.Raft", a)
}

// keepPrivate takes the agent's files away from their group, now and until ctx ends. The kubelet can apply a pod's
// fsGroup again under a running container, for example after its own restart.
func (c *Config) keepPrivate(ctx context.Context, log *slog.Logger) {
	var logged string
	revoke := func() {
		err := disk.RevokeGroupAccess(c.Directory, c.pidFile())
		if err != nil && err.Error() != logged {
			logged = err.Error()
			log.Warn("cannot make the agent's files private", "error", err)
		}
	}
	revoke()
	go func() {
		for tasks.Wait(ctx, modesInterval) == nil {
			revoke()
		}
	}()
}

// lockDirectory excludes a second agent, until the file is closed. The file contains the process id.
func (c *Config) lockDirectory() (*os.File, error) {
	f, err := os.OpenFile(c.pidFile(), os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		return nil, err
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		return nil, errors.Join(fmt.Errorf("another agent is running in %s", c.Directory), f.Close())
	}
	if err := disk.Overwrite(f, fmt.Sprintln(os.Getpid())); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}
