package jepsen

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/oracle"
)

// The sizes in scenarios for the oracle. Each byte costs CPU time, so the volumes are tiny.
const (
	// minFreeLimit is the limit of shardkv that would otherwise refuse every copy on such a volume.
	minFreeLimit = "examples/shardkv.minFreeBytes"
	minFreeBytes = 64 << 10
	// largeShardBytes is the size of the shards in a cluster with small data volumes.
	largeShardBytes = 1 << 20
	// smallStoreBytes is the size of a small volume for Cairn's store. A shard of that cluster is just as large.
	smallStoreBytes = 8 << 20
)

// selfElectingOracleSeeds is selfElectingSeeds for the oracle, all of whose scenarios have a database.
const selfElectingOracleSeeds = 4

// DrawForOracle generates the random scenario for a seed whose faults are never healed.
func DrawForOracle(seed uint64) Scenario {
	r := base.NewRand(seed)
	s := Scenario{
		Seed:     seed,
		Nodes:    cluster.OneOf(r, 3, 4, 4, 4, 5, 5, 5, 6, 6, oracle.MaxMachines),
		Database: cluster.OneOf(r, cluster.Embedded, cluster.Embedded, cluster.Agent, cluster.Mixed),
		Layout: cluster.Layout{
			Shards:             cluster.OneOf(r, 1, 2, 3, 4),
			ShardBytes:         1 << 10,
			ReplaceAfterMillis: cluster.OneOf[int64](r, 5000, 5000, 20_000),
		},
	}
	s.SelfElecting = seed%selfElectingOracleSeeds == 1
	if cluster.OneIn(r, 2) { // the harness otherwise relaxes the guard against mass failures
		s.Policies = []string{"failed_share=30%", "failed_tier=zone"}
	}
	s.drawMachines(r)
	s.drawLastingFaults(r)
	return s
}

// drawMachines draws the zones, and at most one oddity. The first three machines can always hold a healthy group.
func (s *Scenario) drawMachines(r *base.Rand) {
	l, zones := &s.Layout, cluster.OneOf(r, 1, 2, 3, 3, 3, 3, 4, 5)
	for i := range s.Nodes {
		zone := i % zones
		if i >= cluster.Zones && cluster.OneIn(r, 4) {
			zone = int(r.Int63n(int64(zones)))
		}
		l.Machines = append(l.Machines, cluster.Machine{
			Zone:     fmt.Sprint("z", zone+1),
			Locality: fmt.Sprint("zone=z", zone+1),
		})
	}
	further := l.Machines[cluster.Zones:]
	if len(further) == 0 {
		return
	}
	some := further[r.Int63n(int64(len(further))):]
	switch r.Int63n(16) {
	case 0, 1, 2:
		m := &some[0]
		m.Locality = cluster.OneOf(r, "region=eu,"+m.Locality, m.Locality+",rack=r1", "rack=r1", "")
	case 3, 4, 5:
		l.ShardBytes, s.Limits = largeShardBytes, map[string]int64{minFreeLimit: minFreeBytes}
		for i := range some {
			some[i].DataBytes = largeShardBytes / 2 * cluster.OneOf(r, 1, 1, 3, 6, 12)
		}
	case 6:
		l.Shards, l.ShardBytes = 1, smallStoreBytes
		for i := range l.Machines {
			l.Machines[i].StoreBytes = smallStoreBytes
		}
	}
}

func (s *Scenario) drawLastingFaults(r *base.Rand) {
	var faults []string
	for _, f := range oracle.Faults() {
		if f.Name != oracle.NewGroup && (len(f.Needs) == 0 || s.Database != cluster.Embedded) {
			faults = append(faults, f.Name)
		}
	}
	repairable := []string{oracle.DeadMachine} // favor these, because a later fault then meets a repaired cluster
	if s.Database != cluster.Embedded {
		repairable = append(repairable, oracle.DeadDatabase)
	}
	if cluster.OneIn(r, 8) {
		s.Rounds = []Round{{Nemeses: []string{cluster.OneOf(r, repairable...)}}, {Nemeses: []string{oracle.NewGroup}}}
	}
	for left := cluster.OneOf(r, 1, 2, 2, 3); left > 0; left-- {
		round := Round{Nemeses: []string{cluster.OneOf(r, faults...)}}
		if left > 1 && cluster.OneIn(r, 2) {
			round.Nemeses[0] = cluster.OneOf(r, repairable...)
		}
		if slices.Contains(repairable, round.Nemeses[0]) && cluster.OneIn(r, 4) {
			round.Nemeses = append(round.Nemeses, cluster.OneOf(r, repairable...))
		}
		if left > 1 && cluster.OneIn(r, 4) { // the next fault strikes before or during the repair
			round.SkipRecovery, round.HoldMillis = true, 1+r.Int63n(s.Layout.ReplaceAfterMillis+5000)
		}
		s.Rounds = append(s.Rounds, round)
	}
}

// oracleSteps returns the steps of a scenario with a layout, or the reason why the scenario is invalid.
func (s *Scenario) oracleSteps() (steps []oracle.Step, _ error) {
	l := s.Layout
	switch {
	case s.Nodes < cluster.Zones || s.Nodes > min(len(l.Machines), oracle.MaxMachines):
		return nil, fmt.Errorf("a layout needs %d to %d nodes, and a machine for each",
			cluster.Zones, oracle.MaxMachines)
	case s.Database == "" || l.Shards < 1 || l.ReplaceAfter() < time.Second:
		return nil, errors.New("a layout needs a database, shards, and a replace_after_ms of at least 1000")
	case len(s.Workloads)+len(s.Chores)+len(s.Finale) > 0 || s.Topology.HasWitness() || s.Splits.Enabled():
		return nil, errors.New("a layout excludes workloads, chores, a topology and splits")
	}
	describe := func(f oracle.Fault) (string, []cluster.Capability) { return f.Name, f.Needs }
	for _, rd := range s.Rounds {
		faults, err := lookUpByName(s, oracle.Faults(), rd.Nemeses, describe)
		if err != nil {
			return nil, err
		}
		step := oracle.Step{Faults: faults}
		if rd.SkipRecovery {
			step.Hurry = time.Duration(rd.HoldMillis) * time.Millisecond
		}
		steps = append(steps, step)
	}
	return steps, nil
}

// consultOracle lets the oracle run the rounds of a scenario on its cluster.
func (s *Scenario) consultOracle(ctx context.Context, c *cluster.Cluster) (*Report, error) {
	steps, err := s.oracleSteps()
	if err != nil {
		return nil, err
	}
	report := &Report{}
	report.Judged, err = oracle.Run(ctx, c, steps, base.NewRand(s.Seed))
	report.addViolations(wholeRun, c.TakeViolations())
	if err != nil {
		report.fail(wholeRun, "commands succeed", "%v", err)
	}
	for _, err := range slices.Backward(c.Findings()) {
		report.failFirst(wholeRun, "processes", err.Error())
	}
	return report, nil
}
