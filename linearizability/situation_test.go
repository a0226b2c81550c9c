package linearizability

import (
	"strings"
	"testing"
)

func TestSituationThatIsHardlyReachedFailsOnlyManyRuns(t *testing.T) {
	kind, total := Kind{Name: "spread", SplitKey: func(key []byte) []byte { return key }}, Reach{}
	for run := range enoughRuns {
		if err := total.Check(); err != nil {
			t.Fatalf("after %d runs: %v", run, err)
		}
		one := Reach{}
		one.Count(kind, func(s Situation) bool { return s != Merging || run == 0 })
		total.Add(one)
	}
	const want = ": spread during a merge in 1 of 20 runs"
	if err := total.Check(); err == nil || !strings.HasSuffix(err.Error(), want) {
		t.Errorf("got %v, want an error that ends with %q", err, want)
	}
}
