package allocator

import (
	"maps"
	"slices"
)

// Effect is what a fault means for a copy. A greater effect is worse.
type Effect uint8

// The effects correspond to metapb.Effect, except that a blocked copy counts as down.
const (
	Notice   Effect = iota // decides nothing
	Degraded               // as the leader, the copy would fail some requests, or lose something
	Unfit                  // the copy replicates, but could not take over
	Down                   // the copy neither leads nor follows
)

func (e Effect) String() string { return [...]string{"notice", "degraded", "unfit", "down"}[e] }

// Fault summarizes the conditions of one copy, or of a whole storage. The zero Fault means that nothing is wrong.
type Fault struct {
	Effect Effect // the worst effect
	Reason string // describes the condition with that effect
	// Progressing reports that work on the copy advances, such as a clone or a crash recovery.
	Progressing bool `json:",omitzero"`
	Corrupt     bool `json:",omitzero"` // the data is known to be damaged
}

// Worse returns the fault with the greater effect, or f if the effects are equal. The result is progressing or
// corrupt if either fault is.
func (f Fault) Worse(other Fault) Fault {
	progressing, corrupt := f.Progressing || other.Progressing, f.Corrupt || other.Corrupt
	if other.Effect > f.Effect || other.Effect == f.Effect && f.Reason == "" {
		f = other
	}
	f.Progressing, f.Corrupt = progressing, corrupt
	return f
}

// faultOf returns the fault that a copy of the range has, or would have, on a node. It combines the fault of the node's
// storage with that of the single copy. A witness has no storage, so the caller must not ask about one.
func (s *Snapshot) faultOf(v *view, at slot) Fault {
	n := &s.nodes[at]
	if len(n.Faults) == 0 && len(v.extra.faults) == 0 {
		return Fault{}
	}
	return n.Faults[v.rules.Group].Worse(v.extra.faults[n.ID])
}

// hasFault reports whether the range's replica on a node has a fault with at least the given effect. It is false for
// a witness, which does not depend on a storage.
func (s *Snapshot) hasFault(v *view, at slot, least Effect) bool {
	if s.faultOf(v, at).Effect < least {
		return false
	}
	return !slices.ContainsFunc(v.entry.replicas[:v.entry.numReplicas], func(r replicaRef) bool {
		return r.node == at && r.kind == Witness
	})
}

// cannotTakeOver reports whether the leader of the range would refuse to hand over to a node now.
func (s *Snapshot) cannotTakeOver(v *view, at slot) bool {
	return s.hasFault(v, at, Degraded) || slices.Contains(v.extra.declined, s.nodes[at].ID)
}

// faultsDiffer reports whether a change of a node's faults can change a decision.
func faultsDiffer(before, after map[string]Fault) bool {
	return !maps.EqualFunc(before, after, func(a, b Fault) bool {
		return a.Effect == b.Effect && a.Progressing == b.Progressing && a.Corrupt == b.Corrupt
	})
}
