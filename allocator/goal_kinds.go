package allocator

import (
	"cmp"
	"fmt"
	"slices"
)

// For a shard with witnesses, GoalFactor reaches the wanted number of each kind of voter. If one kind is missing and
// the other is in surplus, it exchanges them, which converts three copies into two and a witness, or back.
//
// A witness or an observer can become a copy in place. A copy never becomes a witness in place, because the deletion
// of its data could then arrive late, when the same replica is a copy again. If no other node can take the witness, the
// copy is removed first, and its node then gets a witness as a new replica.

// involvesWitnesses reports whether the range has witnesses, or should have some.
func (v *view) involvesWitnesses() bool {
	return v.hasInSyncSet() && (v.rules.Witnesses > 0 || v.voters.ofKind(Witness).size > 0)
}

func (p *pass) planKinds(v *view) (*proposal, reason) {
	copies, witnesses := v.missing(Copy), v.missing(Witness)
	switch {
	case copies > 0 && witnesses < 0:
		out := v.voters.ofKind(Witness).slots[0]
		q := p.newSearch(v, GoalFactor, out)
		q.kind = Copy
		return p.replaceVoterBy(&q, out, fmt.Sprintf("a copy should replace the witness on %s", p.snap.idOf(out)))
	case copies < 0 && witnesses > 0:
		return p.replaceCopyByWitness(v)
	case copies > 0:
		if change, why := p.addVoter(v, Copy); change != nil || witnesses == 0 || !why.isPermanent() {
			return change, why
		}
		return p.addVoter(v, Witness)
	case witnesses > 0:
		return p.addVoter(v, Witness)
	}
	return p.removeExtraVoter(v)
}

// makeCopyInPlace proposes to turn a surplus observer or witness into a missing copy, or returns nil.
func (p *pass) makeCopyInPlace(v *view) *proposal {
	s := p.snap
	if v.missing(Copy) <= 0 || !v.keepsQuorum(set{}, set{}) {
		return nil
	}
	var candidates []slot
	if v.observers.size > v.rules.Observers && !v.rules.VotersObserve {
		candidates = slices.Clone(v.observers.slice())
	}
	if witnesses := v.voters.ofKind(Witness); v.missing(Witness) < 0 {
		candidates = append(candidates, witnesses.slice()...)
	}
	for _, at := range candidates {
		n, kind, voters := &s.nodes[at], v.replicaOn(at).kind, v.voters.without(at).with(at)
		fits := n.eligible && v.extra.refused[n.ID] == "" && (kind == Observer || s.fullPool(v, Copy, at) == nil)
		if fits && s.storageRejection(v, at) != reasonStorageFault && v.rules.classes[n.class].admits[Copy] {
			return &proposal{
				goal:   GoalFactor,
				voters: voters,
				adds:   set{}.with(at),
				leader: none,
				reason: fmt.Sprintf("a copy is missing: the %s on %s becomes one", kind, n.ID),
			}
		}
	}
	return nil
}

func (p *pass) addVoter(v *view, k Kind) (*proposal, reason) {
	q := p.newSearch(v, GoalFactor, none)
	q.kind = k
	if !v.keepsQuorum(set{size: 1}, set{}) {
		return nil, p.quorumReason(v)
	}
	found, why := p.findTarget(&q)
	if why != reasonNone {
		return nil, why
	}
	return p.withinLimits(&proposal{
		goal:   GoalFactor,
		voters: q.result(found.node),
		adds:   set{}.with(found.node),
		leader: none,
		reason: fmt.Sprintf("a %s is missing: adding one on %s", k, p.snap.idOf(found.node)),
		scores: found.scores,
	})
}

// replaceCopyByWitness gives up the copy without which the voters are placed best. Among equal choices, it keeps the
// leader, and relieves the most loaded node.
func (p *pass) replaceCopyByWitness(v *view) (*proposal, reason) {
	s, copies := p.snap, v.voters.ofKind(Copy)
	slices.SortStableFunc(copies.slice(), func(a, b slot) int {
		return cmp.Compare(p.targetLoad.deltaRemove(&s.nodes[a], v.entry.bytes),
			p.targetLoad.deltaRemove(&s.nodes[b], v.entry.bytes))
	})
	if copies.has(v.entry.leader) {
		copies = copies.without(v.entry.leader).with(v.entry.leader)
	}
	var best *proposal
	bestCost, blockedBy := worstCost(), reasonNone
	for _, out := range copies.slice() {
		if !s.mayGiveUp(v, out) {
			blockedBy = reasonNotInSync
			continue
		}
		change, finalCost, why := p.giveUpCopy(v, out)
		switch {
		case change == nil && !why.isPermanent():
			return nil, why // this may be the best choice, and a deleted copy is expensive to get back
		case change == nil:
			blockedBy = cmp.Or(blockedBy, why)
		case finalCost.compare(bestCost) < 0:
			best, bestCost = change, finalCost
		}
	}
	if best == nil {
		return nil, blockedBy
	}
	return best, reasonNone
}

// giveUpCopy proposes the next step of replacing one copy by a witness. It also returns the cost of the voters once
// the witness is in its best place, which may be the node of the copy.
func (p *pass) giveUpCopy(v *view, out slot) (*proposal, cost, reason) {
	s, q := p.snap, p.newSearch(v, GoalFactor, out)
	q.kind = Witness
	cause := fmt.Sprintf("a witness should replace the copy on %s", s.idOf(out))
	finalCost := worstCost()
	if n := &s.nodes[out]; n.eligible && v.rules.classes[n.class].admits[Witness] {
		finalCost = s.costOf(v, q.result(out))
	}
	change, why := p.replaceVoterBy(&q, out, cause)
	switch {
	case change != nil:
		finalCost = slices.MinFunc([]cost{finalCost, s.costOf(v, change.voters)}, cost.compare)
	case why.isPermanent() && finalCost.violations <= q.maxViolations:
		change, why = p.removeVoter(v, GoalFactor, out,
			cause+": removing the copy first, because no other node is free")
	}
	return change, finalCost, why
}
