package sim

import (
	"testing"
	"time"
)

// planWithSchedulers returns a plan with schedulers and without faults.
func planWithSchedulers(seed uint64, nodes int) *Plan {
	p := faultFreePlan(seed)
	p.Nodes, p.Allocator = nodes, true
	return p
}

// Schedulers spread the replicas of three nodes over five, and then become idle.
func TestSchedulersConvergeWithoutFaults(t *testing.T) {
	p := planWithSchedulers(1, 5)
	p.Length = 20 * time.Second
	r := checkPasses(t, p)
	if r.Seen["decisions done"] == 0 {
		t.Errorf("got no completed decision, want at least one: %v", r.Seen)
	}
}
