package main

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/status"
)

// Ranges and operations are identified by ID, with or without a prefix: r104 or 104. nodenames.go parses nodes.

// parseID parses an ID with an optional prefix. kind names the object in the error.
func parseID(text, prefix, kind string) (uint64, error) {
	id, err := strconv.ParseUint(strings.TrimPrefix(text, prefix), 10, 64)
	if err != nil || id == 0 {
		return 0, fmt.Errorf("invalid %s ID %q: want a number such as 7, or %s7", kind, text, prefix)
	}
	return id, nil
}

func parseRange(text string) (uint64, error)     { return parseID(text, "r", "range") }
func parseOperation(text string) (uint64, error) { return parseID(text, "op", "operation") }

// parseOnlyArg parses the argument of a command that has exactly one.
func parseOnlyArg(args []string, parse func(string) (uint64, error)) (uint64, error) {
	id, err := parse(args[0])
	if err != nil {
		return 0, joinUsageErrors(err)
	}
	return id, nil
}

// joinUsageErrors joins the errors of a command line, and returns nil if there are none.
func joinUsageErrors(errs ...error) error {
	errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil })
	var out []error
	for _, err := range errs {
		if _, fromNode := status.FromError(err); fromNode {
			return err // the request that looks up a name has failed, so the command line may be valid
		}
		var usage *usageError
		if errors.As(err, &usage) {
			out = append(out, usage.problems...)
		} else {
			out = append(out, err)
		}
	}
	if len(out) == 0 {
		return nil
	}
	return &usageError{problems: out}
}
