package jepsen

import (
	"reflect"
	"slices"
	"testing"

	"github.com/cairndb/cairn/linearizability/instrument"
)

func TestGuidedSearchVariesScenariosThatReachedSomethingRare(t *testing.T) {
	c, rare := corpus{}, Draw(1, RandomSize)
	c.add(&rare, []string{"common", "rare"})
	for seed := range uint64(rareReach) {
		c.add(new(Draw(2+seed, RandomSize)), []string{"common"})
	}
	mixed := 0
	for seed := uint64(100); seed < 200; seed++ {
		s := c.vary(Draw(seed, RandomSize))
		if err := s.Validate(); err != nil || s.Seed != seed || !slices.Equal(s.Chores, rare.Chores) {
			t.Fatalf("got %v (%v), want a valid variation of %v", s, err, rare)
		}
		if !reflect.DeepEqual(s.Rounds, rare.Rounds) {
			mixed++
		}
	}
	if mixed == 0 {
		t.Error("no variation has other rounds")
	}
	for range rareReach {
		c.add(&rare, []string{"rare"})
	}
	if fresh := Draw(7, RandomSize); !reflect.DeepEqual(c.vary(fresh), fresh) {
		t.Error("nothing is rare any more, but the fresh scenario was replaced")
	}
}

func TestDrawnLimitsStayInTheirIntervalsAndReplay(t *testing.T) {
	declared := []instrument.Limit{{Name: "a.n", Min: 1, Max: 1000}, {Name: "b.n", Min: 0, Max: 60e9}}
	for seed := range uint64(200) {
		s := Scenario{Seed: seed, VariedPercent: 100}
		env, err := s.drawLimits(declared)
		for _, l := range declared {
			if value, drawn := s.Limits[l.Name]; err != nil || !drawn || value < l.Min || value > l.Max {
				t.Fatalf("seed %d: got %v (%v), want a value for %v", seed, s.Limits, err, l)
			}
		}
		s.Seed++
		if again, _ := s.drawLimits(declared); again != env {
			t.Fatalf("seed %d: got %s in a replay, want %s", seed, again, env)
		}
	}
	unknown := Scenario{Limits: map[string]int64{"c.n": 1}}
	if _, err := unknown.drawLimits(declared); err == nil {
		t.Error("got no error for an unknown limit")
	}
}
