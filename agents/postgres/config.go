package postgres

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/preflight"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor"
)

// Config is the agent's configuration file. docs/reference/postgres.md describes it for operators.
type Config = conf.Config

// Settings are the part of Config that can change while the agent runs.
type Settings = conf.Settings

// ReadConfig reads, completes and validates a configuration file. Relative paths are resolved against the file's
// directory.
func ReadConfig(path string) (Config, error) { return supervisor.ReadConfig[Config](path) }

// Profile describes PostgreSQL to Cairn's tools.
func Profile() profile.Profile { return conf.Profile() }

// CheckMachine answers the requests of cairn setup. See supervisor.Program.
func CheckMachine(ctx context.Context, cfg Config, req profile.CheckRequest) profile.CheckReport {
	return preflight.Check(ctx, &cfg, req)
}

// BinDirs returns the directories with the programs of the installed versions of PostgreSQL, oldest first.
func BinDirs() []string { return server.BinDirs() }

// LocalSocket returns the directory and the port of the Unix socket of a shard's server. It fails unless that runs.
func LocalSocket(cfg Config, id shard.ID) (dir string, port int, _ error) {
	in, err := local.New(local.NewMachine(cfg), id, slog.New(slog.DiscardHandler))
	if err != nil {
		return "", 0, err
	}
	p := in.Server().ReadPIDFile()
	if p.SocketDir == "" {
		return "", 0, fmt.Errorf("this machine runs no server for %s: see cairn shard show %[1]s", in.Name())
	}
	return p.SocketDir, p.Port, nil
}
