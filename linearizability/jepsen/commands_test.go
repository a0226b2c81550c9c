package jepsen

import (
	"go/scanner"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// readOnlyCommands change nothing in a cluster. The chore inspect runs most of them.
var readOnlyCommands = []string{
	"ca export", "ca status", "cert ls", "config diff", "config get", "config history", "config ls", "config status",
	"console", "debug bundle", "debug check", "debug metrics", "debug records", "debug replay", "events", "export",
	"keyspace ls", "node ls", "node matrix", "op ls", "op show", "policy show", "range ls", "range show", "range why",
	"secret ls", "shard backup ls", "shard kept ls", "shard ls", "shard show", "shard why", "shard-group ls",
	"shard-group show", "snapshot status", "status", "token ls", "upgrade status", "user ls", "version", "what-if",
}

// exemptCommands change something, but the harness does not run them. The values are the reasons.
var exemptCommands = map[string]string{
	"ca init":          "a run is secure or insecure from its start to its end",
	"demo add":         "it belongs to cairn demo, which runs a separate cluster",
	"demo cut":         "it belongs to cairn demo, which runs a separate cluster",
	"demo heal":        "it belongs to cairn demo, which runs a separate cluster",
	"demo kill":        "it belongs to cairn demo, which runs a separate cluster",
	"init":             "the nodes of a run create their cluster with --bootstrap-expect",
	"join":             "it needs systemd; TestSetup in tools/release kills and repeats it",
	"setup":            "it needs systemd and a database; TestSetup in tools/release kills and repeats it",
	"shard merge":      "the operators of jepsen search --splits send its request through the API",
	"shard split":      "the operators of jepsen search --splits send its request through the API",
	"shard promote":    "it needs a foreign primary, which only PostgreSQL can follow",
	"snapshot convert": "it converts a file of etcd, without a cluster",
	"snapshot keygen":  "it writes a file, without a cluster",
	"upgrade finalize": "the simulated machines have only one version of Cairn",
	"upgrade start":    "the simulated machines have only one version of Cairn",

	"shard-group rediscover": "no run loses all stores of a cluster with shards; node/e2e/snapshot_test.go does",
}

func TestHarnessRunsEveryCommandThatChangesSomething(t *testing.T) {
	commands, lines := documentedCommands(t), commandLines(t)
	for _, command := range commands {
		startsLine := func(line string) bool { return strings.HasPrefix(line, command+" ") }
		switch isRun, isExempt := slices.ContainsFunc(lines, startsLine), exemptCommands[command] != ""; {
		case isRun && isExempt:
			t.Errorf("the harness runs cairn %s: remove it from exemptCommands", command)
		case !isRun && !isExempt && !slices.Contains(readOnlyCommands, command):
			t.Errorf("the harness never runs cairn %s: add a row with its claim to chore/commands.go; "+
				"or add it to readOnlyCommands, or with a reason to exemptCommands", command)
		}
	}
	listed := slices.Clone(readOnlyCommands)
	for command := range exemptCommands {
		listed = append(listed, command)
	}
	for _, command := range listed {
		if !slices.Contains(commands, command) {
			t.Errorf("cairn %s is not in the reference: remove it from this file", command)
		}
	}
}

// documentedCommands returns the commands of the reference that have no subcommands.
func documentedCommands(t *testing.T) (commands []string) {
	text, err := os.ReadFile("../../docs/reference/commands.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, heading := range regexp.MustCompile(`(?m)^##+ cairn (.+)$`).FindAllStringSubmatch(string(text), -1) {
		isParent := func(command string) bool { return strings.HasPrefix(heading[1], command+" ") }
		commands = append(slices.DeleteFunc(commands, isParent), heading[1])
	}
	return commands
}

// commandLines returns the string literals of the harness, each followed by a space. It joins the literals of a list,
// such as the arguments of a command.
func commandLines(t *testing.T) (lines []string) {
	err := filepath.WalkDir(".", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		source, err := os.ReadFile(path)
		var s scanner.Scanner
		s.Init(token.NewFileSet().AddFile(path, -1, len(source)), source, nil /* error handler */, 0 /* mode */)
		line := ""
		for _, kind, literal := s.Scan(); kind != token.EOF; _, kind, literal = s.Scan() {
			if text, invalid := strconv.Unquote(literal); kind == token.STRING && invalid == nil {
				line += text + " "
			} else if kind != token.COMMA && line != "" {
				lines = append(lines, line)
				line = ""
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return lines
}
