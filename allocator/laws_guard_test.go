package allocator_test

import (
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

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
