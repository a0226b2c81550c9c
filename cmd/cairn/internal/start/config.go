package start

import (
	"errors"
	"log/slog"
	"net"
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/retention"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/configsync"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/shards"
	"github.com/cairndb/cairn/node/tracing"
	"github.com/cairndb/cairn/shard"
)

// parseStart returns the validated settings of a process that starts now with these arguments.
func parseStart(e cli.Env, args []string) (*startFlags, error) {
	f := &startFlags{}
	f.register(pflag.NewFlagSet("start", pflag.ContinueOnError))
	if err := f.flags.Parse(args); err != nil {
		return nil, err
	}
	_, err := f.load(e)
	return f, err
}

// load completes the parsed flags from the variables and the settings file, and converts them.
func (f *startFlags) load(e cli.Env) (node.Config, error) {
	var problems []error
	f.sources, problems = loadSettings(f.flags, e.Getenv)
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
	usage := &cli.UsageError{}
	for _, problem := range problems {
		usage.Problems = append(usage.Problems, f.sources.locate(problem))
	}
	return usage
}

// config converts the flags, and returns all their problems at once.
func (f *startFlags) config(e cli.Env) (node.Config, error) {
	var problems []error
	logger, err := newLogger(e, f.logLevel, f.logFormat)
	problems = append(problems, cli.Flatten(err)...)
	locality, err := node.ParseLocality(f.locality)
	problems = append(problems, cli.Flatten(err)...)
	agents, _, err := parseAgents(f.agents)
	problems = append(problems, cli.Flatten(err)...)
	owners, err := parseOwners(f.owners)
	problems = append(problems, cli.Flatten(err)...)
	files, err := parseConfigFiles(f.configFiles)
	problems = append(problems, cli.Flatten(err)...)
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
		LostNode:              f.lostNode,
		ListenKeyspace:        f.listenKeyspace,
		QuotaBytes:            max(f.quota, 0),
		WatchProgressInterval: f.watchProgress,
		SupportDuration:       f.supportDuration,
		Retention:             keep,
		Locality:              locality,
		Attributes:            f.attributes,
		Shards:                append(agents, owners...),
		Receivers:             files,
		UnsafeTesting:         f.unsafeTesting,
		Version:               cli.Version,
		Logger:                logger,
	}
	cfg.Tracing = tracing.FromEnvironment(e.Getenv, f.otlpEndpoint)
	cfg.Security = f.security
	cfg.EnsureDefaults()
	problems = append(problems, cli.Flatten(cfg.Validate())...)
	problems = append(problems, cli.Flatten(cfg.Security.CheckFiles())...)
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

func newLogger(e cli.Env, level, format string) (*slog.Logger, error) {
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
		h = slog.NewTextHandler(e.Err, opts)
	case "json":
		h = slog.NewJSONHandler(e.Err, opts)
	default:
		errs = append(errs, base.Settings{"log-format"}.Errorf(
			"{log-format}: unknown format %q (valid: text, json)", format))
	}
	if len(errs) > 0 {
		return nil, errors.Join(errs...)
	}
	return slog.New(h), nil
}

// parseAgents parses group=NAME,socket=PATH,endpoint=HOST:PORT, and program=NAME,file=FILE.
func parseAgents(all []string) (out []shards.Group, programs []agentProgram, err error) {
	var errs []error
	for _, s := range all {
		g, p := shards.Group{}, agentProgram{}
		for part := range strings.SplitSeq(s, ",") {
			key, value, _ := strings.Cut(part, "=")
			to, ok := map[string]*string{
				"group":    &g.Name,
				"socket":   &g.Socket,
				"endpoint": &g.Endpoint,
				"document": &g.Document,
				"program":  &p.name,
				"file":     &p.file,
			}[key]
			if !ok || value == "" {
				errs = append(errs, base.Settings{"agent"}.Errorf(
					"{agent} %s: %q is not group=NAME, socket=PATH or endpoint=HOST:PORT", s, part))
				continue
			}
			*to = value
		}
		switch {
		case p.name == "" && p.file == "":
			out = append(out, g)
		case p.name == "" || p.file == "" || g.Name+g.Socket+g.Endpoint+g.Document != "":
			errs = append(errs, base.Settings{"agent"}.Errorf(
				"{agent} %s: want program=NAME,file=FILE and nothing else, because the file has the rest", s))
		default:
			programs = append(programs, p)
		}
	}
	return out, programs, errors.Join(errs...)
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
				"{document-file} %s: want document=NAME,path=FILE, optionally followed by ,reload=COMMAND", s))
		}
		out = append(out, r)
	}
	return out, errors.Join(errs...)
}
