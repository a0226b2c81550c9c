// Package change moves a range's replicas towards a goal, one legal step at a time.
//
// Next derives the next step from the stored descriptor, the leader's observations and the goal. No list of steps is
// kept: a lost step is derived again, and a repeated step is refused because the generation has changed. The goal
// exists only in the leader's memory (Assignment). A new leader gets the goal from the scheduler again, and continues
// from the descriptor.
//
// Order: leave a joint configuration; remove unwanted learners; add missing replicas one by one, each as a learner that
// becomes a voter after it has caught up, in a swap if a voter has to go; remove the remaining unwanted voters;
// add observers, and then remove those that they replace; transfer leadership. Leadership moves before the leader's
// replica is removed, and inside the joint configuration if that replica is swapped out. A swap removes the nearest of
// the unwanted voters, so that a range does not gather in one zone on its way between two sets that are well spread.
//
// If the live replicas form a quorum before a step, they also form a quorum after it; otherwise Next waits. A replica
// that the goal includes is never removed, unless an earlier goal has started to swap it out. Outdated observations may
// make a step useless but never unsafe, because Raft commits the step only with the quorums of the configuration in
// force.
//
// # Merges
//
// The package also merges two neighbouring ranges, or ends a merge that another node began. A Merge is a state machine
// without I/O: Next returns an action, and the driver performs the action and reports the result, until Next returns
// MergeDone. The node and the simulator drive the same code.
//
// docs/design/ranges.md explains the steps, and why no crash leaves a gap or an overlap. In short:
// BeginMerge freezes the right range, lets its nodes confirm that they have all of it on disk, and lets the left range
// subsume it. If that fails, the left range's log records that the merge is abandoned, and only then does the right
// range unfreeze. ResumeMerge ends the merge of a range that stays frozen after its driver died. FinishMerge lets the
// left range change again, once most replicas of the right range are gone.
//
// Losing a Merge does no harm, because the descriptors record its progress. Several Merges may exist for one range, on
// several nodes, because each step names the generation that it expects.
package change

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// Short names of the generated enum.
const (
	voter    = metapb.ReplicaRole_REPLICA_ROLE_VOTER
	learner  = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	outgoing = metapb.ReplicaRole_REPLICA_ROLE_OUTGOING
)

// Observed is what the range's leader knows about its replicas.
type Observed struct {
	// Leader is the observing replica, or 0 if that replica is not the leader. No step is taken without a leader.
	Leader base.ReplicaID
	// Last is the last index of the leader's log.
	Last uint64
	// Progress is the leader's view of each replica, as in raftgroup.Status.
	Progress []raftgroup.Progress
	// Down lists the nodes that count as down, in any order.
	Down []base.NodeID
	// Lagging lists the replicas of a shard whose copy in the database has not caught up. They must not become voters
	// or leaders yet.
	Lagging []base.ReplicaID
	// Obstacles has the reasons why replicas of a shard must not become its leader now. These replicas may still become
	// voters.
	Obstacles map[base.ReplicaID]string
	// Blocked is the reason why the range's replicas and leader cannot change now, or empty if they can.
	Blocked string
	// Locality returns the locality of a node, or nil if it is unknown. The function itself may be nil.
	Locality func(base.NodeID) []*metapb.LocalityTier
}

// Observe extracts the observations from a leader's status.
func Observe(s *raftgroup.Status, down []base.NodeID) Observed {
	o := Observed{Last: s.Last, Progress: s.Progress, Down: down}
	if s.Role == raftgroup.Leader {
		o.Leader = s.Replica
	}
	return o
}

// Step is the next action. At most one of Propose and Transfer is set. If neither is set, the leader must wait, and
// Reason explains why.
type Step struct {
	// Propose is the descriptor after the change, one legal step (desc.Check) from the present one.
	Propose *metapb.RangeDescriptor
	// Transfer is the replica that should lead.
	Transfer base.ReplicaID
	// Reason explains the step in the event log.
	Reason string
}

// Next returns the next step from d to the goal, or true if the goal is reached.
func Next(d *metapb.RangeDescriptor, o Observed, g Goal) (Step, bool) {
	s := state{desc: d, observed: o, goal: g}
	if len(g.Voters) == 0 {
		return wait("the goal has no voters"), false
	}
	if desc.Replica(d, o.Leader) == nil {
		return wait("the range has no leader"), false
	}
	for _, rule := range []func() (Step, bool){
		s.leaveJoint, s.dropLearner, s.makeCopy, s.promote, s.addLearner, s.removeVoter,
		s.addObserver, s.awaitData, s.dropReplaced, s.transferToWantedLeader,
	} {
		if step, ok := rule(); ok {
			return s.unlessBlocked(step), false
		}
	}
	return Step{}, true
}

