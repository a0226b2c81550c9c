// Package cli has what the commands of cairn share, whatever their subject: the environment, errors and exit codes, the
// connection to a node, the names of nodes and shards, tables and JSON, completion, and waiting.
package cli

import (
	"io"

	"github.com/cairndb/cairn/internal/base"
)

// Env is the environment of a command.
type Env struct {
	Out, Err io.Writer
	Getenv   func(string) string
	Environ  []string // all variables, as NAME=VALUE
	Args     []string // the command line, without the name of the program
}

// Version is the version of this binary.
var Version = base.Release

// TokenEnv holds the join token of cairn start. A flag would show it to every user of the machine.
const TokenEnv = "CAIRN_TOKEN"
