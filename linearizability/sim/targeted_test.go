package sim

import (
	"flag"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// targetedSeeds is the number of seeds for each targeted fault. The patches in linearizability/mutants raise it to find
// their planted bugs.
var targetedSeeds = flag.Uint64("seeds", 3, "number of seeds for each targeted fault")

// targeted lists, for each targeted fault, the situation that it must reach.
var targeted = []struct {
	kind FaultKind
	seen string
}{
	{"shrink", "ranges shrunk to two nodes"},
	{"step-again", "repeated replica changes refused"},
	{"publish-late", "old descriptors republished"},
	{"merge-nap", "merges with a stalled driver"},
	{"confirm-torn", "disks stalled before a merge confirmation"},
	{"merge-read", "reads at a node unaware of a merge"},
	{"restore-copy", "stale store copies rejected"},
}

// targetedPlan returns a plan with two faults of one kind and the splits or moves that they need.
func targetedPlan(kind FaultKind, seed uint64) *Plan {
	p := faultFreePlan(seed)
	p.Nodes, p.Ranges, p.Clients, p.Workload = 4, 2, 4, []string{"register", "spread"}
	p.Length, p.Ops, p.Think = 40*time.Second, 3000, 100*time.Millisecond
	p.Clock = nil
	switch kind {
	case "step-again", "publish-late":
		p.Faults = append(p.Faults, Fault{Kind: "churn", At: 2 * time.Second, For: 20 * time.Second, Amount: 2000})
	case "merge-nap", "confirm-torn", "merge-read":
		p.Faults = append(p.Faults, Fault{Kind: "split", At: 2 * time.Second, Amount: int64(seed) << 9}, Fault{
			Kind:   "split",
			At:     3 * time.Second,
			Amount: int64(seed) << 10,
		})
	}
	r := base.NewRand(mix(seed))
	k, _ := kindNamed(kind)
	for i := range 2 {
		f := Fault{Kind: kind, At: time.Duration(5+15*i) * time.Second}
		k.draw(r, p, &f)
		f.At = time.Duration(5+15*i) * time.Second
		p.Faults = append(p.Faults, f)
	}
	return p
}

func TestTargetedFaultsReachTheirSituation(t *testing.T) {
	if testing.Short() {
		t.Skip("a long search: run make test SUITE=long")
	}
	for _, a := range targeted {
		t.Run(string(a.kind), func(t *testing.T) {
			seen := 0
			for seed := uint64(1); seed <= *targetedSeeds && !t.Failed(); seed++ {
				seen += checkPasses(t, targetedPlan(a.kind, seed)).Seen[a.seen]
			}
			t.Logf("%d %s", seen, a.seen)
			if seen == 0 && !t.Failed() {
				t.Errorf("got no %q in %d runs, want at least one", a.seen, *targetedSeeds)
			}
		})
	}
}
