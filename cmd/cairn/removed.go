package main

import (
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// removed lists the commands and flags of release 0.3 that are gone. Each fails with an error that names its
// replacement. make test-compat fails if anything else of the last release is missing.
var removed = map[string]removedError{
	"sim":           "cairn what-if",
	"replay":        "cairn debug replay",
	"op watch":      "cairn op show --wait",
	"shard backup":  "cairn shard backup create",
	"shard backups": "cairn shard backup ls",

	"shard-group create --acks":                "--replication",
	"shard-group create --election":            "--replication self-electing if the database elects its leaders",
	"shard-group create --replicas":            "the argument replicas=N",
	"shard-group create --witnesses":           "the argument witnesses=N",
	"shard-group create --observers":           "the argument observers=N",
	"shard-group create --min-copies":          "the argument min_copies=N",
	"shard-group create --leaders":             "the argument leaders=LIST",
	"shard-group create --constraint":          "the argument constraints=LIST",
	"shard-group create --witness-constraint":  "the argument witness_constraints=LIST",
	"shard-group create --observer-constraint": "the argument observer_constraints=LIST",
}

// removedError is the replacement of a command or flag. It is also a pflag.Value that refuses every value.
type removedError string

func (e removedError) Error() string    { return "removed in version 0.4: use " + string(e) }
func (e removedError) Set(string) error { return e }
func (e removedError) String() string   { return "" }
func (e removedError) Type() string     { return "string" }

// refuseRemoved makes the removed commands and flags fail. The help does not list them.
func refuseRemoved(root *cobra.Command) {
	for spelling, refusal := range removed {
		path, flag, isFlag := strings.Cut(spelling, " --")
		c := findOrAddHidden(root, path)
		if isFlag {
			c.Flags().AddFlag(&pflag.Flag{Name: flag, Value: refusal, Hidden: true})
			continue
		}
		c.DisableFlagParsing = true // the flags of the command are gone too
		c.RunE = func(c *cobra.Command, args []string) error {
			// The name may now belong to a group of commands. If the group printed its help for all arguments, an old
			// script would succeed without doing anything.
			if c.HasSubCommands() && (len(args) == 0 || args[0] == "--help" || args[0] == "-h") {
				return c.Help()
			}
			return cli.UsageErrorf("%s: %w", spelling, refusal)
		}
	}
}

// findOrAddHidden returns the command with a path such as "op watch". Its parent must exist.
func findOrAddHidden(root *cobra.Command, path string) *cobra.Command {
	found, missing, _ := root.Find(strings.Fields(path)) // an error only says that the command is missing
	if len(missing) == 0 {
		return found
	}
	c := &cobra.Command{Use: missing[0], Hidden: true}
	found.AddCommand(c)
	return c
}

// runsItself reports whether a command does more than hold subcommands or refuse a removed spelling.
func runsItself(c *cobra.Command) bool { return c.Runnable() && !c.DisableFlagParsing }
