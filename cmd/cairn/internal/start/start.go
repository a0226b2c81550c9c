// Package start is the command cairn start. It merges a node's settings from flags, variables and a file, runs the
// node, and restarts its process for a rollout. With --binaries, a launcher first chooses the version that runs.
package start

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/daemon"
	"github.com/cairndb/cairn/internal/warnfile"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/membership"
)

// Command returns the command cairn start.
func Command(e cli.Env) *cobra.Command {
	var f startFlags
	c := &cobra.Command{
		Use:   "start",
		Short: "Run a node",
		Long: `Run a node until it receives SIGTERM or Ctrl-C, which stop it gracefully. SIGHUP has no effect.

Each flag can also be an environment variable, or a key in the YAML file of --settings. For example,
--log-level is the variable CAIRN_LOG_LEVEL and the key log-level. Flags override variables, and variables
override the file.

A node with an empty store joins the cluster of the nodes in --join. If none of them belongs to a cluster yet,
it waits until you run cairn init on one of them. With --bootstrap-expect N, the nodes create the cluster
themselves as soon as N of them have found each other. A node that has joined before needs --join only if all
nodes that it knows have new addresses.

--join also accepts DNS names: dns:NAME:PORT stands for every address of NAME, and srv:NAME for the hosts and
ports of its SRV records. They are resolved again on every attempt.

A new node that other machines can reach is secure: it uses TLS, and authenticates every caller. The first
node creates the cluster's CA and a join token, which it prints, or writes to STORE/join-token. Other nodes
need a token in $CAIRN_TOKEN until they have joined. A node on loopback uses no TLS unless it has a token or
--secure. An existing store stays secure or insecure; to secure a running cluster, use cairn ca init.

With systemd, set Type=notify, Restart=on-failure and RestartPreventExitStatus=10, and with --binaries also
NotifyAccess=all. The node reports that it is ready when it serves, or when it has waited 10 seconds for its
cluster.`,
		Example: `  # three nodes that create a cluster; --join is the same for all
  cairn start --store ./n1 --listen 127.0.0.1:7401 --bootstrap-expect 3 \
    --join 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403

  # the first node of a secure cluster, which prints a token; then a second one
  cairn start --store /var/lib/cairn --advertise db1:7400 --bootstrap-expect 1
  CAIRN_TOKEN=… cairn start --store /var/lib/cairn --advertise db2:7400 --join db1:7400

  # three nodes that find each other through DNS, with one token from cairn token create --bootstrap
  CAIRN_TOKEN=… cairn start --store /var/lib/cairn --advertise "$(hostname -f):7400" \
    --join srv:_cairn._tcp.example.org --bootstrap-expect 3

  # a node that takes its settings from a file
  cairn start --settings /etc/cairn/node.yaml

  # a node with a locality, in a cluster without TLS
  cairn start --store /var/lib/cairn --insecure --advertise db1.example.com:7400 \
    --join db2.example.com:7400,db3.example.com:7400 --locality region=eu,zone=a`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			return f.run(c.Context(), e)
		},
	}
	cli.DescribeExit(c, cli.ExitOK, "The node was stopped by a signal.")
	cli.DescribeExit(c, cli.ExitFailed, "The node failed, for example because its address is in use or the disk "+
		"returned an error. A restart may help.")
	cli.DescribeExit(c, cli.ExitUsage, "The settings are invalid. A crash with a Go stack trace has this code too; "+
		"that is a bug, so please report it.")
	cli.DescribeExit(c, exitPermanent, "A restart does not help until you fix the reported problem. The disk is full "+
		"or read-only; or the store is corrupt, was deleted, belongs to another user or "+
		"has an unsupported version; or the cluster has removed or rejected the node.")
	cli.DescribeExit(c, exitRestart, "The node runs with --supervised, and has stopped for a rolling restart. Start "+
		"it again.")
	f.register(c.Flags())
	cli.CompleteValues(c, "log-level", "debug", "info", "warn", "error")
	cli.CompleteValues(c, "log-format", "text", "json")
	cli.CompleteValues(c, "auto-compaction-mode", "periodic", "revision")
	return c
}

