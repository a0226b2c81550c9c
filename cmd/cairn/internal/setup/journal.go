package setup

import (
	"cmp"
	"context"
	"strings"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// This file finds out why a unit has stopped. The journal has only the text of that error.

// LastLogLine returns what the program of a unit has printed last. It skips the line with which the node's launcher
// only refers to the previous one.
func LastLogLine(ctx context.Context, unit string) string {
	_, _ = run(ctx, "journalctl", "--sync") // without it, the latest lines may be missing
	lines, err := run(ctx, "journalctl", "_SYSTEMD_UNIT="+unit+".service", "--lines=2", "--output=cat")
	if err != nil || lines == "" {
		return "see journalctl -u " + unit
	}
	previous, last, hasTwo := strings.Cut(lines, "\n")
	if hasTwo && strings.Contains(last, cli.CauseIsAbove) {
		if cause, isError := strings.CutPrefix(previous, "cairn: "); isError {
			return adaptAdvice(cause)
		}
		return lines
	}
	return cmp.Or(last, previous)
}

// adaptAdvice rewords a refusal of the node, whose advice is about cairn start, for cairn join.
func adaptAdvice(text string) string {
	if cause, _, isTaken := strings.Cut(text, ": if that store is lost"); isTaken {
		return cause + ": if that store is only not mounted at " + cli.UsualStore +
			", mount it. If it is lost, repeat the command with --replace-lost"
	}
	if strings.Contains(text, "store directory") {
		return text + ". The store directory is " + cli.UsualStore + ", and this command starts the node again"
	}
	return text
}
