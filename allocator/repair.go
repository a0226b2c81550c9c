package allocator

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Repairing a voter
//
// A lost voter is replaced on another node. If its node is up and only its copy is broken, and no other node can take a
// replica, the node sets the data aside and copies the leader again. Both need a leader whose copy works, and the
// permission of the guard (guard_group.go). docs/design/placement.md has the reasons.

// repairState is the part of a Snapshot that concerns repairs.
type repairState struct {
	allowances    []allowance             // set by Trials
	postponed     map[base.RangeID]string // set by Trials: why the repair of a range must wait
	trialsSucceed bool                    // Forecast assumes that they do
	parked        [numGoals]int           // the ranges in parkedBucket by blocked goal, except for GoalNone
	retryParked   bool                    // see unpark
}

// repairVoter proposes to replace or rebuild the lost voter on out.
func (p *pass) repairVoter(v *view, g Goal, out slot, cause string) (*proposal, reason) {
	if !p.snap.hasSource(v, out) {
		return nil, reasonNoSource
	}
	if p.snap.isIrreplaceableLeader(v, out) {
		return nil, reasonLeaderNeeded
	}
	change, why := p.replaceVoter(v, g, out, cause)
	if g == GoalReplace && why.meansNoTarget() && p.snap.whyNoRebuild(v, out) == "" {
		return p.rebuild(v, g, out, cause)
	}
	return change, why
}

// meansNoTarget reports whether a search has found no node, and waiting for a move would not help.
func (r reason) meansNoTarget() bool {
	return r == reasonNoNode || r == reasonConstraints || r == reasonZoneFailure
}

// hasSource reports whether the leader can provide the data for the successor of the replica on out. The replica of a
// lost node is replaced even if the leader is unknown. A copy on a live node is replaced only if the leader is known to
// be a good source, because a leader that others cannot follow may be the cause of the fault.
func (s *Snapshot) hasSource(v *view, out slot) bool {
	leader := v.entry.leader
	switch {
	case v.rules.Dataless:
		return true
	case v.entry.upstream:
		return s.nodes[out].lost(v.rules.FailedAfter) || s.workingCopies(v, out) > 0
	case s.nodes[out].lost(v.rules.FailedAfter):
		return leader == none || !s.nodes[leader].alive() || !s.hasFault(v, leader, Down)
	case leader == none || !s.nodes[leader].alive():
		return false
	}
	isFollowed := false
	for i, r := range v.entry.replicas[:v.entry.numReplicas] {
		isFollowed = isFollowed || r.node != leader && r.kind != Witness && s.replicates(v, i)
	}
	return s.faultOf(v, leader).IsGoodSource(isFollowed || leader == out)
}

// IsGoodSource reports whether others can copy a leader with this fault. An unfit leader must prove that: isFollowed is
// set if another copy has caught up with it.
func (f Fault) IsGoodSource(isFollowed bool) bool {
	return !f.Corrupt && (f.Effect < Unfit || f.Effect == Unfit && isFollowed)
}

// replicates reports whether the replica with index i has caught up, and is not down.
func (s *Snapshot) replicates(v *view, i int) bool {
	n := v.entry.replicas[i].node
	return v.entry.behind&(1<<i) == 0 && s.nodes[n].alive() && !s.hasFault(v, n, Down)
}

// workingCopies counts the voting copies that work, except for the one on a node.
func (s *Snapshot) workingCopies(v *view, except slot) (n int) {
	for i, r := range v.entry.replicas[:v.entry.numReplicas] {
		if r.node != except && r.kind == Copy && v.voters.has(r.node) && s.replicates(v, i) &&
			!s.hasFault(v, r.node, Unfit) {
			n++
		}
	}
	return n
}

// isIrreplaceableLeader reports whether the copy on a live node leads, and would refuse to hand over, because too few
// other copies could follow a successor (leadership.Obstacles). Its replacement would be copied in vain.
func (s *Snapshot) isIrreplaceableLeader(v *view, at slot) bool {
	if at != v.entry.leader || !s.nodes[at].alive() || v.entry.upstream || v.rules.Dataless {
		return false
	}
	if v.hasInSyncSet() {
		return s.workingCopies(v, at) < int(v.entry.minCopies)
	}
	return s.workingCopies(v, at) < quorum(v.voters.size)
}

