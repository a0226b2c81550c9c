package main

import "github.com/cairndb/cairn/cmd/cairn/internal/cli"

// Ranges and operations are identified by ID, with or without a prefix: r104 or 104. cli.Directory parses nodes.

func parseRange(text string) (uint64, error)     { return cli.ParseID(text, "r", "range") }
func parseOperation(text string) (uint64, error) { return cli.ParseID(text, "op", "operation") }

// parseOnlyArg parses the argument of a command that has exactly one.
func parseOnlyArg(args []string, parse func(string) (uint64, error)) (uint64, error) {
	id, err := parse(args[0])
	if err != nil {
		return 0, cli.JoinUsageErrors(err)
	}
	return id, nil
}
