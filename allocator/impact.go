package allocator

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// This file answers questions about planned changes: whether nodes may be stopped or removed. Each function
// returns its objections, so an empty result means yes.

// Finding is an objection to a planned change.
type Finding struct {
	Range base.RangeID // the first range concerned; 0 if it concerns none in particular
	Count int          // number of ranges concerned
	// Outage is set if the ranges would accept no writes.
	Outage Outage
	What   string // describes the problem
	Next   string // suggests the operator's next step
	// Keyspace is set if What describes a keyspace. What then lacks its subject, as in "needs 3 nodes", and Describe
	// adds the keyspace's name.
	Keyspace base.KeyspaceID
	// MaxReplicas is set if there are too few nodes for Keyspace: it is the number of replicas that they can hold.
	MaxReplicas int
}

// Describe returns the objection as a sentence. name returns the name of a keyspace.
func (f Finding) Describe(name func(base.KeyspaceID) string) string {
	if f.Keyspace == 0 {
		return f.What
	}
	return "keyspace " + name(f.Keyspace) + " " + f.What
}

// findings collects objections, and merges equal ones.
type findings struct {
	list  []Finding
	index map[Finding]int // index in list, by Keyspace and What
	last  int             // index in list of the finding that add has last touched
}

func (f *findings) add(rangeID base.RangeID, what, next string) {
	f.addAbout(0 /* keyspace */, rangeID, what, next)
}

// addAbout adds a finding that describes a keyspace.
func (f *findings) addAbout(keyspace base.KeyspaceID, id base.RangeID, what, next string) {
	key := Finding{Keyspace: keyspace, What: what}
	if i, ok := f.index[key]; ok {
		f.list[i].Count++
		f.last = i
		return
	}
	f.last = len(f.list)
	f.index[key] = f.last
	f.list = append(f.list, Finding{Range: id, Count: 1, Keyspace: keyspace, What: what, Next: next})
}

// impact is the effect of losing a set of nodes.
type impact struct {
	snap      *Snapshot
	nodes     map[slot]bool
	displaced []displaced
	findings  findings
}

func (s *Snapshot) impactOf(nodes []base.NodeID) *impact {
	a := &impact{snap: s, nodes: map[slot]bool{}, findings: findings{index: map[Finding]int{}}}
	s.refreshTopology()
	for _, id := range nodes {
		at, ok := s.byID[id]
		if !ok || !s.nodes[at].hasRecord {
			a.findings.add(0 /* rangeID */, fmt.Sprintf("unknown node %s", id), "list the nodes with: cairn node ls")
			continue
		}
		a.nodes[at] = true
	}
	return a
}

// forEachRange calls f once for each range with a replica on one of the nodes, ordered by id.
func (a *impact) forEachRange(f func(v *view)) {
	var rows []row
	for at := range a.nodes {
		rows = append(rows, a.snap.nodes[at].held...)
	}
	slices.SortFunc(rows, func(x, y row) int { return cmp.Compare(a.snap.entries[x].id, a.snap.entries[y].id) })
	for _, at := range slices.Compact(rows) {
		var v view
		a.snap.fillView(at, &v)
		f(&v)
	}
}

// SafeToStop returns the objections to stopping all of these nodes at once for a while: ranges that would stop,
// constraints that the remaining nodes could not meet, and too little disk space should the nodes not return.
func SafeToStop(s *Snapshot, nodes []base.NodeID) []Finding {
	a := s.impactOf(nodes)
	spare := a.spareNodesByClass()
	a.forEachRange(func(v *view) {
		lost := v.membersOn(func(n slot) bool { return a.nodes[n] })
		if lost == 0 || a.wouldStop(v, lost) { // nothing depends on an observer
			return
		}
		// Stopping a node can break only a constraint that asks for a certain number of replicas.
		if slices.ContainsFunc(v.rules.Constraints, func(k Constraint) bool { return k.Replicas > 0 }) {
			a.checkConstraints(v, spare)
		}
		if a.canRelocate(v) {
			a.displace(v)
		}
	})
	a.checkSpace("stop fewer nodes at once, or free disk space first")
	return a.findings.list
}

