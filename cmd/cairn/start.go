package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/daemon"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/retention"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/configsync"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/shard"
)

// exitPermanent is the exit code of a node that would fail again if it were restarted unchanged, so that a supervisor
// can leave it stopped. Codes up to 7 have other meanings for systemd or in other commands.
const exitPermanent = 10

// newStart returns the command cairn start.
func newStart(e env) *cobra.Command {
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
	describeExit(c, exitOK, "The node was stopped by a signal.")
	describeExit(c, exitFailed, "The node failed, for example because its address is in use or the disk "+
		"returned an error. A restart may help.")
	describeExit(c, exitUsage, "The settings are invalid. A crash with a Go stack trace has this code too; "+
		"that is a bug, so please report it.")
	describeExit(c, exitPermanent, "A restart does not help until you fix the reported problem. The disk is full "+
		"or read-only; or the store is corrupt, was deleted, belongs to another user or "+
		"has an unsupported version; or the cluster has removed or rejected the node.")
	describeExit(c, exitRestart, "The node runs with --supervised, and has stopped for a rolling restart. Start "+
		"it again.")
	f.register(c.Flags())
	completeValues(c, "log-level", "debug", "info", "warn", "error")
	completeValues(c, "log-format", "text", "json")
	completeValues(c, "auto-compaction-mode", "periodic", "revision")
	return c
}

// run runs the node. With --binaries, the first process instead runs the launcher (see runLauncher).
func (f *startFlags) run(ctx context.Context, e env) error {
	cfg, err := f.load(e)
	if err != nil {
		return err
	}
	if err := cfg.CheckFirstStart(); err != nil {
		return f.failed(err)
	}
	log, stopLog := daemon.Start(cfg.Logger.Handler())
	defer stopLog() // after a fatal error the node's goroutines still log, but the error must be the last line
	cfg.Logger = log
	launcher := e.getenv(launchedEnv)
	if f.binaries != "" && launcher == "" {
		return f.launch(ctx, log)
	}
	f.sources.logIgnored(log, f.flags, e.environ)
	systemd := takeNotifier(e, cfg.Logger)
	running, stopped := context.WithCancel(ctx)
	defer stopped()
	if f.postgres != "" {
		agent, err := findPostgresAgent(f.postgres)
		if err != nil {
			return f.invalid(base.Settings{"postgres"}.Wrap(err))
		}
		cfg.Shards = append(cfg.Shards, agent.group)
		go agent.supervise(running, cfg.Logger)
	}
	cfg.Memory = limitMemory(e, f.postgres != "")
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
	p.checkSettings = func(release string) error { return f.checkRestart(e, release) }
	cfg.Process = p
	return f.failed(runNode(ctx, e, cfg, p, f.pprof))
}

// launch runs the launcher, unless the version that it would start cannot read the settings.
func (f *startFlags) launch(ctx context.Context, log *slog.Logger) error {
	l, err := readLaunch(f.store)
	if err != nil {
		return err
	}
	if err := f.sources.checkReadBy(l.Binary); err != nil {
		return f.invalid(err)
	}
	// On its first start, the launcher writes to the store before the node can check this setting.
	binary, err := filepath.EvalSymlinks(binaryPath(f.binaries, version))
	if err == nil && l.Binary == "" && f.postgres != "" {
		if _, err := findPostgresAgentOf(binary, f.postgres); err != nil {
			return f.invalid(base.Settings{"postgres"}.Wrap(err))
		}
	}
	return runLauncher(ctx, f.store, f.binaries, log)
}

// checkRestart returns an error if a restart into a release ("" for the running one) would fail because of the
// settings. The file may have been edited since this process read it.
func (f *startFlags) checkRestart(e env, release string) error {
	next, err := parseStart(e, e.args)
	if err != nil {
		return err
	}
	if next.store != f.store || next.binaries != f.binaries {
		return fmt.Errorf("%s: a rolling restart cannot change the keys store and binaries", f.settingsFile)
	}
	if next.postgres != "" && next.postgres != f.postgres {
		if _, err := findPostgresAgent(next.postgres); err != nil {
			return next.invalid(base.Settings{"postgres"}.Wrap(err))
		}
	}
	return next.sources.checkReadBy(release)
}

// parseStart returns the validated settings of a process that starts now with these arguments.
func parseStart(e env, args []string) (*startFlags, error) {
	f := &startFlags{}
	f.register(pflag.NewFlagSet("start", pflag.ContinueOnError))
	if err := f.flags.Parse(args); err != nil {
		return nil, err
	}
	_, err := f.load(e)
	return f, err
}

// load completes the parsed flags from the variables and the settings file, and converts them.
func (f *startFlags) load(e env) (node.Config, error) {
	var problems []error
	f.sources, problems = loadSettings(f.flags, e.getenv)
	if len(problems) > 0 {
		return node.Config{}, f.invalid(problems...)
	}
	if _, port, err := net.SplitHostPort(f.advertise); err == nil && !f.flags.Changed("listen") {
		f.listen = ":" + port
		if membership.IsLoopback(f.advertise) {
			f.listen = f.advertise
		}
	}
	return f.config(e)
}

