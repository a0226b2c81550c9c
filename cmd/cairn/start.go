package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"runtime/debug"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/daemon"
	"github.com/cairndb/cairn/internal/openfiles"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/config"
	"github.com/cairndb/cairn/meta/retention"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/authn"
	"github.com/cairndb/cairn/node/configsync"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/raftgroup/support"
)

// exitPermanent is the exit code of a node that would fail again if it were restarted unchanged, so that a supervisor
// can leave it stopped. Codes up to 7 have other meanings for systemd or in other commands.
const exitPermanent = 10

// startFlags are the flags of cairn start, unparsed.
type startFlags struct {
	store, name              string
	listen, advertise        string
	join                     []string
	locality                 string
	attributes, agents       []string
	expect                   int
	replaceLost              bool
	unsafeTesting            bool
	listenKeyspace           map[string]string
	splitBytes               int64
	splitQPS                 float64
	quota                    int64
	compactMode, compactKeep string
	supportInterval          time.Duration
	supportDuration          time.Duration
	watchProgress            time.Duration
	logLevel, logFormat      string
	pprof, otlpEndpoint      string
	postgres                 string
	security                 authn.Options
	configFiles              []string
	binaries, restartCommand string
	supervised               bool
}

func newStart(e env) *cobra.Command {
	var f startFlags
	c := &cobra.Command{
		Use:   "start",
		Short: "Run a node",
		Long: `Run a node until it receives SIGTERM or Ctrl-C, which stop it gracefully. SIGHUP has no effect.

A node with an empty store joins the cluster of the nodes in --join. If none of them belongs to a cluster yet, it waits until you run
cairn init on one of them. With --bootstrap-expect N, the nodes create the cluster themselves as soon as N of them have found each other.
A node that has joined before needs --join only if all nodes that it knows have new addresses.

--join also accepts DNS names: dns:NAME:PORT stands for every address of NAME, and srv:NAME for the hosts and ports of its SRV records. They
are resolved again on every attempt.

A new node that other machines can reach is secure: it uses TLS, and authenticates every caller. The first node creates the cluster's CA and
a join token, which it prints, or writes to STORE/join-token. Other nodes need a token in $CAIRN_TOKEN until they have joined. A node on
loopback uses no TLS unless it has a token or --secure. A store stays as it is: cairn ca init secures an insecure cluster.

Exit codes:
  0   stopped by a signal
  1   failed; a restart may help
  2   invalid flags
  10  failed, and a restart does not help until you fix the reported problem: the disk is full, the store is corrupt,
      was deleted or was written by a newer version, or the cluster removed or rejected the node
  75  with --supervised: stopped for cairn restart

With systemd, set Type=notify, Restart=on-failure and RestartPreventExitStatus=10, and with --binaries also NotifyAccess=all. The node
reports that it is ready when it serves, or when it has waited 10 seconds for its cluster.`,
		Example: `  # three nodes that create a cluster; --join is the same for all
  cairn start --store ./n1 --listen 127.0.0.1:7401 --bootstrap-expect 3 \
    --join 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403

  # the first node of a secure cluster, which prints a token; then a second one
  cairn start --store /var/lib/cairn --advertise db1:7400 --bootstrap-expect 1
  CAIRN_TOKEN=… cairn start --store /var/lib/cairn --advertise db2:7400 --join db1:7400

  # three nodes that find each other through DNS, with one token from cairn token create --bootstrap
  CAIRN_TOKEN=… cairn start --store /var/lib/cairn --advertise "$(hostname -f):7400" \
    --join srv:_cairn._tcp.example.org --bootstrap-expect 3

  # a node with a locality, in a cluster without TLS
  cairn start --store /var/lib/cairn --insecure --advertise db1.example.com:7400 \
    --join db2.example.com:7400,db3.example.com:7400 --locality region=eu,zone=a`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			if _, port, err := net.SplitHostPort(f.advertise); err == nil && !c.Flags().Changed("listen") {
				if f.listen = ":" + port; membership.IsLoopback(f.advertise) {
					f.listen = f.advertise
				}
			}
			return f.run(c.Context(), e)
		},
	}
	f.register(c)
	return c
}

