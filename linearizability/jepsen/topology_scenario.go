package jepsen

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// witnessSeeds makes Draw give a witness to one scenario in this many.
const witnessSeeds = 6

// DrawWithWitness generates the random scenario for a seed in which the shard group has a witness. The scenario spends
// its time on faults of that group, and so has few chores.
func DrawWithWitness(seed uint64) Scenario {
	r := base.NewRand(seed)
	s := Scenario{
		Seed:            seed,
		Secure:          oneIn(r, 12),
		Database:        oneOf(r, Embedded, Embedded, Agent, Mixed),
		Topology:        Topology{Copies: oneOf(r, 2, 2, 2, 4), Observers: oneOf(r, 0, 0, 0, 0, 0, 1)},
		RoundTripMillis: oneOf[int64](r, 0, 0, 0, 2, 2, 10, 40),
		FailoverMillis:  oneOf(r, nil, new(uint64(0)), new(uint64(r.Int63n(4000)))),
		Workloads:       []string{"spread-append", "spread-bank"},
	}
	t := &s.Topology
	t.Convertible = t.Copies == 2 && oneIn(r, 5)
	if !t.Convertible && oneIn(r, 5) {
		t.MinCopies = 2
	}
	s.Nodes = t.replicas()
	if oneIn(r, int64(t.Copies+1)) {
		s.Nodes += oneOf(r, 1, 2, 2, 3)
	}
	if oneIn(r, 8) {
		s.Chores = []string{oneOf(r, "inspect", "config")}
	}
	s.drawWitnessRounds(r)
	return s
}

func (s *Scenario) drawWitnessRounds(r *base.Rand) {
	draw := func(from []Nemesis) string {
		possible, _ := runnable(from, s.missingCapabilities())
		return oneOf(r, possible...).Name
	}
	anyFaults := slices.DeleteFunc(AllNemeses(), needsHealth)
	add := func(skipRecovery bool, nemeses ...string) {
		hold := 100 + r.Int63n(100<<r.Int63n(7))
		if oneIn(r, 16) {
			hold += lastingFault.Milliseconds()
		}
		s.Rounds = append(s.Rounds, Round{Nemeses: nemeses, HoldMillis: hold, SkipRecovery: skipRecovery})
	}
	change := moveShardName
	if s.Topology.Convertible {
		change = convertName
	}
	kinds := []func(){
		func() { add(false, draw(singleFaults())) },
		func() { add(false, draw(singleFaults())) },
		func() { add(false, draw(drills())) },
		func() { add(false, draw(drills())) },
		func() { add(false, change, draw(oneOf(r, singleFaults(), anyFaults))) },
		func() { // the second round hits copies that are catching up
			add(true, draw(singleFaults()), draw(anyFaults))
			add(false, draw(anyFaults))
		},
	}
	if s.Topology.needsAllCopies() {
		kinds[0] = func() { add(false, "below-min-copies") }
	} else if oneIn(r, 4) {
		kinds[1] = func() { add(false, oneOf(r, "stop-one", "stop-all", "drain-one", "rolling", "restart-all")) }
	}
	for _, addRounds := range sample(r, kinds, int64(len(kinds)-1)) {
		addRounds()
	}
}