// whyNoRebuild returns why the overdue copy on a node cannot be rebuilt in place, or "".
func (s *Snapshot) whyNoRebuild(v *view, at slot) string {
	n := &s.nodes[at]
	debt, _ := s.debtOf(v, at)
	i := slices.IndexFunc(v.entry.replicas[:v.entry.numReplicas], func(r replicaRef) bool { return r.node == at })
	replicates := s.replicates(v, i)
	isVital := replicates && v.voters.has(at) &&
		(v.caughtUp.size <= quorum(v.voters.size) || v.isNeededForMinCopies(at))
	lacksRoom := func(p pool) bool { // the old server gives its memory back
		return !p.Promised && !p.fits(s.demandOf(v.row, Copy), p.reserved())
	}
	switch {
	case !debt.Overdue || n.State != Active:
		return "its node is not active"
	case v.rules.Dataless:
		return "it has no data"
	case n.Faults[v.rules.Group].Effect >= Unfit:
		return "the fault concerns the whole storage"
	case debt.NoRebuild != "":
		return debt.NoRebuild
	case v.entry.upstream:
		return "the shard follows a foreign primary"
	case replicates && !s.faultOf(v, at).Corrupt:
		return "it has caught up, and its data is not known to be damaged"
	case at == v.entry.leader:
		return "it leads the shard"
	case n.Cordoned || n.Draining:
		return "its node is cordoned or draining"
	case isVital:
		return "writes need it"
	case slices.ContainsFunc(n.pools, lacksRoom):
		return "the new data would not fit beside the old data"
	}
	return ""
}

// rebuild proposes to rebuild the copy on a node in place.
func (p *pass) rebuild(v *view, g Goal, at slot, cause string) (*proposal, reason) {
	return p.withinLimits(&proposal{
		goal:    g,
		adds:    set{}.withAs(at, v.replicaOn(at).kind),
		leader:  none,
		inPlace: true,
		reason:  fmt.Sprintf("%s, and no other node can take a replica", cause),
	})
}

// rebuildAdvice explains why overdue copies stay as they are, although no other node can take them.
func (s *Snapshot) rebuildAdvice(v *view) (advice []string) {
	for _, r := range v.entry.replicas[:v.entry.numReplicas] {
		if why := s.whyNoRebuild(v, r.node); why != "" && s.isOverdue(v, r.node) {
			advice = append(advice,
				fmt.Sprintf("repair the copy on %s: it is not rebuilt in place, because %s", s.idOf(r.node), why))
		}
	}
	return advice
}

// repairView returns the view by which a repair judges quorums. A replica whose copy is broken still votes in Raft
// while its node is up. If writes need no majority of the copies, the shard can so replace several broken copies.
func (s *Snapshot) repairView(v *view) *view {
	if !v.hasInSyncSet() && v.entry.mode != ModeAsync {
		return v
	}
	repair := *v
	for _, n := range v.voters.slice() {
		if !v.caughtUp.has(n) && s.nodes[n].alive() && s.hasFault(v, n, Unfit) {
			repair.caughtUp.add(n)
		}
	}
	return &repair
}

// markRepair sets the fields of a decision that concern the repair of a replica.
func (s *Snapshot) markRepair(v *view, change *proposal, d *Decision) {
	if change.inPlace {
		d.Repairs, d.InPlace = d.Adds[0], true
		return
	}
	if change.adds.size == 0 || !slices.Contains([]Goal{GoalJoint, GoalQuorum, GoalReplace, GoalObserver}, d.Goal) {
		return
	}
	for _, out := range change.removes.slice() {
		if n := &s.nodes[out]; n.mayReturn() && (s.isLost(v, out) || s.isStuck(v, out)) {
			d.Repairs, d.NeedsFit = n.ID, n.alive() && s.faultOf(v, out).Effect == Unfit && v.voters.has(out)
			return
		}
	}
}

// Parked ranges
//
// A dead database may have 30,000 copies that nothing can replace for days. A pass does not visit these ranges again.
// They wait in parkedBucket until they change, or until a node, a move or an allowance changes.

// parkedBucket is one of the buckets of GoalNone, which no goal uses.
const parkedBucket = 1

// mayPark reports whether a blocked range can wait in parkedBucket.
func (s *Snapshot) mayPark(v *view, g Goal, why reason) bool {
	isLasting := why.meansNoTarget() || why.isGuard() || why == reasonNoSource || why == reasonQuorumLost ||
		why == reasonNoCopyInSync || why == reasonLeaderNeeded
	return isLasting && (g == GoalQuorum || g == GoalReplace || g == GoalObserver) &&
		slices.ContainsFunc(v.entry.replicas[:v.entry.numReplicas], func(r replicaRef) bool {
			return s.hasFault(v, r.node, Unfit)
		})
}

func (s *Snapshot) park(at row) {
	g, why := s.entries[at].goal, s.entries[at].reason
	s.enqueue(at, parkedBucket)
	s.setReason(at, g, why)
}

// unpark schedules the parked ranges for classification, if something has changed that may unblock them.
func (s *Snapshot) unpark() {
	if s.retryParked {
		s.retryParked = false
		for _, at := range s.pending[parkedBucket] {
			s.markDirty(at)
		}
	}
}