// run runs the node, or its launcher.
func (f *startFlags) run(ctx context.Context, e env) error {
	cfg, err := f.config(e)
	if err != nil {
		return err
	}
	log, stopLog := daemon.Start(cfg.Logger.Handler())
	defer stopLog() // after a fatal error the node's goroutines still log, but the error must be the last line
	cfg.Logger = log
	launcher := e.getenv(launchedEnv)
	if f.binaries != "" && launcher == "" {
		return runLauncher(ctx, f.store, f.binaries, cfg.Logger)
	}
	systemd := takeNotifier(e, cfg.Logger)
	running, stopped := context.WithCancel(ctx)
	defer stopped()
	if f.postgres != "" {
		agent, err := findPostgresAgent(f.postgres)
		if err != nil {
			return &usageError{[]error{err}}
		}
		cfg.Shards = append(cfg.Shards, agent.group)
		go agent.supervise(running, cfg.Logger)
	}
	if e.getenv("GOGC") == "" {
		paceGC(debug.SetMemoryLimit(-1))
	}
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
	cfg.Process = p
	return withExitCode(runNode(ctx, e, cfg, p, f.pprof))
}

// register adds the flags to the command.
func (f *startFlags) register(c *cobra.Command) {
	fs := c.Flags()
	fs.SortFlags = false
	fs.StringVar(&f.store, "store", "",
		"store the node's data in `DIR`, which is created if it does not exist (required)")
	fs.StringVar(&f.name, "name", "",
		"`NAME` of the node, unique in the cluster (default: the host name, with the port unless it is "+
			membership.DefaultPort+")")
	fs.StringVar(&f.listen, "listen", defaultAddress,
		"listen on `HOST:PORT`; with --advertise, the default is its port on all addresses")
	fs.StringVar(&f.advertise, "advertise", "",
		"let other nodes and clients connect to this node at `HOST:PORT` (default: --listen)")
	fs.StringSliceVar(&f.join, "join", nil,
		"join the cluster of the nodes at `HOST:PORT,...`, dns:NAME:PORT or srv:NAME; the list may include this node")
	fs.BoolVar(&f.security.Insecure, "insecure", false,
		"accept connections without TLS and authentication; anyone who can reach the node can do everything")
	fs.BoolVar(&f.security.Secure, "secure", false, "use TLS and authentication on loopback, too")
	fs.StringSliceVar(&f.security.Hosts, "san", nil,
		"also put these names or IP addresses `HOST,...` into the node's certificate")
	fs.StringVar(&f.security.CertFile, "cert", "",
		"show clients the certificate chain in `FILE` instead of the node's; it is reloaded when it changes")
	fs.StringVar(&f.security.KeyFile, "key", "", "`FILE` with the private key of --cert")
	fs.StringVar(&f.security.ClientCAFile, "client-ca", "",
		"also accept client certificates of the CAs in `FILE`; their common name is the user")
	fs.StringVar(&f.locality, "locality", "",
		"location of the node as `KEY=VALUE,...`, outermost tier first, such as region=eu,zone=a")
	fs.StringArrayVar(&f.attributes, "attribute", nil,
		"give the node the attribute `WORD`, such as ssd, for placement constraints; can be repeated")
	fs.IntVar(&f.expect, "bootstrap-expect", 0,
		"create a cluster as soon as `N` nodes, including this one, have found each other")
	fs.BoolVar(&f.replaceLost, "replace-lost", false,
		"join as a new node, and retire the previous node at this address, whose store is lost")
	fs.StringArrayVar(&f.agents, "agent", nil,
		"manage the shards of the database that serves `group=NAME,socket=PATH,endpoint=HOST:PORT`: the Unix socket is for Cairn, the endpoint for others; add document=NAME if its settings are not named like the group; can be repeated")
	fs.StringVar(&f.postgres, "postgres", "",
		"manage PostgreSQL as configured in `FILE`, with the agent cairn-postgres (see its --help)")
	fs.StringArrayVar(&f.configFiles, "config-file", nil,
		"keep a file current with a document of cairn config: `document=NAME,path=FILE`, optionally followed by ,reload=COMMAND; can be repeated")
	fs.StringVar(&f.binaries, "binaries", "",
		"let cairn upgrade start choose the node's binary among `DIR`/VERSION/cairn; this process then only launches it")
	fs.StringVar(&f.restartCommand, "restart-command", "",
		"in a rolling restart, run the shell `COMMAND` while the node is stopped, such as one that restarts the database")
	fs.BoolVar(&f.supervised, "supervised", false,
		"in a rolling restart, exit with code 75 for systemd or Kubernetes, instead of executing the binary again")
	fs.StringToStringVar(&f.listenKeyspace, "listen-keyspace", nil,
		"for etcd clients of the keyspace NAME, also listen on `NAME=HOST:PORT,...`; use the same port on every machine")
	fs.Lookup("listen-keyspace").DefValue = "" // the help would show []
	fs.Int64Var(&f.splitBytes, "split-bytes", base.SplitBytes,
		"split a range of a sharded keyspace when it exceeds `BYTES`")
	fs.Float64Var(&f.splitQPS, "split-qps", base.SplitQPS,
		"split a range of a sharded keyspace when it exceeds `N` requests per second; 0: never")
	fs.Int64Var(&f.quota, "quota-backend-bytes",
		0, "raise the alarm NOSPACE, which blocks writes that add data, when the store exceeds `BYTES`; 0: never")
	fs.StringVar(&f.compactMode, "auto-compaction-mode", "periodic",
		"`MODE` of automatic compaction: periodic or revision")
	fs.StringVar(&f.compactKeep, "auto-compaction-retention", "0",
		"history to keep: `N` hours or a duration such as 30m; with mode revision, a number of revisions; 0: everything")
	fs.BoolVar(&f.unsafeTesting, "unsafe-testing", false,
		"for tests only: allow anyone who can reach this node to inject disk and clock faults")
	fs.DurationVar(&f.supportInterval, "support-interval", support.SupportInterval,
		"interval at which this node renews its support from other nodes, on which its leases depend")
	fs.DurationVar(&f.supportDuration, "support-duration", support.SupportDuration,
		"how long that support lasts, and about how long a failover takes after a crash; "+
			"at least twice the interval, at most "+support.SupportMaxDuration.String())
	fs.DurationVar(&f.watchProgress, "watch-progress-notify-interval", watchhub.WatchProgressInterval,
		"interval of progress notifications on idle watches that requested them; at least "+
			node.WatchProgressLeast.String())
	fs.StringVar(&f.logLevel, "log-level", "info", "log `LEVEL`: debug, info, warn or error")
	fs.StringVar(&f.logFormat, "log-format", "text", "log `FORMAT`: text or json")
	fs.StringVar(&f.otlpEndpoint, "otlp-endpoint", "",
		"send traces to the OpenTelemetry collector at `URL` (default: $OTEL_EXPORTER_OTLP_ENDPOINT)")
	fs.StringVar(&f.pprof, "pprof", "", "serve Go profiles on `HOST:PORT`")
	completeValues(c, "log-level", "debug", "info", "warn", "error")
	completeValues(c, "log-format", "text", "json")
	completeValues(c, "auto-compaction-mode", "periodic", "revision")
	_ = fs.MarkHidden("pprof") // the flag was just defined
	fs.Bool("grpc-go", false, "has no effect; accepted for command lines of release 0.2")
	_ = fs.MarkHidden("grpc-go")
}