// unlessBlocked holds a step back while the data of a shard is not ready for it.
func (s *state) unlessBlocked(step Step) Step {
	if s.observed.Blocked != "" {
		return wait("%s", s.observed.Blocked)
	}
	if step.Propose != nil && desc.HasInSyncSet(s.desc) && s.desc.ShardLeader == nil && !s.keepsData(step.Propose) {
		return wait("%s, but none of the next voters has a copy that has caught up", step.Reason)
	}
	if desc.HasInSyncSet(s.desc) {
		return step // writes need no majority of the copies, and package desc protects the set
	}
	if next := Voters(step.Propose); len(next) > 0 && (desc.Joint(s.desc) || !slices.Equal(next, Voters(s.desc))) {
		complete := 0
		for _, n := range next {
			if !slices.Contains(s.observed.Lagging, id(desc.ReplicaOn(s.desc, n))) {
				complete++
			}
		}
		if 2*complete <= len(next) {
			return wait("%s, but only %d of the %d next voters have caught up", step.Reason, complete, len(next))
		}
	}
	return step
}

// LeaveJoint returns the next step out of a joint configuration, or true if the configuration is not joint. A leader
// takes this step even without an assignment.
func LeaveJoint(d *metapb.RangeDescriptor, o Observed) (Step, bool) {
	s := state{desc: d, observed: o}
	if desc.Replica(d, o.Leader) == nil {
		return wait("the range has no leader"), !desc.Joint(d)
	}
	step, ok := s.leaveJoint()
	return s.unlessBlocked(step), !ok
}

// state holds the arguments of Next. Its methods leaveJoint to transferToWantedLeader are the rules that Next tries in
// order. A rule returns a step and true if it applies.
type state struct {
	desc     *metapb.RangeDescriptor
	observed Observed
	goal     Goal
}

// leaveJoint completes a joint configuration, whatever its purpose.
func (s *state) leaveJoint() (Step, bool) {
	if !desc.Joint(s.desc) {
		return Step{}, false
	}
	if leader := desc.Replica(s.desc, s.observed.Leader); leader.Role == outgoing {
		return s.moveLeader("the leader is being replaced"), true
	}
	return propose("leave the joint configuration")(desc.LeaveJoint(s.desc)), true
}

// dropLearner removes a learner from a node that should have no replica. It keeps a working observer while its
// successor catches up, and a learner that min_copies needs.
func (s *state) dropLearner() (Step, bool) {
	for _, r := range s.desc.Replicas {
		if r.Role != learner || s.wanted(r) || r.Kind == desc.Observer && s.alive(r) && len(s.goal.Awaited) > 0 {
			continue
		}
		if step := s.removeLearner(r); step.Propose != nil {
			return step, true
		}
	}
	return Step{}, false
}

func (s *state) removeLearner(r *metapb.Replica) Step {
	return propose("remove the replica on %s", node(r))(desc.RemoveLearner(s.desc, id(r)))
}

// promote makes the first up-to-date learner a voter. The learner replaces an unwanted voter if that voter is down, or
// if the range already has enough voters.
func (s *state) promote() (Step, bool) {
	for _, r := range s.desc.Replicas {
		out := s.nextVoterToRemove(r.Kind, node(r))
		if !s.awaitsPromotion(r) || !s.caughtUp(r) && !s.mayReplaceWhileJoining(r, out) {
			continue
		}
		if why := s.observed.Obstacles[id(r)]; why != "" && s.goal.NeedsFit && out != nil && s.alive(out) {
			return wait("the new copy on %s could not take over either: %s", node(r), why), true
		}
		if out != nil && (!s.alive(out) || s.voterCount() >= len(s.goal.Voters)) {
			if why := s.whyDataMustStay(out); why != "" && r.Kind == desc.Witness {
				return wait("%s", why), true
			}
			return propose("replace the voter on %s with the one on %s",
				node(out), node(r))(desc.BeginSwap(s.desc, id(r), id(out))), true
		}
		return propose("promote the learner on %s", node(r))(desc.Promote(s.desc, id(r))), true
	}
	return Step{}, false
}