// run runs the node. With --binaries, the first process instead runs the launcher (see runLauncher).
func (f *startFlags) run(ctx context.Context, e cli.Env) error {
	cfg, err := f.load(e)
	if err != nil {
		return err
	}
	if err := checkAgentVariables(ctx, f.flags, e.Environ); err != nil {
		return f.invalid(err)
	}
	if err := cfg.CheckFirstStart(); err != nil {
		return f.failed(err)
	}
	log, stopLog := daemon.Start(cfg.Logger.Handler())
	defer stopLog() // after a fatal error the node's goroutines still log, but the error must be the last line
	cfg.Logger = log
	launcher := e.Getenv(launchedEnv)
	if f.binaries != "" && launcher == "" {
		return f.launch(ctx, log)
	}
	f.sources.logIgnored(log, f.flags, e.Environ)
	systemd := takeNotifier(e, cfg.Logger)
	running, stopped := context.WithCancel(ctx)
	defer stopped()
	agents, err := f.findAgents("" /* binary */, f.agentPrograms())
	if err != nil {
		return err
	}
	for _, agent := range agents {
		cfg.Shards = append(cfg.Shards, agent.group)
	}
	if f.warningsFile != "" {
		cfg.Warnings = warnfile.Watch(running, f.warningsFile).Warnings
	}
	cfg.Memory = limitMemory(e, len(agents) > 0)
	p := &process{
		store:      f.store,
		binaries:   f.binaries,
		launcher:   launcher,
		command:    f.restartCommand,
		supervised: f.supervised || f.binaries != "",
		systemd:    systemd,
		log:        cfg.Logger,
		onStopped:  stopped,
		requested:  make(chan *metapb.RestartTarget, 1),
	}
	p.onStarted = func() {
		for _, agent := range agents {
			go agent.supervise(running, cfg.Logger)
		}
	}
	p.checkSettings = func() error { return f.checkRestart(e) }
	cfg.Process = p
	return f.failed(runNode(ctx, e, cfg, p, f.pprof))
}

// launch runs the launcher.
func (f *startFlags) launch(ctx context.Context, log *slog.Logger) error {
	l, err := readLaunch(f.store)
	if err != nil {
		return err
	}
	// On its first start, the launcher writes to the store before the node can check this setting.
	binary, err := filepath.EvalSymlinks(binaryPath(f.binaries, cli.Version))
	if err == nil && l.Binary == "" {
		if _, err := f.findAgents(binary, f.agentPrograms()); err != nil {
			return err
		}
	}
	return runLauncher(ctx, f.store, f.binaries, log)
}

// checkRestart returns an error if a restart would fail because of the settings. The file may have been edited since
// this process read it.
func (f *startFlags) checkRestart(e cli.Env) error {
	next, err := parseStart(e, e.Args)
	if err != nil {
		return err
	}
	if next.store != f.store || next.binaries != f.binaries {
		return fmt.Errorf("%s: a rolling restart cannot change the keys store and binaries", f.settingsFile)
	}
	added := slices.DeleteFunc(next.agentPrograms(), func(p agentProgram) bool {
		return slices.Contains(f.agentPrograms(), p)
	})
	_, err = next.findAgents("" /* binary */, added)
	return err
}

// failed is like withExitCode, but a refusal also names the sources of its settings.
func (f *startFlags) failed(err error) error {
	if _, refused := errors.AsType[*membership.Refused](err); refused {
		return cli.ExitErrorf(exitPermanent, "%v", f.sources.locate(err))
	}
	return withExitCode(err)
}

// withExitCode adds exitPermanent to errors that a restart cannot fix. If the store is missing or corrupt, it also adds
// advice on how to recover.
func withExitCode(err error) error {
	const replace = "if the other nodes have a quorum, move the store directory away and start this node once with " +
		"--replace-lost; if not, see cairn recover --help, or restore a snapshot"
	if errors.Is(err, engine.ErrFileGone) {
		err = fmt.Errorf("%w: if the store was only moved or unmounted, put it back. Otherwise, %s", err, replace)
	} else if _, corrupt := errors.AsType[*base.Corruption](err); corrupt {
		err = fmt.Errorf("%w: %s", err, replace)
	}
	if node.IsPermanent(err) {
		return cli.ExitErrorf(exitPermanent, "%v", err)
	}
	return err
}
