// Command cairn-etcd runs the etcd servers that the Cairn node of this machine asks for. See docs/how-to/etcd-agent.md.
package main

import (
	"context"
	"errors"
	"flag"
	"log/slog"
	"os"
	"regexp"

	"github.com/cairndb/cairn/agents/etcd"
	"github.com/cairndb/cairn/shard/agent"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor"
)

// formerFlag matches the first argument of a command line of version 0.3, which had no configuration file.
var formerFlag = regexp.MustCompile(`^--?(dir|socket|etcd)(=|$)`)

func main() {
	if len(os.Args) > 1 && formerFlag.MatchString(os.Args[1]) {
		runWithFlags()
		return
	}
	supervisor.Main(supervisor.Program[etcd.Config, *etcd.Storage]{
		Profile: etcd.Profile(),
		Example: "flags: [--quota-backend-bytes=8000000000]",
		Help: map[string]string{
			"run": `Each shard is one etcd cluster. Shard n serves clients on the port of listen
plus 2n, and its peers on the next port.`,
		},
		Open: func(_ context.Context, cfg etcd.Config, log *slog.Logger) (*etcd.Storage, error) {
			return etcd.Open(cfg, log)
		},
		Check: func(_ context.Context, cfg etcd.Config) error { return cfg.CheckProgram() },
		CheckMachine: func(_ context.Context, cfg etcd.Config, _ profile.CheckRequest) (r profile.CheckReport) {
			r.Refuse("etcd", cfg.CheckProgram())
			return r
		},
	})
}

// runWithFlags serves only the node, without health checks, metrics or a control socket.
func runWithFlags() {
	var cfg etcd.Config
	flag.StringVar(&cfg.Directory, "dir", "", "keep the data of the servers in `DIR` (required)")
	flag.StringVar(&cfg.Program, "etcd", "etcd", "the etcd `PROGRAM`")
	socket := flag.String("socket", "", "serve the Cairn node on the Unix socket `PATH` (required)")
	flag.Parse()
	if cfg.Directory == "" || *socket == "" {
		flag.Usage()
		os.Exit(2)
	}
	cfg.Flags = flag.Args()
	supervisor.RunDaemon("cairn-etcd", func(ctx context.Context, log *slog.Logger) error {
		s, err := etcd.Open(cfg, log)
		if err != nil {
			return err
		}
		return errors.Join(agent.Serve(ctx, *socket, s), s.Close(context.WithoutCancel(ctx)))
	})
}