// wouldStop adds a finding if the range would accept no writes without some of its replicas.
func (a *impact) wouldStop(v *view, lost members) bool {
	l := a.snap.lineupForHandOver(v)
	outage := l.outageWithout(lost)
	if outage == NoOutage || l.outage() != NoOutage && lost&l.running == 0 && l.isMajority(l.current&^lost) {
		return false // a node whose database is down may stop, for example to repair that database
	}
	running := l.running & l.current &^ lost
	what := "a shard would lose its leader, and too few of its other copies could take over"
	next := "correct the problems that cairn status names, or relax the policy never_lead"
	switch outage {
	case NoCopyInSync:
		what = "a shard would lose its last copy that is in sync"
		next = "keep one of its copies running, and wait until cairn shard show lists that copy as in sync"
	case NoQuorum:
		voters := l.weakerHalf(l.current &^ lost)
		what = fmt.Sprintf("a range would keep %d of %d voters alive and up to date, and needs %d",
			(l.current & voters &^ lost).count(), voters.count(), quorum(voters.count()))
		next = a.suggestFewer(v)
	case BelowMinCopies:
		n := (running & l.awaited).count()
		what = fmt.Sprintf("a shard would keep %d of its copies in sync, and its writes wait for min_copies=%d",
			n, l.minCopies)
		next = fmt.Sprintf("wait until more copies are in sync, or run cairn policy set --keyspace %s min_copies=%d",
			v.rules.Group, n)
	case NoMajority:
		voters := l.weakerHalf(running)
		what = fmt.Sprintf("a shard would keep %d of %d copies of its database running, and needs %d",
			(running & voters).count(), voters.count(), quorum(voters.count()))
		next = "correct the problems that cairn status names"
	default:
		if v.entry.paused {
			what, next = "a paused shard would lose its leader", "end the pause with cairn shard resume SHARD"
		}
	}
	a.findings.add(v.entry.id, what, next)
	a.findings.list[a.findings.last].Outage = outage
	return true
}

// lineupForHandOver is the lineup for a planned change of the leader, which chooses only copies without a fault.
func (s *Snapshot) lineupForHandOver(v *view) lineup {
	l := s.lineupOf(v, false /* lenient */)
	l.mayLead &^= v.membersOn(func(n slot) bool { return s.cannotTakeOver(v, n) })
	return l
}

// Successors returns the nodes, other than the given ones, whose replicas could lead a range.
func Successors(s *Snapshot, id base.RangeID, without []base.NodeID) (nodes []base.NodeID) {
	var v view
	s.fillView(s.byRange[id], &v)
	l := s.lineupForHandOver(&v)
	for i, r := range v.entry.replicas[:v.entry.numReplicas] {
		if (l.fit&l.mayLead&l.newVoters|l.leader)>>i&1 != 0 && !slices.Contains(without, s.idOf(r.node)) {
			nodes = append(nodes, s.idOf(r.node))
		}
	}
	return nodes
}

// holdsOnlyObservers reports whether all of the range's replicas on the nodes are observers.
func (a *impact) holdsOnlyObservers(v *view) bool {
	return !slices.ContainsFunc(v.entry.replicas[:v.entry.numReplicas], func(r replicaRef) bool {
		return a.nodes[r.node] && r.kind != Observer
	})
}

// checkObservers adds a finding if an observer on the nodes would have no other place.
func (a *impact) checkObservers(v *view) {
	places := 0
	for i := range a.snap.nodes {
		n, at := &a.snap.nodes[i], slot(i)
		if !a.nodes[at] &&
			(v.observers.has(at) || n.eligible && !v.holds(at) && v.rules.classes[n.class].admits[Observer]) {
			places++
		}
	}
	if need := min(v.observers.size, v.rules.Observers); places < need {
		a.findings.addAbout(v.entry.keyspace, v.entry.id,
			fmt.Sprintf("has observers=%d, and %d nodes would remain for them", need, places),
			"add matching nodes, or lower the number of observers in the policy first")
	}
}

// canRelocate reports whether another node could take a replica. If none can, as in a cluster of three, nothing would
// be copied.
func (a *impact) canRelocate(v *view) bool {
	for i := range a.snap.nodes {
		if n := &a.snap.nodes[i]; n.eligible && !a.nodes[slot(i)] && !v.holds(slot(i)) {
			return true
		}
	}
	return false
}

// suggestFewer returns advice on how many of the range's nodes could be stopped at once.
func (a *impact) suggestFewer(v *view) string {
	margin := v.caughtUp.size - quorum(v.voters.size)
	if margin < 1 {
		return "wait until its other voters are back and up to date, or move it first"
	}
	return fmt.Sprintf("stop at most %d of its nodes at once, and wait until each has caught up", margin)
}

// spareNodesByClass returns, per class, the number of other nodes that could take a replica.
func (a *impact) spareNodesByClass() []int {
	spare := make([]int, len(a.snap.classes))
	for i := range a.snap.nodes {
		if n := &a.snap.nodes[i]; n.eligible && !a.nodes[slot(i)] {
			spare[n.class]++
		}
	}
	return spare
}

