package sim

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/node/ranges"
)

// faultFreePlan returns a plan without faults.
func faultFreePlan(seed uint64) *Plan {
	return &Plan{
		Version:  PlanVersion,
		Seed:     seed,
		Nodes:    3,
		Ranges:   2,
		Clients:  3,
		Length:   10 * time.Second,
		Ops:      400,
		Think:    30 * time.Millisecond,
		Workload: []string{"register", "append"},
		LogKeep:  1000,
		Network:  NetworkPlan{Delay: 500 * time.Microsecond, Jitter: 200 * time.Microsecond},
		Disk:     DiskPlan{Sync: 300 * time.Microsecond, Jitter: 300 * time.Microsecond, Apply: 50 * time.Microsecond},
	}
}

// checkPasses runs a plan and reports its violations.
func checkPasses(t *testing.T, p *Plan) *Result {
	t.Helper()
	r := Run(p, nil)
	for _, v := range r.Violations {
		t.Errorf("seed %d: %s: %s", p.Seed, v.Checker, v.What)
	}
	return r
}

// `make sim` runs many more seeds.
func TestSeeds(t *testing.T) {
	seeds := uint64(60)
	if testing.Short() {
		seeds = 4
	}
	ok := 0
	for seed := range seeds {
		ok += checkPasses(t, Draw(seed+1, Filter{})).OK
	}
	t.Logf("%d operations succeeded", ok)
	if ok < int(seeds)*100 {
		t.Errorf("got %d operations in %d runs, want at least 100 per run", ok, seeds)
	}
}

// Runs of the same plan have the same trace and hash, also if no trace is written.
func TestRunIsDeterministic(t *testing.T) {
	if testing.Short() {
		t.Skip("a long search: run make test SUITE=long")
	}
	seen := map[uint64]bool{}
	for seed := range uint64(6) {
		p := Draw(seed+100, Filter{})
		p.Pebble = seed >= 4
		var a, b bytes.Buffer
		x, y, z := Run(p, &a), Run(p, &b), Run(p, nil)
		if x.Hash != y.Hash || x.Hash != z.Hash || !bytes.Equal(a.Bytes(), b.Bytes()) {
			t.Errorf("seed %d: got hashes %x, %x and, without a trace, %x; want equal ones",
				p.Seed, x.Hash, y.Hash, z.Hash)
		}
		seen[x.Hash] = true
	}
	if len(seen) != 6 {
		t.Errorf("got %d different hashes for 6 seeds", len(seen))
	}
}

// The engine does not influence a run, as long as no snapshot is sent: the size of its tables differs between the
// engines.
func TestRunIsIndependentOfEngine(t *testing.T) {
	for seed := range uint64(2) {
		p := faultFreePlan(seed + 1)
		mem := checkPasses(t, p)
		p.Pebble = true
		if pebble := checkPasses(t, p); pebble.Hash != mem.Hash {
			t.Errorf("seed %d: got hash %x on the map and %x on Pebble, want equal ones", p.Seed, mem.Hash, pebble.Hash)
		}
	}
}

func TestAllOperationsSucceedWithoutFaults(t *testing.T) {
	r := checkPasses(t, faultFreePlan(7))
	if r.Failed+r.Unknown > 0 || r.OK < 400 || r.Seen["elections"] != 3 {
		t.Errorf(
			"got %d ok, %d failed, %d unknown, %d elections; want at least 400 ok, none failed or unknown, 3 elections",
			r.OK, r.Failed, r.Unknown, r.Seen["elections"])
	}
}

// A replica is removed while its node is down, and all other replicas that it knows move to new nodes. After the
// restart it must find out from the index that it was removed.
func TestOrphanedReplicaIsRemoved(t *testing.T) {
	p := faultFreePlan(3)
	p.Nodes = 7
	w := newWorld(p, nil)
	for _, n := range w.nodes {
		n.start()
	}
	defer w.close()
	r := w.ranges[0]
	away := w.nodes[0]
	steps := w.await("the first leaders", firstElectionLimit, w.allHaveLeaders)
	for i := range w.nodes[1:] {
		w.net.cut(0, i+1, classRaft, classControl, classBulk)
		w.net.cut(i+1, 0, classRaft, classControl, classBulk)
	}
	away.kill() // otherwise await would wait for it
	r.goal = change.Goal{Voters: []base.NodeID{5, 6, 7}}
	steps = steps && w.await("move all replicas", recoverLimit, func() bool {
		l := w.leader(r)
		if l == nil || l.id < 5 {
			return false
		}
		st, _ := l.process.driver.Status(r.id)
		return len(st.Descriptor.Replicas) == 3 && w.isPublished(st.Descriptor)
	})
	for _, n := range w.nodes[1:] { // a former leader would tell the replica of its removal
		n.kill()
		n.start()
	}
	away.start()
	for i := range w.nodes[1:] {
		w.net.mend(0, i+1, classRaft, classControl, classBulk)
		w.net.mend(i+1, 0, classRaft, classControl, classBulk)
	}
	if !steps || !w.await("remove the orphaned replica", 3*ranges.OrphanAfter, func() bool {
		return away.process.store.View(r.id) == nil
	}) || w.result.Seen["orphaned replicas removed"] == 0 {
		t.Errorf("orphaned replica was not removed: violations %v, seen %v", w.result.Violations, w.result.Seen)
	}
}

// A range that cannot elect a leader is a liveness violation.
func TestLivenessViolationIsReported(t *testing.T) {
	w := newWorld(faultFreePlan(5), nil)
	for _, n := range w.nodes {
		n.start()
	}
	defer w.close()
	w.runUntil(5*time.Second, func() bool { return false })
	w.nodes[0].kill()
	w.nodes[1].kill()
	if w.await("the cluster is whole", 10*time.Second, w.converged) || len(w.result.Violations) != 1 ||
		!strings.Contains(fmt.Sprint(w.result.Violations), "liveness") {
		t.Errorf("two of three nodes are down: got violations %+v, want one of liveness", w.result.Violations)
	}
}
