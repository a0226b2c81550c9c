package jepsen

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/linearizability/jepsen/chore"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
	"github.com/cairndb/cairn/linearizability/jepsen/oracle"
)

// A nemesis or a chore that no seed draws would test nothing.
func TestSeedsDrawValidScenariosWithEveryNemesisAndChore(t *testing.T) {
	drawn := make(map[string]bool)
	for seed := range uint64(1000) {
		s := Draw(seed, 0)
		if err := s.Validate(); err != nil || !reflect.DeepEqual(s, Draw(seed, 0)) {
			t.Fatalf("%v: is invalid (%v), or differs from the next draw", s, err)
		}
		names := slices.Concat(s.Chores, s.Finale)
		for _, rd := range s.Rounds {
			names = append(names, rd.Nemeses...)
		}
		for _, name := range names {
			drawn[name] = true
		}
	}
	for _, n := range nemesis.All() {
		if !drawn[n.Name] && !slices.Contains(n.Needs, cluster.Cuts) &&
			!slices.Contains(n.Needs, nemesis.SmallDisks) {
			t.Errorf("no seed draws the nemesis %s", n.Name)
		}
	}
	for _, c := range slices.Concat(chore.All(), chore.Finales()) {
		if !drawn[c.Name] {
			t.Errorf("no seed draws the chore %s", c.Name)
		}
	}
}

func TestReductionsLeaveTheirScenarioUnchanged(t *testing.T) {
	for seed := range uint64(20) {
		s := Draw(seed, 0)
		for _, smaller := range s.reductions() {
			if reflect.DeepEqual(smaller, s) {
				t.Fatalf("a reduction equals %v, so shrinking would not end", s)
			}
		}
		if !reflect.DeepEqual(s, Draw(seed, 0)) {
			t.Fatalf("reductions have changed the scenario to %v", s)
		}
	}
}

func TestInvalidScenarioFiles(t *testing.T) {
	const valid = `"nodes": 3, "workloads": ["bank"]`
	for text, want := range map[string]string{
		`{"nodes": 2, "workloads": ["bank"]}`:                  "needs 3 to 200 nodes",
		`{` + valid + `, "node": 3}`:                           `unknown field "node"`,
		`{` + valid + `, "database": "mysql"}`:                 "unknown database",
		`{` + valid + `, "chores": ["users"]}`:                 "needs the capability secure",
		`{` + valid + `, "rounds": [{"nemeses": ["rain"]}]}`:   `unknown name "rain"`,
		`{` + valid + `, "formation": {"nemeses": ["moves"]}}`: "needs a running cluster",
		`{` + valid + `, "rounds": [{"hold_ms": 1}]}`:          "round 1 has no nemesis",
		`{` + valid + `, "rounds": [{"nemeses": ["splits"]}]}`: "needs the capability ranges",
	} {
		path := filepath.Join(t.TempDir(), scenarioFile)
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		if _, err := ReadScenario(path); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", text, err, want)
		}
	}
}

func TestKeptScenariosAreValid(t *testing.T) {
	paths, _ := filepath.Glob("testdata/*/*.json") // the pattern is valid
	if len(paths) == 0 {
		t.Fatal("no scenarios")
	}
	for _, path := range paths {
		if _, err := ReadScenario(path); err != nil {
			t.Error(err)
		}
	}
}

func TestSeedsWithSplitsDrawEveryKindAndNemesis(t *testing.T) {
	kinds, drawn := map[string]bool{}, map[string]bool{}
	for seed := range uint64(1000) {
		s := DrawWithSplits(1 + seed)
		if err := s.Validate(); err != nil {
			t.Fatalf("%v: %v", s, err)
		}
		kinds[fmt.Sprint(s.Splits.Kind(s.Topology), s.Splits, s.Database)] = true
		for _, rd := range s.Rounds {
			for _, name := range rd.Nemeses {
				drawn[name] = true
			}
		}
	}
	// The groups are majority, async, volatile, witness and ownership.
	if want := 5 * 2 * 2 * 3; len(kinds) != want {
		t.Errorf("got %d combinations of group, partition, automatic cuts and database, want %d", len(kinds), want)
	}
	impossible := func(c cluster.Capability) bool {
		return c == cluster.NoDatabase || c == cluster.Ranges || c == nemesis.SmallDisks
	}
	for _, n := range nemesis.All() {
		if !drawn[n.Name] && !slices.ContainsFunc(n.Needs, impossible) {
			t.Errorf("no seed draws the nemesis %s", n.Name)
		}
	}
}

func TestSeedsForOracleDrawValidScenariosWithEveryFault(t *testing.T) {
	drawn := map[string]bool{}
	for seed := range uint64(300) {
		s := DrawForOracle(seed)
		if err := s.Validate(); err != nil {
			t.Fatalf("%v: %v", s, err)
		}
		for _, rd := range s.Rounds {
			for _, name := range rd.Nemeses {
				drawn[name] = true
			}
		}
	}
	for _, f := range oracle.Faults() {
		if !drawn[f.Name] {
			t.Errorf("no seed draws the fault %s", f.Name)
		}
	}
}