// addLearner adds a missing replica as a learner. It waits for an existing learner to catch up first, so that only one
// snapshot is sent at a time, unless that learner's node is down.
func (s *state) addLearner() (Step, bool) {
	var pendingLearner *metapb.Replica
	for _, r := range s.desc.Replicas {
		if s.awaitsPromotion(r) && (pendingLearner == nil || s.down(pendingLearner)) {
			pendingLearner = r
		}
	}
	if pendingLearner != nil && !s.down(pendingLearner) {
		return wait("%s has not caught up", node(pendingLearner)), true
	}
	var missing base.NodeID
	leader := node(desc.Replica(s.desc, s.observed.Leader))
	order := func(a, b base.NodeID) int { // copies come first, and the one that would replace the leader is the last
		return cmp.Or(cmp.Compare(s.goal.kindOn(a), s.goal.kindOn(b)),
			cmp.Compare(s.sharedTiers(a, leader), s.sharedTiers(b, leader)))
	}
	for _, n := range slices.SortedStableFunc(slices.Values(s.goal.Voters), order) {
		if desc.ReplicaOn(s.desc, n) != nil {
			continue
		}
		if !slices.Contains(s.observed.Down, n) {
			return propose("add a learner on %s", n)(desc.AddLearnerOfKind(s.desc, n, s.goal.kindOn(n))), true
		}
		missing = n
	}
	switch {
	case pendingLearner != nil:
		return wait("%s is down", node(pendingLearner)), true
	case missing != 0:
		return wait("%s is down", missing), true
	}
	return Step{}, false
}

// removeVoter removes an unwanted voter, if a quorum of the remaining ones is up to date.
func (s *state) removeVoter() (Step, bool) {
	r := s.nextVoterToRemove(desc.Copy, 0 /* successor: none */)
	if r == nil {
		return Step{}, false
	}
	if why := s.whyDataMustStay(r); why != "" {
		return wait("%s", why), true
	}
	if id(r) == s.observed.Leader {
		return s.moveLeader("the leader's replica is being removed"), true
	}
	voters, alive := 0, 0
	for _, v := range s.desc.Replicas {
		if v.Role != voter || v == r {
			continue
		}
		voters++
		if s.caughtUp(v) {
			alive++
		}
	}
	if 2*alive <= voters {
		return wait("without %s only %d of %d voters would be up to date", node(r), alive, voters), true
	}
	return propose("remove the replica on %s", node(r))(desc.RemoveVoter(s.desc, id(r))), true
}

// transferToWantedLeader transfers leadership to the wanted leader, once it is up to date.
func (s *state) transferToWantedLeader() (Step, bool) {
	r := desc.ReplicaOn(s.desc, s.goal.Leader)
	switch {
	case s.goal.Leader == 0 || r == nil || r.Role != voter || id(r) == s.observed.Leader:
		return Step{}, false
	case !s.caughtUp(r):
		return wait("%s should lead but has not caught up", node(r)), true
	case s.obstacle(r) != "":
		return wait("%s should lead but cannot take over: %s", node(r), s.obstacle(r)), true
	}
	return Step{Transfer: id(r), Reason: fmt.Sprintf("transfer leadership to %s", node(r))}, true
}

// nextVoterToRemove returns the unwanted voter to remove next, or nil. Voters that are down come first, then those of
// the given kind. Among these, the nearest to the successor come first, and otherwise the leader is the last.
func (s *state) nextVoterToRemove(kind metapb.ReplicaKind, successor base.NodeID) *metapb.Replica {
	var best *metapb.Replica
	rank := func(r *metapb.Replica) int {
		switch {
		case !s.alive(r):
			return 0
		case r.Kind != kind:
			return 2
		}
		return 1
	}
	precedes := func(a, b *metapb.Replica) bool {
		order := cmp.Or(cmp.Compare(rank(a), rank(b)),
			cmp.Compare(s.sharedTiers(node(b), successor), s.sharedTiers(node(a), successor)))
		return order < 0 || order == 0 && b.Kind == kind && id(b) == s.observed.Leader
	}
	for _, r := range s.desc.Replicas {
		if r.Role == voter && !s.wanted(r) && (best == nil || precedes(r, best)) {
			best = r
		}
	}
	return best
}

// sharedTiers returns the number of locality tiers, from the outermost, in which two nodes agree.
func (s *state) sharedTiers(a, b base.NodeID) (n int) {
	if s.observed.Locality == nil {
		return 0
	}
	x, y := s.observed.Locality(a), s.observed.Locality(b)
	for n < min(len(x), len(y)) && x[n].Key == y[n].Key && x[n].Value == y[n].Value {
		n++
	}
	return n
}

