package simulate

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/base"
)

func ids(of ...base.NodeID) []base.NodeID { return of }

// FuzzParse: Parse returns a result for any text, and an accepted scenario is within the limits and can be set up.
func FuzzParse(f *testing.F) {
	stories, _ := filepath.Glob("testdata/*.txt") // the pattern is valid
	for _, path := range stories {
		story, err := os.ReadFile(path)
		if err != nil {
			f.Fatal(err)
		}
		_, input, _ := strings.Cut(string(story), "\n") // skips the command
		input, _, _ = strings.Cut(input, "\n----\n")
		f.Add(input)
	}
	f.Add(small)
	f.Add("nodes 3 zone=z1..z3 weight=\"1\"\nkeyspace k ranges=2 size=uniform(1MB,2MB) load=zipf(10,1.1) on=n1")
	f.Fuzz(func(t *testing.T, text string) {
		s, err := Parse("fuzz", text)
		if err != nil {
			if !strings.HasPrefix(err.Error(), "line ") {
				t.Errorf("error %q does not start with a line number", err)
			}
			return
		}
		s.assignNodeIDs()
		if s.Validate() != nil {
			return
		}
		ranges := 0
		for _, k := range s.Keyspaces {
			ranges += k.Ranges
		}
		if len(s.Nodes) > maxNodes || ranges > maxRanges {
			t.Errorf("Parse accepted %d nodes and %d ranges, which exceeds the limits", len(s.Nodes), ranges)
		}
		if len(s.Nodes) > 100 || ranges > 1000 || s.Schedulers > 10 {
			return // would take too long
		}
		newCluster(s, nil) // must not panic
	})
}
