package jepsen

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

// DrawWithSplits generates the random scenario for a seed in which shards split and merge. Any four consecutive seeds
// have a majority, an async, a witness and an ownership group. Every second async group is volatile.
func DrawWithSplits(seed uint64) Scenario {
	r := base.NewRand(^seed) // independent of the choices of DrawWithWitness
	s := DrawWithWitness(seed)
	s.Splits = cluster.Splits{
		Partition: cluster.OneOf(r, cluster.ByKey, cluster.ByHash),
		Automatic: cluster.OneIn(r, 2),
	}
	s.Splits.Async, s.Splits.Owners = seed%4 == 2, seed%4 == 0
	s.Splits.Volatile = seed%8 == 6
	if seed%4 != 3 {
		s.Topology, s.Nodes = cluster.Topology{}, cluster.OneOf(r, 3, 3, 3, 3, 3, 4, 4, 5)
	}
	s.Workloads = cluster.Sample(r, s.Database.Workloads(), 2)
	if s.Splits.Async || s.Splits.Owners {
		s.Workloads = []string{cluster.AsyncWorkload}
	}
	s.drawCutRounds(r)
	s.addInsideFaults()
	s.SkipIdle = !cluster.OneIn(r, 5)
	return s
}

func (s *Scenario) drawCutRounds(r *base.Rand) {
	all, _ := runnable(nemesis.Outside(), s.missingCapabilities())
	aimed, _ := runnable(nemesis.AtCuts(), s.missingCapabilities())
	faults := slices.DeleteFunc(slices.Clone(all), nemesis.NeedsHealth)
	changes := slices.DeleteFunc(all, func(n nemesis.Nemesis) bool { return !nemesis.NeedsHealth(n) })
	if s.Topology.HasWitness() { // the other changes assume that any node can replace any other
		changes, _ = runnable(nemesis.Drills(), s.missingCapabilities())
	}
	if t := s.Topology; (t.Convertible || t.NeedsAllCopies()) &&
		cluster.OneIn(r, 2) { // few scenarios can run these drills
		changes = slices.DeleteFunc(changes, func(n nemesis.Nemesis) bool {
			return !slices.Contains(n.Needs, cluster.Convertible) && !slices.Contains(n.Needs, cluster.MinCopies)
		})
	}
	s.Rounds = nil
	add := func(skipRecovery bool, from ...[]nemesis.Nemesis) {
		round := Round{HoldMillis: 100 + r.Int63n(200<<r.Int63n(6)), SkipRecovery: skipRecovery}
		if cluster.OneIn(r, 20) {
			round.HoldMillis += cluster.LastingFault.Milliseconds()
		}
		for _, nemeses := range from {
			round.Nemeses = append(round.Nemeses, cluster.OneOf(r, nemeses...).Name)
		}
		s.Rounds = append(s.Rounds, round)
	}
	kinds := []func(){
		func() { add(false, aimed) },
		func() { add(false, faults) },
		func() { add(false, changes) },
		func() { add(false, faults, aimed) },
		func() { // the second round hits nodes that have missed cuts
			add(true, aimed)
			add(false, cluster.OneOf(r, faults, aimed))
		},
	}
	for _, addRounds := range cluster.Sample(r, kinds, 3) {
		addRounds()
	}
}
