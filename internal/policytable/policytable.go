// Package policytable lets tests hold a running storage to its column in docs/reference/policy-support.md. The tests of
// this package check that the page is complete, and that the tests which it names exist.
package policytable

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// Group is a running shard group, whose storages are attached.
type Group struct {
	Name string
	// Run runs a command of cairn, and returns all its output and whether it has succeeded.
	Run func(args ...string) (output string, ok bool)
	// AwaitStatus returns when the cluster's status contains a text, or fails the test.
	AwaitStatus func(text string)
}

const page = "docs/reference/policy-support.md"

// The words in the cells, which the page explains.
const (
	tested   = "tested"
	kernel   = "kernel"
	refused  = "refused"
	reported = "reported"
	noData   = "no data"
)

// examples has valid assignments for each key that some storage does not obey. The last one sets that key.
var examples = map[string]string{
	"witnesses":            "replicas=2 witnesses=1",
	"witness_constraints":  "witness_constraints=-hdd",
	"min_copies":           "replicas=3 min_copies=2",
	"observers":            "observers=1",
	"observer_constraints": "observer_constraints=-hdd",
	"never_lead":           "never_lead=+hdd",
	"split_size":           "split_size=1GiB",
	"split_load":           "split_load=100",
	"merge":                "merge=off",
	"merge_after":          "merge_after=1h",
	"max_shards":           "max_shards=10",
	"full_backups":         "full_backups=@daily",
	"incremental_backups":  "incremental_backups=@daily",
	"failover_after":       "failover_after=10s",
	"max_loss":             "max_loss=30s",
	"snapshot_rate":        "snapshot_rate=32MiB",
	"pause_latency":        "pause_latency=300%",
}

// Check fails the test unless each policy that the page marks as refused for a storage is refused by name, and each
// that it marks as reported causes a warning and appears in the status.
func Check(t *testing.T, storage string, g Group) {
	t.Helper()
	rows := readTable(t, "Policies")
	column := slices.Index(rows[0], storage)
	if column < 1 {
		t.Fatalf("%s has no column %s", page, storage)
	}
	for _, row := range rows[1:] {
		key, assignments := row[0], strings.Fields(examples[row[0]])
		switch row[column] {
		case refused:
			out, ok := g.Run(append([]string{"policy", "set", "--keyspace", g.Name}, assignments...)...)
			if ok || !strings.Contains(out, key) {
				t.Errorf("%s for %s: got %q, want a refusal that names the key", assignments, storage, out)
			}
			t.Log(strings.TrimSpace(out))
		case reported:
			want := "does not obey " + key
			out, ok := g.Run(append([]string{"policy", "set"}, assignments...)...)
			if !ok || !strings.Contains(out, want) {
				t.Fatalf("%s with %s: got %q, want the warning %q", assignments, storage, out, want)
			}
			g.AwaitStatus(want)
		}
	}
}

// readTable returns a table of the page.
func readTable(t *testing.T, heading string) [][]string {
	t.Helper()
	return readTableOf(t, page, heading)
}

func readTableOf(t *testing.T, file, heading string) [][]string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root(t), file))
	if err != nil {
		t.Fatal(err)
	}
	rows := Parse(string(text), heading)
	if len(rows) == 0 {
		t.Fatalf("%s has no table below the heading %s", file, heading)
	}
	return rows
}

// Parse returns the cells of the first table below a heading of a page, without backquotes, or nil if there is none.
func Parse(text, heading string) (rows [][]string) {
	_, section, _ := strings.Cut(text, "\n## "+heading+"\n")
	for line := range strings.Lines(strings.ReplaceAll(section, "`", "")) {
		switch {
		case strings.HasPrefix(line, "|-"):
		case strings.HasPrefix(line, "| "):
			rows = append(rows, strings.Split(strings.Trim(line, "| \n"), " | "))
		case len(rows) > 0:
			return rows
		}
	}
	return rows
}

// root returns the directory of the repository.
func root(t *testing.T) string {
	t.Helper()
	dir, err := os.Getwd()
	for ; err == nil && dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, page)); err == nil {
			return dir
		}
	}
	t.Fatalf("found no %s above the working directory (error: %v)", page, err)
	return ""
}
