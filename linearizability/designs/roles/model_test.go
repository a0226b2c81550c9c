package roles

import (
	"flag"
	"fmt"
	"testing"
)

var (
	runs       = flag.Int("runs", 2000, "number of random runs of the design")
	first      = flag.Int("first", 0, "seed of the first random run")
	printSteps = flag.Bool("steps", false, "print the steps of the first run, and stop")
	exhaustive = flag.Bool("exhaust", false, "visit all states of the small configurations")
)

// maxRuns limits the search for a violation without a rule.
const maxRuns = 100_000

func TestDesignHasNoViolation(t *testing.T) {
	removed, checkProgress = "none", true
	if violation := search(*runs); violation != "" {
		t.Fatal(violation)
	}
	t.Logf("%d runs, of which %d lost every in-sync disk, and %d ended in a recovery", *runs, excused, recoveries)
	if !*exhaustive {
		return
	}
	for _, c := range small {
		states, violation := exhaust(c.bounds, c.skip)
		t.Logf("%s: %d states", c.name, states)
		if violation != "" {
			t.Errorf("%s: %s", c.name, violation)
		}
	}
}

func TestEachRuleIsNecessary(t *testing.T) {
	for _, r := range rules {
		t.Run(r.name, func(t *testing.T) {
			removed, checkProgress = r.name, r.progress
			violation := ""
			if rare[r.name] == "" {
				violation = search(maxRuns)
			} else if !*exhaustive {
				t.Skip("needs -exhaust")
			}
			for _, c := range small {
				if c.name == rare[r.name] {
					_, violation = exhaust(c.bounds, c.skip)
				}
			}
			t.Logf("%s: %s", r.without, violation)
			if violation == "" {
				t.Error("got no violation, want one")
			}
		})
	}
}

// search returns the first violation in n random runs, or "".
func search(n int) string {
	if *printSteps {
		n = 1
	}
	for seed := *first; seed < *first+n; seed++ {
		if r := random(uint64(seed), *printSteps); r.violation != "" {
			return fmt.Sprintf("seed %d: %s", seed, r.violation)
		}
	}
	return ""
}
