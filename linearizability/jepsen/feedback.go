package jepsen

import (
	"maps"
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// rareReach is the number of scenarios up to which an error branch or a log message counts as rarely reached.
const rareReach = 2

// corpus remembers which scenarios have reached what, so that a search can explore the surroundings of those that have
// reached something rare (Lemieux and Sen, FairFuzz, 2018). Its keys are the elements of Outcome.Reached.
type corpus map[string]*reach

type reach struct {
	count int
	last  *Scenario
}

func (c corpus) add(s *Scenario, reached []string) {
	for _, name := range reached {
		if c[name] == nil {
			c[name] = &reach{}
		}
		c[name].count++
		c[name].last = s
	}
}

// vary returns a variation of a scenario that has reached something rare, with the seed and one part of fresh. It
// returns fresh if there is no such scenario.
func (c corpus) vary(fresh Scenario) Scenario {
	rare := slices.DeleteFunc(slices.Sorted(maps.Keys(c)), func(name string) bool { return c[name].count > rareReach })
	if len(rare) == 0 {
		return fresh
	}
	r := base.NewRand(fresh.Seed)
	s := *c[cluster.OneOf(r, rare...)].last
	s.Seed = fresh.Seed
	mixed := s
	switch r.Int63n(4) {
	case 0:
		mixed.Rounds = slices.Concat(s.Rounds[:len(s.Rounds)/2], fresh.Rounds[len(fresh.Rounds)/2:])
	case 1:
		mixed.Rounds = slices.Concat(fresh.Rounds[:len(fresh.Rounds)/2], s.Rounds[len(s.Rounds)/2:])
	case 2:
		mixed.Limits, mixed.VariedPercent = nil, fresh.VariedPercent
	}
	// The faults of one kind of cluster may not suit another. The new seed alone changes the timing of everything.
	if mixed.Validate() != nil || mixed.Topology != fresh.Topology || mixed.Splits != fresh.Splits {
		return s
	}
	return mixed
}