// checkConstraints finds constraints that the remaining nodes could not meet.
func (a *impact) checkConstraints(v *view, spare []int) {
	for _, k := range v.rules.Constraints {
		if k.Kind != Required {
			continue
		}
		matching := 0
		for c, n := range spare {
			if n > 0 && a.snap.classes[c].matches(k) {
				matching += n
			}
		}
		for _, n := range v.voters.slice() { // a voter that stays counts even if its node accepts no new replicas
			if !a.nodes[n] && !a.snap.nodes[n].eligible && a.snap.classes[a.snap.nodes[n].class].matches(k) {
				matching++
			}
		}
		need := k.Replicas
		if need == 0 {
			need = min(v.rules.fewestCopies(), v.voters.size)
		}
		if matching < need {
			a.findings.addAbout(v.entry.keyspace, v.entry.id,
				fmt.Sprintf("needs %d nodes for its constraint %s, and %d would remain", need, k, matching),
				"add matching nodes, or change the placement first")
			return
		}
	}
	if len(v.rules.voterConstraints) > 0 && !a.canMeetConstraints(v, spare) {
		a.findings.addAbout(v.entry.keyspace, v.entry.id,
			"has constraints that the remaining nodes could not meet together",
			"add matching nodes, or change the placement first")
	}
}

// canMeetConstraints reports whether the voters on the nodes can be replaced without adding a violation. It checks all
// constraints together.
func (a *impact) canMeetConstraints(v *view, spare []int) bool {
	var stay set
	var moving []Kind
	room, members := slices.Clone(spare), v.votersAndObservers()
	for i, at := range members.slice() {
		n := &a.snap.nodes[at]
		if n.eligible && !a.nodes[at] {
			room[n.class]--
		}
		switch kind := members.kinds[i]; {
		case kind == Observer:
		case a.nodes[at]:
			moving = append(moving, kind)
		default:
			stay.addAs(at, kind)
		}
	}
	fits := func() bool {
		best := a.snap.bestSeats(v.rules, room, a.snap.seatsOf(&stay, nil), moving)
		return a.snap.cost(v.rules, best).violations <= a.snap.costOf(v, v.voters).violations
	}
	if fits() {
		return true
	}
	// Other voters may move too (replace_several.go). The planner cannot give the node of a copy to a witness in the
	// same decision, or the reverse. So this estimate holds only if all moving voters are of one kind.
	if slices.Contains(moving, Copy) == slices.Contains(moving, Witness) {
		return false
	}
	others := stay.ofKind(moving[0])
	for _, at := range others.slice() {
		if n := &a.snap.nodes[at]; n.eligible {
			stay = stay.without(at)
			moving = append(moving, moving[0])
			room[n.class]++
		}
	}
	return fits()
}

// CanDecommission returns the objections to moving everything off the nodes: too few other nodes or too little space,
// constraints that could not be met, and ranges without a quorum, which cannot change their voters.
func CanDecommission(s *Snapshot, nodes []base.NodeID) []Finding {
	a := s.impactOf(nodes)
	spare := a.spareNodesByClass()
	free := 0
	for _, n := range spare {
		free += n
	}
	a.forEachRange(func(v *view) {
		if v.caughtUp.size < quorum(v.voters.size) {
			a.findings.add(v.entry.id, "a range has no quorum of live, up-to-date voters, so it cannot move",
				"restart its nodes first")
			return
		}
		if s.lacksCopyInSync(v) {
			a.findings.add(v.entry.id, "a shard has no live copy in sync, so it cannot move", "restart its nodes first")
			return
		}
		if v.observers.size > 0 && !v.rules.VotersObserve {
			a.checkObservers(v)
		}
		if a.holdsOnlyObservers(v) {
			a.displace(v)
			return
		}
		usableNodes := free
		for _, n := range v.observers.slice() {
			if s.nodes[n].eligible && !a.nodes[n] {
				usableNodes--
			}
		}
		for _, n := range v.voters.slice() {
			if a.nodes[n] || s.nodes[n].lost(v.rules.FailedAfter) {
				continue
			}
			if !s.nodes[n].eligible {
				usableNodes++
			}
		}
		if need := v.rules.minVoters(); usableNodes < need {
			a.findings.addAbout(v.entry.keyspace, v.entry.id,
				fmt.Sprintf("needs %d nodes, and %d would remain", need, usableNodes),
				"add nodes, or lower the number of replicas in the policy first")
			if v.rules.Witnesses == 0 {
				a.findings.list[a.findings.last].MaxReplicas = usableNodes
			}
			return
		}
		a.checkConstraints(v, spare)
		a.displace(v)
	})
	a.checkSpace("add nodes or disks, or remove fewer nodes at once")
	return a.findings.list
}
