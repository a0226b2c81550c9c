package allocator

import (
	"fmt"
	"strings"

	"github.com/cairndb/cairn/internal/base"
)

// Debt marks a copy, or a whole storage, that does not work or has not worked recently. The scheduler keeps the amount
// (meta/scheduler/debt.go). The planner learns only when it passes a threshold, so that time alone changes no range.
type Debt struct {
	// Overdue is set if the debt has reached Placement.FailedAfter and still grows. The copy is then replaced.
	Overdue bool `json:",omitzero"`
	// NoRebuild is the reason why the copy must not be rebuilt in place, or is empty.
	NoRebuild string `json:",omitzero"`
}

// IsStuck reports whether a copy with this fault neither works nor makes progress.
func (f Fault) IsStuck() bool { return f.Effect >= Unfit && !f.Progressing }

// isStuck reports whether the range has a copy on the node, or would have one, that neither works nor makes progress.
func (s *Snapshot) isStuck(v *view, at slot) bool {
	return s.hasFault(v, at, Unfit) && !s.faultOf(v, at).Progressing
}

// debtOf combines the debt of the node's storage with that of the range's copy there. A witness has no debt.
func (s *Snapshot) debtOf(v *view, at slot) (debt Debt, inDebt bool) {
	n := &s.nodes[at]
	if len(n.Debts) == 0 && len(v.extra.debts) == 0 || v.replicaOn(at).kind == Witness {
		return Debt{}, false
	}
	storage, storageInDebt := n.Debts[v.rules.Group]
	debt, inDebt = v.extra.debts[n.ID]
	debt.Overdue = debt.Overdue || storage.Overdue
	return debt, inDebt || storageInDebt
}

func (s *Snapshot) isInDebt(v *view, at slot) bool {
	_, inDebt := s.debtOf(v, at)
	return inDebt
}

// isOverdue reports whether the range's copy on a node has not worked for so long that it must be replaced.
func (s *Snapshot) isOverdue(v *view, at slot) bool {
	debt, _ := s.debtOf(v, at)
	return debt.Overdue
}

// isLost reports whether the range's replica on a node must be replaced, because of the node or because of the copy.
func (s *Snapshot) isLost(v *view, at slot) bool {
	return s.nodes[at].lost(v.rules.FailedAfter) || s.isOverdue(v, at)
}

// isDoubtful reports whether the range's copy on a node does not work, or has not worked recently.
func (s *Snapshot) isDoubtful(v *view, at slot) bool {
	return s.hasFault(v, at, Unfit) || s.isInDebt(v, at)
}

// hasFailedRecently reports whether the replica on a node should lead only if no other replica can.
func (s *Snapshot) hasFailedRecently(v *view, at slot) bool {
	return s.nodes[at].Unsteady || s.isInDebt(v, at)
}

// storageRejection returns the reason why the storage on a node should get no new copy of the range, or reasonNone.
func (s *Snapshot) storageRejection(v *view, at slot) reason {
	n := &s.nodes[at]
	if n.Faults[v.rules.Group].Effect >= Unfit {
		return reasonStorageFault
	}
	if _, inDebt := n.Debts[v.rules.Group]; inDebt {
		return reasonStorageInDebt
	}
	return reasonNone
}

// describeFault describes the fault of the range's copy on a node, with the first words of a sentence.
func (s *Snapshot) describeFault(v *view, at slot) string {
	f := s.faultOf(v, at)
	text := fmt.Sprintf("the copy on %s is %s (%s)", s.idOf(at), f.Effect, f.Reason)
	if f.Progressing {
		text += ", but makes progress"
	}
	return text
}

// describeFaults describes the range's copies on live nodes that are down or unfit. It is empty if there are none.
func (s *Snapshot) describeFaults(v *view) string {
	var parts []string
	for _, r := range v.entry.replicas[:v.entry.numReplicas] {
		if s.nodes[r.node].alive() && s.hasFault(v, r.node, Unfit) {
			parts = append(parts, s.describeFault(v, r.node))
		}
	}
	return strings.Join(parts, "; ")
}

// whyNotAtRest explains why a range that no goal wants to change is not well placed yet, or returns "". It does not
// repeat describeFaults.
func (s *Snapshot) whyNotAtRest(v *view) string {
	var stuck, recovering, behind, inDebt []base.NodeID
	for i, r := range v.entry.replicas[:v.entry.numReplicas] {
		switch n := &s.nodes[r.node]; {
		case !n.alive():
			return fmt.Sprintf("%s is down; its replica is replaced after %s (replace_after)",
				n.ID, v.rules.FailedAfter)
		case s.isStuck(v, r.node):
			stuck = append(stuck, n.ID)
		case s.hasFault(v, r.node, Unfit):
			recovering = append(recovering, n.ID)
		case v.entry.behind&(1<<i) != 0:
			behind = append(behind, n.ID)
		case s.isInDebt(v, r.node):
			inDebt = append(inDebt, n.ID)
		}
	}
	switch {
	case len(stuck) > 0:
		return fmt.Sprintf("a copy is replaced when it has not worked for %s (replace_after)", v.rules.FailedAfter)
	case len(recovering) > 0:
		return "a copy that makes progress is not replaced"
	case len(behind) > 0:
		return fmt.Sprintf("the replica on %s has not caught up; it is not replaced, because it reports no fault",
			behind[0])
	case len(inDebt) > 0:
		return fmt.Sprintf("the copy on %s works again; balancing waits until it has worked for as long as it had "+
			"failed", inDebt[0])
	}
	return whyNotServing(s.judge(v, 0 /* lost */))
}

// whyNotServing describes a range whose copies report no fault, unless it is known to serve.
func whyNotServing(v Verdict) string {
	switch {
	case v.Outage != NoOutage:
		return fmt.Sprintf("the range is unavailable (%s), and no move can cure that", v.Outage)
	case v.Unknown:
		return "the nodes have not reported on the range yet"
	}
	return ""
}
