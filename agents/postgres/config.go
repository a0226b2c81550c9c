package postgres

import (
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

// Config is the agent's configuration file. docs/reference/postgres.md describes it for operators.
type Config = conf.Config

// Settings are the part of Config that can change while the agent runs.
type Settings = conf.Settings

// ReadConfig reads, completes and validates a configuration file. Relative paths are resolved against the file's
// directory.
func ReadConfig(path string) (Config, error) { return conf.ReadConfig(path) }

// BinDirs returns the directories with the programs of the installed versions of PostgreSQL, oldest first.
func BinDirs() []string { return server.BinDirs() }