// invalid returns a usage error in which each problem names the sources of its settings.
func (f *startFlags) invalid(problems ...error) error {
	usage := &usageError{}
	for _, problem := range problems {
		usage.problems = append(usage.problems, f.sources.locate(problem))
	}
	return usage
}

// failed is like withExitCode, but a refusal also names the sources of its settings.
func (f *startFlags) failed(err error) error {
	if _, refused := errors.AsType[*membership.Refused](err); refused {
		return exitErrorf(exitPermanent, "%v", f.sources.locate(err))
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
		return exitErrorf(exitPermanent, "%v", err)
	}
	return err
}

// config converts the flags, and returns all their problems at once.
func (f *startFlags) config(e env) (node.Config, error) {
	var problems []error
	logger, err := newLogger(e, f.logLevel, f.logFormat)
	problems = append(problems, flatten(err)...)
	locality, err := node.ParseLocality(f.locality)
	problems = append(problems, flatten(err)...)
	agents, err := parseAgents(f.agents)
	problems = append(problems, flatten(err)...)
	owners, err := parseOwners(f.owners)
	problems = append(problems, flatten(err)...)
	files, err := parseConfigFiles(f.configFiles)
	problems = append(problems, flatten(err)...)
	keep, err := retention.Parse(f.compactMode, f.compactKeep)
	if err != nil {
		problems = append(problems, base.Settings{"auto-compaction-mode", "auto-compaction-retention"}.Errorf(
			"{auto-compaction-mode} %s {auto-compaction-retention} %s: %w", f.compactMode, f.compactKeep, err))
	}
	cfg := node.Config{
		StoreDir:              f.store,
		Name:                  f.name,
		Listen:                f.listen,
		Advertise:             f.advertise,
		Join:                  f.join,
		BootstrapExpect:       f.expect,
		ReplaceLost:           f.replaceLost,
		ListenKeyspace:        f.listenKeyspace,
		SplitBytes:            f.splitBytes,
		SplitQPS:              f.splitQPS,
		QuotaBytes:            max(f.quota, 0),
		WatchProgressInterval: f.watchProgress,
		SupportInterval:       f.supportInterval,
		SupportDuration:       f.supportDuration,
		Retention:             keep,
		Locality:              locality,
		Attributes:            f.attributes,
		Shards:                append(agents, owners...),
		Receivers:             files,
		UnsafeTesting:         f.unsafeTesting,
		Version:               version,
		Logger:                logger,
	}
	cfg.Tracing = tracing.FromEnvironment(e.getenv, f.otlpEndpoint)
	cfg.Security = f.security
	cfg.EnsureDefaults()
	problems = append(problems, flatten(cfg.Validate())...)
	problems = append(problems, flatten(cfg.Security.CheckFiles())...)
	if f.pprof != "" {
		if err := membership.CheckListenAddress(f.pprof); err != nil {
			problems = append(problems, base.Settings{"pprof"}.Errorf("{pprof}: %q is not HOST:PORT: %w", f.pprof, err))
		}
	}
	if len(problems) > 0 {
		return node.Config{}, f.invalid(problems...)
	}
	return cfg, nil
}

// flatten undoes errors.Join. Any other error becomes a list of one.
func flatten(err error) []error {
	if err == nil {
		return nil
	}
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		return joined.Unwrap()
	}
	return []error{err}
}

func newLogger(e env, level, format string) (*slog.Logger, error) {
	var errs []error
	l, ok := map[string]slog.Level{
		"debug": slog.LevelDebug,
		"info":  slog.LevelInfo,
		"warn":  slog.LevelWarn,
		"error": slog.LevelError,
	}[level]
	if !ok {
		errs = append(errs, base.Settings{"log-level"}.Errorf(
			"{log-level}: unknown level %q (valid: debug, info, warn, error)", level))
	}
	opts := &slog.HandlerOptions{Level: l}
	var h slog.Handler
	switch format {
	case "text":
		h = slog.NewTextHandler(e.err, opts)
	case "json":
		h = slog.NewJSONHandler(e.err, opts)
	default:
		errs = append(errs, base.Settings{"log-format"}.Errorf(
			"{log-format}: unknown format %q (valid: text, json)", format))
	}
	if len(errs) > 0 {
		return nil, errors.Join(errs...)
	}
	return slog.New(h), nil
}

// parseAgents parses group=NAME,socket=PATH,endpoint=HOST:PORT.
func parseAgents(all []string) (out []shards.Group, err error) {
	var errs []error
	for _, s := range all {
		g := shards.Group{}
		for part := range strings.SplitSeq(s, ",") {
			key, value, _ := strings.Cut(part, "=")
			to, ok := map[string]*string{
				"group":    &g.Name,
				"socket":   &g.Socket,
				"endpoint": &g.Endpoint,
				"document": &g.Document,
			}[key]
			if !ok || value == "" {
				errs = append(errs, base.Settings{"agent"}.Errorf(
					"{agent} %s: %q is not group=NAME, socket=PATH or endpoint=HOST:PORT", s, part))
				continue
			}
			*to = value
		}
		out = append(out, g)
	}
	return out, errors.Join(errs...)
}

