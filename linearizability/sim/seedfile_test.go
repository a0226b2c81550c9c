package sim

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/linearizability"
)

// Plans that failed once must pass.
func TestSeedFilesPass(t *testing.T) {
	if testing.Short() {
		t.Skip("a long search: run make test SUITE=long")
	}
	files, err := filepath.Glob("testdata/seeds/*.json")
	if err != nil || len(files) == 0 {
		t.Fatalf("got %d seed files, error %v", len(files), err)
	}
	skipped := 0
	for _, path := range files {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".json"), func(t *testing.T) {
			f, err := ReadSeedFile(path)
			var old *VersionError
			if errors.As(err, &old) {
				skipped++
				t.Skip(err)
			}
			if err != nil {
				t.Fatal(err)
			}
			if f.Fixed == "" || f.Found == "" {
				t.Error("Found or Fixed is empty")
			}
			checkPasses(t, f.Plan)
		})
	}
	if skipped > 0 {
		t.Errorf("%d of %d seed files have another plan version: shrink the seeds again or delete the files",
			skipped, len(files))
	}
}

func TestSeedFileRoundTrip(t *testing.T) {
	f := &SeedFile{Found: "a", Fixed: "b", Checker: "c", Plan: Draw(5, Filter{})}
	path := filepath.Join(t.TempDir(), "seed.json")
	if err := f.Write(path); err != nil {
		t.Fatal(err)
	}
	got, err := ReadSeedFile(path)
	if err != nil || !reflect.DeepEqual(clonePlan(f.Plan), got.Plan) {
		t.Errorf("got %+v, error %v; want %+v", got, err, f)
	}
}

func TestReadSeedFileRejectsInvalidFiles(t *testing.T) {
	good := `{"Found":"x",` +
		`"Plan":{"Version":1,"Nodes":3,"Ranges":1,"Clients":1,"Length":1,"Think":1,"Workload":["set"]}}`
	if _, err := decodeSeedFile([]byte(good)); err != nil {
		t.Fatal(err)
	}
	for name, change := range map[string][2]string{
		"newer version":  {`"Version":1`, `"Version":2`},
		"unknown field":  {`"Nodes":3`, `"Nodes":3,"Moons":1`},
		"unknown fault":  {`"Nodes":3`, `"Nodes":3,"Faults":[{"Kind":"meteor"}]`},
		"too few nodes":  {`"Nodes":3`, `"Nodes":1`},
		"unknown node":   {`"Nodes":3`, `"Nodes":3,"Faults":[{"Kind":"cut-pair","Peers":[9]}]`},
		"truncated file": {`"set"]}}`, `"set"`},
	} {
		if _, err := decodeSeedFile([]byte(strings.Replace(good, change[0], change[1], 1))); err == nil {
			t.Errorf("%s: got no error", name)
		}
	}
	if _, err := ReadSeedFile("testdata/none.json"); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("missing file: got error %v, want %v", err, os.ErrNotExist)
	}
}

// The failure needs two of the faults and one client. Shrink must remove everything else.
func TestShrink(t *testing.T) {
	p := Draw(3, Filter{})
	p.Faults = nil
	for i := range 20 {
		p.Faults = append(p.Faults, Fault{Kind: "kill", At: time.Duration(i) * time.Second, Amount: int64(i)})
	}
	runs := 0
	fails := func(p *Plan) *Result {
		runs++
		has := func(n int64) bool {
			return slices.ContainsFunc(p.Faults, func(f Fault) bool { return f.Amount == n })
		}
		r := &Result{Plan: p}
		if has(7) && has(13) && p.Clients >= 1 {
			r.Violations = []linearizability.Violation{{Checker: "wanted"}}
		} else if has(3) {
			r.Violations = []linearizability.Violation{{Checker: "other"}}
		}
		return r
	}
	small, r := Shrink(p, 500, fails, nil)
	if len(small.Faults) != 2 || small.Clients != 1 || small.Ranges != 1 || small.Nodes != 3 || r.Passed() {
		t.Errorf("after %d runs: got %+v, want 2 faults, 1 client, 1 range and 3 nodes", runs, small)
	}
	runs = 0
	Shrink(p, 5, fails, nil)
	if runs > 6 {
		t.Errorf("got %d runs with a budget of 5", runs)
	}
}

// When Shrink removes a node, the faults that refer to it move to the remaining nodes.
func TestShrinkRetargetsFaults(t *testing.T) {
	p := Draw(3, Filter{})
	p.Nodes = 5
	p.Faults = []Fault{
		{Kind: "transfer", Node: 4},
		{Kind: "kill", Node: Leader},
		{Kind: "move", Peers: []int{4, 1, 3}},
		{Kind: "cut-pair", Node: 3, Peers: []int{4}},
	}
	needsAllFaults := func(smaller *Plan) *Result {
		r := &Result{Plan: smaller}
		if len(smaller.Faults) == len(p.Faults) {
			r.Violations = []linearizability.Violation{{Checker: "wanted"}}
		}
		return r
	}
	small, _ := Shrink(p, 500, needsAllFaults, nil)
	if err := small.Validate(); err != nil || small.Nodes != 3 {
		t.Errorf("got %d nodes and error %v, want a valid plan with 3 nodes", small.Nodes, err)
	}
	transfer, kill, move, link := small.Faults[0], small.Faults[1], small.Faults[2], small.Faults[3]
	if transfer.Node >= small.Nodes || kill.Node != Leader {
		t.Errorf("got targets %d and %d, want a remaining node and the leader", transfer.Node, kill.Node)
	}
	if got := slices.Sorted(slices.Values(move.Peers)); !slices.Equal(got, []int{0, 1, 2}) {
		t.Errorf("got a move to %v, want one to the 3 remaining nodes", got)
	}
	if link.Node == link.Peers[0] {
		t.Errorf("got a link from node %d to itself", link.Node)
	}
}

// Draw returns valid plans, covers all kinds of faults, and returns some plans without faults.
func TestDraw(t *testing.T) {
	drawn, faultless, pebble := map[FaultKind]int{}, 0, 0
	for seed := range uint64(1000) {
		p := Draw(seed, Filter{})
		if err := p.Validate(); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		for _, f := range p.Faults {
			drawn[f.Kind]++
		}
		if len(p.Faults) == 0 {
			faultless++
		}
		if p.Pebble {
			pebble++
		}
	}
	for _, f := range Faults() {
		if drawn[f.Kind] == 0 {
			t.Errorf("%s was never drawn", f.Kind)
		}
	}
	if faultless < 20 || pebble < 5 {
		t.Errorf("got %d seeds without faults and %d on Pebble, want at least 20 and 5", faultless, pebble)
	}
	for seed := range uint64(50) {
		for _, f := range Draw(seed, Filter{Classes: []string{"F08"}}).Faults {
			if k, _ := kindNamed(f.Kind); k.Class != "F08" {
				t.Fatalf("got fault %s of another class, want only F08", f.Kind)
			}
		}
	}
}
