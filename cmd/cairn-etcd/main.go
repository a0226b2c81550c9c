// Command cairn-etcd runs the etcd servers that the Cairn node of this machine asks for. See docs/how-to/etcd-agent.md.
package main

import (
	"context"
	"log/slog"

	"github.com/cairndb/cairn/agents/etcd"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor"
)

func main() {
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
