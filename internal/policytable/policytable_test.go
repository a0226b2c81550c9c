package policytable

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/meta/policy"
)

func TestEveryPolicyAndGateHasRow(t *testing.T) {
	var keys, gates []string
	for _, k := range policy.Keys() {
		keys = append(keys, k.Name)
	}
	for _, row := range readTableOf(t, "docs/how-to/config.md", "Gates")[1:] {
		gates = append(gates, row[0])
	}
	for heading, want := range map[string][]string{"Policies": keys, "Gates": gates} {
		var got []string
		for _, row := range readTable(t, heading)[1:] {
			got = append(got, row[0])
		}
		if !slices.Equal(got, want) {
			t.Errorf("the table %s of %s: got the rows %q, want %q", heading, page, got, want)
		}
	}
}

func TestEveryCellHasEvidence(t *testing.T) {
	isShown := func(key, by string) bool {
		return slices.ContainsFunc(readTable(t, "Tests")[1:], func(row []string) bool {
			return slices.Contains(strings.Split(row[0], ", "), key) && slices.Contains(strings.Split(row[1], ", "), by)
		})
	}
	storages := readTable(t, "Policies")[0][1:]
	for _, heading := range []string{"Policies", "Gates"} {
		rows := readTable(t, heading)
		if !slices.Equal(rows[0][1:], storages) {
			t.Fatalf("the table %s: got the columns %q, want %q", heading, rows[0][1:], storages)
		}
		for _, row := range rows[1:] {
			if len(row) != len(rows[0]) {
				t.Fatalf("%s: got %d cells, want %d", row[0], len(row), len(rows[0]))
			}
			for i, storage := range storages {
				key, cell, ok := row[0], row[i+1], false
				switch {
				case cell == kernel:
					ok = isShown(key, kernel)
				case cell == tested, cell == reported && heading == "Gates":
					ok = isShown(key, storage)
				case cell == refused, cell == reported:
					ok = examples[key] != "" && isShown("refused and reported policies", storage)
				case cell == noData:
					ok = storage == "No data"
				}
				if !ok {
					t.Errorf("%s for %s: %s names no test for the cell %q", key, storage, page, cell)
				}
			}
		}
	}
}

// A name with a slash is a story: a file of that name below testdata.
func TestNamedTestsExist(t *testing.T) {
	for _, row := range readTable(t, "Tests")[1:] {
		dir := filepath.Join(root(t), row[2])
		var source string
		files, _ := filepath.Glob(filepath.Join(dir, "*_test.go"))
		for _, file := range files {
			text, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			source += string(text)
		}
		for name := range strings.SplitSeq(row[3], ", ") {
			function, story, isStory := strings.Cut(name, "/")
			_, noStory := os.Stat(filepath.Join(dir, "testdata", "stories", story))
			if !strings.Contains(source, "\nfunc "+function+"(t *testing.T)") || isStory && noStory != nil {
				t.Errorf("%s names %s in %s, which does not exist", page, name, row[2])
			}
		}
	}
}
