package main

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

func TestRemovedSpellingsNameTheirReplacement(t *testing.T) {
	for spelling, replacement := range removed {
		for _, rest := range []string{" pg/0", " --wait pg/0 --host db1:7400"} {
			stdout, stderr, code := cairn(t, nil, strings.Fields(spelling+rest)...)
			if code != cli.ExitUsage || stdout != "" || !strings.Contains(stderr, string(replacement)) {
				t.Errorf("%s: got exit code %d, stdout %q, stderr %q; want %d, none, %q",
					spelling+rest, code, stdout, stderr, cli.ExitUsage, string(replacement))
			}
		}
	}
}

func TestFormerCommandListsItsSubcommands(t *testing.T) {
	for _, args := range []string{"shard backup", "shard backup --help", "help shard backup"} {
		stdout, stderr, code := cairn(t, nil, strings.Fields(args)...)
		if code != cli.ExitOK || !strings.Contains(stdout, "create") {
			t.Errorf("%s: got exit code %d, stdout %q, stderr %q; want the help", args, code, stdout, stderr)
		}
	}
}