// moveLeader transfers leadership to another voter. It prefers the goal's leader, then the goal's voters, and then the
// voter with the longest log.
func (s *state) moveLeader(reason string) Step {
	var best, unfit *metapb.Replica
	rank := func(r *metapb.Replica) uint64 { // no log is longer than 1<<62, so wanted voters come first
		switch {
		case node(r) == s.goal.Leader:
			return 1 << 63
		case s.wanted(r):
			return s.progress(r).Match + 1<<62
		}
		return s.progress(r).Match
	}
	for _, r := range s.desc.Replicas {
		inNew, _ := desc.Votes(r.Role)
		switch {
		case !inNew || r.Kind == desc.Witness || id(r) == s.observed.Leader || !s.caughtUp(r):
		case s.obstacle(r) != "":
			unfit = r
		case best == nil || rank(r) > rank(best):
			best = r
		}
	}
	if best == nil && unfit != nil {
		return wait("%s, but %s cannot take over: %s", reason, node(unfit), s.obstacle(unfit))
	}
	if best == nil {
		return wait("%s, but no other voter is up to date", reason)
	}
	return Step{Transfer: id(best), Reason: fmt.Sprintf("%s: transfer leadership to %s", reason, node(best))}
}

func (s *state) voterCount() (n int) {
	for _, r := range s.desc.Replicas {
		if r.Role == voter {
			n++
		}
	}
	return n
}

func (s *state) wanted(r *metapb.Replica) bool { return s.goal.wants(r) }
func (s *state) down(r *metapb.Replica) bool   { return slices.Contains(s.observed.Down, node(r)) }

func (s *state) progress(r *metapb.Replica) raftgroup.Progress {
	for _, p := range s.observed.Progress {
		if p.Replica == id(r) {
			return p
		}
	}
	return raftgroup.Progress{}
}

// alive reports whether the replica takes part in the group, as far as the leader can see.
func (s *state) alive(r *metapb.Replica) bool {
	return id(r) == s.observed.Leader || !s.down(r) && s.progress(r).Recent
}

// caughtUp reports whether the replica could vote or lead without delaying the range.
func (s *state) caughtUp(r *metapb.Replica) bool {
	return s.hasRaftLog(r) && !slices.Contains(s.observed.Lagging, id(r)) && !s.isOutOfSync(r)
}

// hasRaftLog is like caughtUp, but ignores the data of a shard.
func (s *state) hasRaftLog(r *metapb.Replica) bool {
	p := s.progress(r)
	return s.alive(r) && p.State == "replicate" && p.Match+CaughtUpEntries >= s.observed.Last
}

func id(r *metapb.Replica) base.ReplicaID { return base.ReplicaID(r.ReplicaId) }
func node(r *metapb.Replica) base.NodeID  { return base.NodeID(r.NodeId) }

func wait(reason string, args ...any) Step { return Step{Reason: fmt.Sprintf(reason, args...)} }

// propose returns a function that turns the results of a desc step, such as desc.AddLearner, into a Step. If desc
// rejects the step, for example because the range has too many replicas, the Step waits.
func propose(reason string, args ...any) func(*metapb.RangeDescriptor, error) Step {
	return func(next *metapb.RangeDescriptor, err error) Step {
		if err != nil {
			return wait("%s, but %v", fmt.Sprintf(reason, args...), err)
		}
		return Step{Propose: next, Reason: fmt.Sprintf(reason, args...)}
	}
}

// LaggingNodes returns the nodes, ascending, whose replica is down or too far behind to vote.
func LaggingNodes(d *metapb.RangeDescriptor, o Observed) (nodes []base.NodeID) {
	s := state{desc: d, observed: o}
	for _, r := range d.GetReplicas() {
		if !s.caughtUp(r) && id(r) != o.Leader {
			nodes = append(nodes, node(r))
		}
	}
	slices.Sort(nodes)
	return nodes
}

// DeclinedNodes returns the nodes, ascending, whose replica has an obstacle to taking over.
func DeclinedNodes(d *metapb.RangeDescriptor, o Observed) (nodes []base.NodeID) {
	for _, r := range d.GetReplicas() {
		if r.Kind == desc.Copy && o.Obstacles[id(r)] != "" {
			nodes = append(nodes, node(r))
		}
	}
	slices.Sort(nodes)
	return nodes
}
