package splits

import (
	"cmp"
	"flag"
	"fmt"
	"strings"
	"testing"
)

var (
	runs       = flag.Int("runs", 200, "number of random runs of the design, for each scenario")
	first      = flag.Int("first", 0, "seed of the first random run")
	printSteps = flag.Bool("steps", false, "print the steps of the first run, and stop")
)

// maxRuns limits the search for a violation without a rule.
const maxRuns = 200_000

// firstSeeds shortens the search for the mistakes that rarely do harm. After a change of the model, the search only
// takes longer.
var firstSeeds = map[mistake]int{oldLookup: 34762, mergeByMajorities: 2064, slotReused: 1883}

// scenario is a class of runs.
type scenario struct {
	kind     kind
	disaster disaster
}

func TestDesignHasNoViolation(t *testing.T) {
	for _, s := range []scenario{
		{kind: majority}, {kind: async}, {kind: witness}, {kind: owner}, {majority, twoDisks}, {majority, twoNodes},
	} {
		t.Run(cmp.Or(string(s.disaster), string(s.kind)), func(t *testing.T) {
			found, count := search(s, none, *runs)
			t.Logf("%+v", count)
			if found != "" {
				t.Error(found)
			}
		})
	}
}

func TestEachRuleIsNecessary(t *testing.T) {
	for m := none + 1; int(m) < len(mistakes); m++ {
		t.Run(mistakes[m].name, func(t *testing.T) {
			found, _ := search(mistakes[m].scenario, m, maxRuns)
			t.Log(found)
			if found == "" {
				t.Error("got no violation, want one")
			}
		})
	}
}

// search returns the first violation in n random runs, or "". For a mistake, only the expected kind counts.
func search(s scenario, m mistake, n int) (found string, count counts) {
	if *printSteps {
		n = 1
	}
	start := cmp.Or(*first, firstSeeds[m])
	for seed := start; seed < start+n; seed++ {
		if v := run(s, m, uint64(seed), &count); v != "" && strings.HasPrefix(string(v), mistakes[m].breaks) {
			return fmt.Sprintf("seed %d: %s", seed, v), count
		}
	}
	return "", count
}
