package sim

import "testing"

// `make sim-many SIM_FLAGS=--rollouts` runs many more seeds.
func TestRollouts(t *testing.T) {
	seen := map[string]int{}
	for seed := range uint64(4) {
		for what, n := range passes(t, Draw(seed+1, Only{Rollouts: true})).Seen {
			seen[what] += n
		}
	}
	for _, what := range []string{"planned restarts", "rollouts done", "rollouts failed"} {
		if seen[what] == 0 {
			t.Errorf("got no %s", what)
		}
	}
}