// parseOwners parses group=NAME,shards=N,endpoint=HOST:PORT,partition=KIND.
func parseOwners(all []string) (out []shards.Group, err error) {
	var errs []error
	for _, s := range all {
		g, valid := shards.Group{}, true
		for part := range strings.SplitSeq(s, ",") {
			switch key, value, _ := strings.Cut(part, "="); key {
			case "group":
				g.Name = value
			case "endpoint":
				g.Endpoint = value
			case "partition":
				g.Partition = map[string]shard.Partition{"key": shard.ByKey, "hash": shard.ByHash}[value]
				valid = valid && (g.Partition != shard.Modulo || value == "modulo")
			case "shards":
				g.Shards, _ = strconv.Atoi(value) // 0 is refused below
			default:
				valid = false
			}
		}
		if !valid || g.Shards <= 0 {
			errs = append(errs, base.Settings{"owner"}.Errorf(
				"{owner} %s: want group=NAME,shards=N, and optionally endpoint=HOST:PORT and partition=key|hash", s))
			continue
		}
		out = append(out, g)
	}
	return out, errors.Join(errs...)
}

// parseConfigFiles parses document=NAME,path=FILE,reload=COMMAND. The command may contain commas.
func parseConfigFiles(all []string) (out []configsync.Receiver, err error) {
	var errs []error
	for _, s := range all {
		f := &configsync.File{}
		r, rest := configsync.Receiver{Configurable: f}, ""
		rest, f.Reload, _ = strings.Cut(s, ",reload=")
		known := true
		for part := range strings.SplitSeq(rest, ",") {
			key, value, _ := strings.Cut(part, "=")
			to, ok := map[string]*string{"document": &r.Document, "path": &f.Path}[key]
			known = known && ok
			if ok {
				*to = value
			}
		}
		if !known || f.Path == "" || rollout.CheckDocumentName(r.Document) != nil {
			errs = append(errs, base.Settings{"document-file"}.Errorf(
				"{document-file} %s: want document=NAME,path=FILE, optionally followed by ,reload=COMMAND; "+
					"for a file with the node's own settings, use --settings", s))
		}
		out = append(out, r)
	}
	return out, errors.Join(errs...)
}

// stopTimeout limits a graceful stop, in addition to the node's own limit.
const stopTimeout = time.Minute

// runNode runs a node until ctx ends or the node fails. It does not stop a failed node, because its store may block
// forever; ending the process is always safe.
func runNode(ctx context.Context, e env, cfg node.Config, p *process, pprofAddress string) error {
	if pprofAddress != "" {
		stop, err := servePprof(pprofAddress)
		if err != nil {
			return err
		}
		defer stop()
	}
	n, err := node.New(cfg)
	if err != nil {
		return &usageError{problems: flatten(err)}
	}
	if err := n.Start(ctx); err != nil {
		return err
	}
	cfg.Logger.Info("node started", "address", cfg.Advertise, "store", cfg.StoreDir, "version", version)
	ready, waiting := n.Ready(), time.After(startWait)
	var trialPassed <-chan time.Time
	for {
		select {
		case <-ready:
			cfg.Logger.Info("ready to serve client requests", "address", cfg.Advertise)
			go showFirstToken(e, &cfg) // in the background, because a terminal blocks output after Ctrl-S
			p.systemd.ready("version " + version + " serves at " + cfg.Advertise)
			ready, waiting = nil, nil // neither case may run again
			trialPassed = time.After(trialTime)
		case <-waiting:
			p.systemd.ready("waiting for the cluster; the log has the reason")
		case <-trialPassed:
			p.endTrial()
		case <-p.requested:
			cfg.Logger.Info("stopping for a restart")
			if err := stopNode(n); err != nil {
				cfg.Logger.Warn("the node did not stop cleanly", "error", err)
			}
			return p.restart(ctx)
		case err := <-n.Fatal():
			return err
		case <-ctx.Done():
			cfg.Logger.Info("stopping")
			return stopNode(n)
		}
	}
}

func stopNode(n *node.Node) error {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	return n.Stop(ctx)
}

// servePprof serves Go's profiles over HTTP.
func servePprof(address string) (stop func(), err error) {
	l, err := net.Listen("tcp", address)
	if err != nil {
		return nil, fmt.Errorf("--pprof: %w: use another address", err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("/debug/pprof/", pprof.Index)
	mux.HandleFunc("/debug/pprof/cmdline", pprof.Cmdline)
	mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("/debug/pprof/symbol", pprof.Symbol)
	mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	s := &http.Server{Handler: mux, ReadHeaderTimeout: 5 * time.Second}
	l = platform.LimitListener(l, slog.New(slog.DiscardHandler))
	go func() { _ = s.Serve(l) }() // returns when the listener is closed
	return func() { _ = s.Close() }, nil
}
