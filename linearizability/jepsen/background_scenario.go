package jepsen

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

// The salts make the random choices of a seed independent of each other.
const (
	backgroundSalt = 1 << 60
	insideSalt     = 2 << 60
	limitsSalt     = 3 << 60
)

// busyMillis is the least time for which a round with a background or with a fault from inside is held. That suffices
// for a few changes of ranges, and for an election.
const busyMillis = 3000

// addBackground keeps the cluster busy during most rounds of faults: ranges split, merge and move, clocks drift, and
// operators run commands. The other rounds stay as they are, because some checks need a fault to be the only one.
func (s *Scenario) addBackground() {
	r := base.NewRand(s.Seed ^ backgroundSalt)
	if cluster.OneIn(r, 8) {
		return
	}
	background := []string{"moves", "clock-drift"}
	if s.missingCapabilities()[cluster.Ranges] == "" {
		background = append(background, "splits-merges")
	}
	for i := range s.Rounds {
		rd := &s.Rounds[i]
		if rd.beginsHealthy() || i > 0 && s.Rounds[i-1].SkipRecovery || cluster.OneIn(r, 3) {
			continue
		}
		names := slices.DeleteFunc(slices.Clone(background), func(name string) bool {
			return slices.Contains(rd.Nemeses, name)
		})
		if cluster.OneIn(r, 8) {
			names = slices.Insert(names, 0, "meddle")
		}
		rd.Nemeses, rd.HoldMillis = append(names, rd.Nemeses...), max(rd.HoldMillis, busyMillis)
	}
}

// addInsideFaults adds faults from inside the programs to some rounds, and varies some limits.
func (s *Scenario) addInsideFaults() {
	r := base.NewRand(s.Seed ^ insideSalt)
	s.VariedPercent = cluster.OneOf[int64](r, 0, 5, 20, 50)
	inside, _ := runnable(nemesis.Inside(), s.missingCapabilities())
	inside = append(inside, inside[0], inside[0]) // failing calls reach the most code
	for i := range s.Rounds {
		if rd := &s.Rounds[i]; !rd.beginsHealthy() && cluster.OneIn(r, 2) {
			rd.Nemeses = append(rd.Nemeses, cluster.OneOf(r, inside...).Name)
			rd.HoldMillis = max(rd.HoldMillis, busyMillis)
		}
	}
	// An operation makes most progress, and so reaches most of its error paths, without a fault from outside.
	last := Round{HoldMillis: busyMillis + r.Int63n(4*busyMillis)}
	if !s.Topology.HasWitness() && !s.Splits.Enabled() {
		last.Nemeses = []string{cluster.OneOf(r, "meddle", "restart-all", "moves", "moves")}
		if s.missingCapabilities()[cluster.Ranges] == "" {
			last.Nemeses = append(last.Nemeses, "splits-merges")
		}
	}
	last.Nemeses = append(last.Nemeses, cluster.OneOf(r, inside...).Name)
	s.Rounds = append(s.Rounds, last)
	// The formation is cheap, and is the only time at which nodes join while calls fail.
	if !slices.Contains(s.Formation.Nemeses, nemesis.FailCalls) && cluster.OneIn(r, 3) {
		s.Formation.Nemeses = append(s.Formation.Nemeses, nemesis.FailCalls)
		s.Formation.HoldMillis = max(s.Formation.HoldMillis, busyMillis)
	}
}

// beginsHealthy reports whether a round has a nemesis that must begin in a healthy cluster.
func (rd Round) beginsHealthy() bool {
	return slices.ContainsFunc(nemesis.All(), func(n nemesis.Nemesis) bool {
		return nemesis.NeedsHealth(n) && slices.Contains(rd.Nemeses, n.Name)
	})
}
