package jepsen

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

// witnessSeeds makes Draw give a witness to one scenario in this many.
const witnessSeeds = 6

// DrawWithWitness generates the random scenario for a seed in which the shard group has a witness. The scenario spends
// its time on faults of that group, and so has few chores.
func DrawWithWitness(seed uint64) Scenario {
	r := base.NewRand(seed)
	s := Scenario{
		Seed:     seed,
		Secure:   cluster.OneIn(r, 12),
		Database: cluster.OneOf(r, cluster.Embedded, cluster.Embedded, cluster.Agent, cluster.Mixed),
		Topology: cluster.Topology{
			Copies:    cluster.OneOf(r, 2, 2, 2, 4),
			Observers: cluster.OneOf(r, 0, 0, 0, 0, 0, 1),
		},
		RoundTripMillis: cluster.OneOf[int64](r, 0, 0, 0, 2, 2, 10, 40),
		FailoverMillis:  cluster.OneOf(r, nil, new(uint64(0)), new(uint64(r.Int63n(4000)))),
		Workloads:       []string{"spread-append", "spread-bank"},
	}
	t := &s.Topology
	t.Convertible = t.Copies == 2 && cluster.OneIn(r, 5)
	if !t.Convertible && cluster.OneIn(r, 5) {
		t.MinCopies = 2
	}
	s.Nodes = t.Replicas()
	if cluster.OneIn(r, int64(t.Copies+1)) {
		s.Nodes += cluster.OneOf(r, 1, 2, 2, 3)
	}
	if cluster.OneIn(r, 8) {
		s.Chores = []string{cluster.OneOf(r, "inspect", "config")}
	}
	s.drawWitnessRounds(r)
	s.addInsideFaults()
	return s
}

func (s *Scenario) drawWitnessRounds(r *base.Rand) {
	draw := func(from []nemesis.Nemesis) string {
		possible, _ := runnable(from, s.missingCapabilities())
		return cluster.OneOf(r, possible...).Name
	}
	anyFaults := slices.DeleteFunc(nemesis.Outside(), nemesis.NeedsHealth)
	add := func(skipRecovery bool, nemeses ...string) {
		hold := 100 + r.Int63n(100<<r.Int63n(7))
		if cluster.OneIn(r, 16) {
			hold += cluster.LastingFault.Milliseconds()
		}
		s.Rounds = append(s.Rounds, Round{Nemeses: nemeses, HoldMillis: hold, SkipRecovery: skipRecovery})
	}
	change := nemesis.MoveShardName
	if s.Topology.Convertible {
		change = nemesis.ConvertName
	}
	kinds := []func(){
		func() { add(false, draw(nemesis.SingleFaults())) },
		func() { add(false, draw(nemesis.SingleFaults())) },
		func() { add(false, draw(nemesis.Drills())) },
		func() { add(false, draw(nemesis.Drills())) },
		func() { add(false, change, draw(cluster.OneOf(r, nemesis.SingleFaults(), anyFaults))) },
		func() { // the second round hits copies that are catching up
			add(true, draw(nemesis.SingleFaults()), draw(anyFaults))
			add(false, draw(anyFaults))
		},
	}
	if s.Topology.NeedsAllCopies() {
		kinds[0] = func() { add(false, "below-min-copies") }
	} else if cluster.OneIn(r, 4) {
		kinds[1] = func() {
			add(false, cluster.OneOf(r, "stop-one", "stop-all", "drain-one", "rolling", "restart-all"))
		}
	}
	for _, addRounds := range cluster.Sample(r, kinds, int64(len(kinds)-1)) {
		addRounds()
	}
}
