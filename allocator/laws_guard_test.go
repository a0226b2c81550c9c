package allocator_test

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// TestRepairInvariants adds faults and debts to random clusters. Besides the invariants of all decisions, it checks
// that a parked range misses no change: when the planner is idle, a look at all ranges finds no repair either.
func TestRepairInvariants(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		steps := []func(){
			w.addNode, w.changeNode, w.changeRange, w.breakStorage, w.breakStorage, w.breakCopy, w.breakCopy,
			func() { w.decide() }, func() { w.decide() }, func() { w.finishOne(true) }, func() { w.finishOne(false) },
		}
		for range rapid.IntRange(1, 40).Draw(t, "steps") {
			steps[rapid.IntRange(0, len(steps)-1).Draw(t, "step")]()
		}
		for round, idle := 0, 0; idle < w.idle; round++ {
			for _, id := range w.underIDs() {
				w.finish(id, true)
			}
			idle++
			unseen := w.snap[0].Unprocessed()
			got := w.decide()
			if len(got)+unseen+w.snap[0].Unprocessed() > 0 {
				idle = 0
			}
			if round > w.idle*(100+60*len(w.ranges)) {
				t.Fatalf("decisions do not end: %+v", got)
			}
		}
		for _, id := range w.rangeIDs() {
			if x := allocator.Explain(w.snap[0], id, 0); x.Decision.Repairs != 0 {
				t.Fatalf("the planner is idle, but could repair %s: %+v", id, x.Decision)
			}
		}
	})
}

func (w *world) drawFault() string {
	return rapid.SampledFrom([]string{"", "debt", "cloning", "down,debt", "down,overdue", "unfit,overdue"}).
		Draw(w.t, "fault")
}

// breakStorage changes a node's storage. The placements of the world name no group.
func (w *world) breakStorage() {
	n := w.nodes[rapid.SampledFrom(w.ids()).Draw(w.t, "node")]
	n.Faults, n.Debts = map[string]allocator.Fault{}, map[string]allocator.Debt{}
	setFault(n.Faults, n.Debts, "", w.drawFault())
	w.setNode(n)
}

func (w *world) breakCopy() {
	r := w.ranges[rapid.SampledFrom(w.rangeIDs()).Draw(w.t, "range")]
	r.Faults, r.Debts = map[base.NodeID]allocator.Fault{}, map[base.NodeID]allocator.Debt{}
	setFault(r.Faults, r.Debts, rapid.SampledFrom(r.Replicas).Draw(w.t, "copy").Node, w.drawFault())
	w.put(r)
}

// checkFaults verifies that no copy goes to a storage that does not work, that only an overdue follower is rebuilt, and
// that balancing gives nothing to a copy in debt.
func (w *world) checkFaults(r allocator.Range, d allocator.Decision) {
	effectOn := func(id base.NodeID) allocator.Effect { return max(w.nodes[id].Faults[""].Effect, r.Faults[id].Effect) }
	for _, id := range d.Adds {
		_, inDebt := w.nodes[id].Debts[""]
		if f := w.nodes[id].Faults[""]; f.IsStuck() || f.Effect >= allocator.Unfit && d.Goal != allocator.GoalJoint ||
			inDebt && d.Goal >= allocator.GoalConstraint {
			w.t.Fatalf("%+v: adds a copy on %+v", d, w.nodes[id])
		}
	}
	if d.InPlace && (!r.Debts[d.Repairs].Overdue && !w.nodes[d.Repairs].Debts[""].Overdue || r.Leader == d.Repairs ||
		r.Leader == 0 || effectOn(r.Leader) == allocator.Down) {
		w.t.Fatalf("%+v: rebuilds a copy of %+v", d, r)
	}
	_, storageInDebt := w.nodes[d.Leader].Debts[""]
	_, copyInDebt := r.Debts[d.Leader]
	isForced := w.nodes[r.Leader].Slow != "" || d.Goal < allocator.GoalLeader
	if d.Leader != 0 && !isForced && (storageInDebt || copyInDebt || effectOn(d.Leader) >= allocator.Unfit) {
		w.t.Fatalf("%+v: gives the leadership of %+v to %+v", d, r, w.nodes[d.Leader])
	}
}

// checkGuard verifies that, while more nodes fail at once than the policy allows, a replica on a failed node is only
// replaced as the single trial.
func (w *world) checkGuard(d allocator.Decision) {
	if d.Goal != allocator.GoalReplace && d.Goal != allocator.GoalQuorum {
		return
	}
	failing, in := 0, 0
	for _, n := range w.nodes {
		fails := n.State == allocator.Suspect || n.State == allocator.Failed
		if fails && !w.holdsReplica(n.ID) {
			continue
		}
		if n.State != allocator.Left {
			in++
		}
		if fails {
			failing++
		}
	}
	for _, id := range d.Removes {
		n, known := w.nodes[id]
		if !known || n.State == allocator.Left || failing < 2 {
			continue // a missing node counts as failed for the planner, but not here, so this check is weaker
		}
		if unknown := len(w.removed); float64(failing)/float64(in+unknown) > w.policy.FailedShare &&
			(len(d.Adds) == 0 || w.hasOtherRepair(d)) {
			w.t.Fatalf("%+v: replaces a replica while %d of %d nodes fail at once", d, failing, in)
		}
	}
}

// hasOtherRepair reports whether an earlier replacement of a failed voter is in progress.
func (w *world) hasOtherRepair(d allocator.Decision) bool {
	for _, other := range w.under {
		if other.Range != d.Range && other.Repairs != 0 &&
			(other.Goal == allocator.GoalQuorum || other.Goal == allocator.GoalReplace) {
			return true
		}
	}
	return false
}

func (w *world) holdsReplica(id base.NodeID) bool {
	for _, r := range w.ranges {
		if slices.ContainsFunc(r.Replicas, func(x allocator.Replica) bool { return x.Node == id }) {
			return true
		}
	}
	return false
}
