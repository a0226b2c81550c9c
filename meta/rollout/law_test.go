package rollout_test

import (
	"flag"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/rollout"
)

var (
	firstSeed = flag.Uint64("first-seed", 1, "first seed of TestRolloutsUnderFaults")
	seeds     = flag.Uint64("seeds", 40, "number of seeds of TestRolloutsUnderFaults")
)

// TestRolloutsUnderFaults checks the invariants of rules_test.go while up to three rollouts run at once, and nodes,
// drivers and messages fail. Afterwards all rollouts must end, even if one node stays down.
func TestRolloutsUnderFaults(t *testing.T) {
	count := *seeds
	if testing.Short() {
		count /= 4
	}
	ended := map[string]int{}
	for seed := *firstSeed; seed < *firstSeed+count; seed++ {
		w := runWithFaults(seed)
		if w.violation != "" {
			lines := strings.SplitAfter(w.log.String(), "\n")
			t.Fatalf("seed %d: %s\n%s", seed, w.violation, strings.Join(lines[max(0, len(lines)-80):], ""))
		}
		for _, op := range w.sys.Operations {
			if op.Rollout != nil {
				ended[fmt.Sprint(op.Rollout.Kind, " ", operation.State(op.State))]++
			}
		}
	}
	t.Log(ended)
	if count >= 40 && len(ended) < 9 {
		t.Errorf("got %v, want each kind done, cancelled and failed", ended)
	}
}

func TestRunsAreDeterministic(t *testing.T) {
	if a, b := runWithFaults(1), runWithFaults(1); a.log.String() != b.log.String() {
		t.Error("two runs of one seed differ")
	}
}

func runWithFaults(seed uint64) *world {
	w := newWorld(seed, 6)
	w.lossy = true
	rarity := 100 << (seed % 3)
	for second := 0.0; second < 1500 && w.violation == ""; second++ {
		w.load = math.Pow(1.04, math.Abs(math.Mod(second, 120)-60)) // up and down by a factor of ten
		w.fault(w.rand.IntN(rarity))
		w.request(w.rand.IntN(400))
		w.schedule()
		w.run(time.Second)
	}
	w.lossy = false
	for _, op := range w.sys.Operations {
		if operation.Active(op) && op.Rollout == nil {
			w.cancel(op)
		}
	}
	dead := w.rand.IntN(2 * len(w.nodes))
	for second := 0; w.violation == "" && (second < 100 || second < 3000 && len(w.sys.Rollouts()) > 0); second++ {
		if second == 90 && dead < len(w.nodes) { // the others are back, so the ranges can be repaired
			w.nodes[dead].crash(base.Never)
		}
		for _, op := range w.sys.Rollouts() {
			if op.State == metapb.OperationState_OPERATION_STATE_PAUSED {
				w.cancel(op)
			}
		}
		w.schedule()
		w.run(time.Second)
		if second > 100 && w.sys == w.leader().read {
			for _, p := range w.waiting() {
				w.require(p.Waiting != "" || w.now.Sub(w.changed[p.OpId]) < 6*time.Second || w.leader().proposed != nil,
					"operation %d does not say what it waits for", p.OpId)
			}
		}
	}
	w.run(3 * time.Second)
	w.checkEnd()
	return w
}

// fault injects the fault that a random number selects. Most numbers select no fault.
func (w *world) fault(number int) {
	n := w.nodes[w.rand.IntN(len(w.nodes))]
	if reserved := operation.NodesOnHold(w.sys.Operations); len(reserved) > 0 && w.chance(4) {
		n = w.node(reserved[0])
	}
	until := w.in(2 + w.rand.IntN(80))
	switch {
	case number == 0 && n.core != nil:
		w.logf("%s crashes until %s", n, time.Duration(until))
		n.crash(until)
	case number == 1 && n.well():
		w.logf("%s pauses until %s", n, time.Duration(until))
		n.pausedUntil = until
	case number == 2:
		w.logf("the driver pauses until %s", time.Duration(until))
		w.leader().pausedUntil = until
		if w.chance(2) {
			w.failover()
		}
	case number == 3:
		w.logf("the driver changes")
		w.failover()
	case number == 4 && len(w.sys.Members()) < 8:
		if release := w.sys.Members()[0].Version; w.trusted[release] {
			w.logf("n%d joins", len(w.nodes)+1)
			w.join(release)
		}
	case number == 5 && n.id > 6 && n.member() && !slices.Contains(slices.Concat(w.ranges...), n.id):
		w.logf("%s leaves", n)
		n.leave()
	case number == 6:
		n.handOverTime = until.Sub(w.now)
	}
}

// request makes the operator's request that a random number selects. Most numbers select no request, and many requests
// are refused.
func (w *world) request(number int) {
	flaw := []string{"slow", "shunned", "errors", "sick", "refused", "half", 13: ""}[w.rand.IntN(14)]
	fresh := uint64(time.Duration(w.now) / time.Second)
	r := &metapb.Rollout{
		Policy: &metapb.RolloutPolicy{BakeMillis: 9000, DeadlineMillis: 40_000, PauseOnFailure: w.chance(4)},
	}
	var op *metapb.Operation
	if all := slices.DeleteFunc(slices.Clone(w.sys.Operations), func(op *metapb.Operation) bool {
		return !operation.Active(op)
	}); len(all) > 0 {
		op = all[w.rand.IntN(len(all))]
	}
	switch {
	case number < 3:
		d := w.sys.Documents[number%2]
		r.Kind, r.Document, r.To = metapb.RolloutKind_ROLLOUT_KIND_CONFIG, d.Name, fresh
		if d.Previous != 0 &&
			w.chance(4) {
			r.To = d.Previous
		}
	case number < 4:
		r.Kind = metapb.RolloutKind_ROLLOUT_KIND_RESTART
	case number < 7:
		r.Kind, r.Binary = metapb.RolloutKind_ROLLOUT_KIND_UPGRADE,
			w.binaries[w.rand.IntN(len(w.binaries))]
		if !w.trusted[r.Binary] || w.chance(2) {
			r.Binary = fmt.Sprintf("%d.%d.%d", w.sys.Version.Major, w.sys.Version.Minor+1, fresh)
			w.binaries = append(w.binaries, r.Binary)
		}
	case number < 8:
		w.hold(w.sys.Members()[w.rand.IntN(6)].NodeId)
	case number < 20:
		_ = w.finalize() // refused unless all nodes run the same version
	case op == nil:
	case number < 21 || number < 60 && op.Rollout == nil:
		w.logf("op %d: cancel", op.OpId)
		w.cancel(op)
	case number < 22:
		w.logf("op %d: pause", op.OpId)
		w.put(rollout.Pause(op, w.micros()))
	case number < 60 && op.State == metapb.OperationState_OPERATION_STATE_PAUSED:
		w.logf("op %d: resume", op.OpId)
		w.put(rollout.Resume(op, w.micros()))
		if w.chance(3) {
			w.cancel(w.sys.Operations[op.OpId-1])
		}
	}
	if r.Kind == metapb.RolloutKind_ROLLOUT_KIND_UNSPECIFIED {
		return
	}
	if version := goal(r); version != "" && !w.trusted[version] && (flaw != "half" || r.Document != "") {
		w.flaws[version] = flaw
	}
	_, _ = w.start(r) // refused if it is in the way of another one
}