// withExitCode adds exitPermanent to errors that a restart cannot fix, and the next step if the store is lost.
func withExitCode(err error) error {
	const replace = "if the other nodes have a quorum, move the store directory away and start this node once with " +
		"--replace-lost; if not, see cairn recover --help, or restore a snapshot"
	if errors.Is(err, engine.ErrFileGone) {
		err = fmt.Errorf("%w: if the store was only moved or unmounted, put it back. Otherwise, %s", err, replace)
	} else if _, corrupt := errors.AsType[*base.Corruption](err); corrupt {
		err = fmt.Errorf("%w: %s", err, replace)
	}
	if node.IsPermanent(err) {
		return &exitError{exitPermanent, err.Error()}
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
	files, err := parseConfigFiles(f.configFiles)
	problems = append(problems, flatten(err)...)
	keep, err := retention.Parse(f.compactMode, f.compactKeep)
	if err != nil {
		problems = append(problems, fmt.Errorf("--auto-compaction-mode %s --auto-compaction-retention %s: %w",
			f.compactMode, f.compactKeep, err))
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
		Shards:                agents,
		Receivers:             files,
		UnsafeTesting:         f.unsafeTesting,
		Version:               version,
		Logger:                logger,
	}
	cfg.Tracing = tracing.FromEnvironment(e.getenv, f.otlpEndpoint)
	cfg.Security = f.security
	cfg.Security.Token = e.getenv(tokenEnv)
	cfg.EnsureDefaults()
	problems = append(problems, flatten(cfg.Validate())...)
	if f.pprof != "" {
		if _, _, err := net.SplitHostPort(f.pprof); err != nil {
			problems = append(problems, fmt.Errorf("--pprof: %q is not HOST:PORT: %w", f.pprof, err))
		}
	}
	if len(problems) > 0 {
		return node.Config{}, &usageError{problems}
	}
	return cfg, nil
}

// flatten returns the errors that errors.Join has joined.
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
		errs = append(errs, fmt.Errorf("--log-level: unknown level %q (valid: debug, info, warn, error)", level))
	}
	opts := &slog.HandlerOptions{Level: l}
	var h slog.Handler
	switch format {
	case "text":
		h = slog.NewTextHandler(e.err, opts)
	case "json":
		h = slog.NewJSONHandler(e.err, opts)
	default:
		errs = append(errs, fmt.Errorf("--log-format: unknown format %q (valid: text, json)", format))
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
				errs = append(errs,
					fmt.Errorf("--agent %s: %q is not group=NAME, socket=PATH or endpoint=HOST:PORT", s, part))
				continue
			}
			*to = value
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
			if known = known && ok; ok {
				*to = value
			}
		}
		if !known || f.Path == "" || config.CheckName(r.Document) != nil {
			errs = append(errs,
				fmt.Errorf("--config-file %s: want document=NAME,path=FILE, optionally followed by ,reload=COMMAND", s))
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
		return &usageError{flatten(err)}
	}
	if err := n.Start(ctx); err != nil {
		return err
	}
	cfg.Logger.Info("node started", "address", cfg.Advertise, "store", cfg.StoreDir, "version", version)
	ready, waiting := n.Ready(), time.After(startWait)
	var proven <-chan time.Time
	for {
		select {
		case <-ready:
			cfg.Logger.Info("ready to serve client requests", "address", cfg.Advertise)
			go showFirstToken(e, &cfg) // a terminal blocks after Ctrl-S
			p.systemd.ready("version " + version + " serves at " + cfg.Advertise)
			ready, waiting, proven = nil, nil, time.After(trialTime) // log it once
		case <-waiting:
			p.systemd.ready("waiting for the cluster; the log has the reason")
		case <-proven:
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
	l = openfiles.Listener(l, slog.New(slog.DiscardHandler))
	go func() { _ = s.Serve(l) }() // returns when the listener is closed
	return func() { _ = s.Close() }, nil
}
