package change

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// Assignment is the goal that a scheduler has given to the leader of a range: where the replicas and the leadership
// should be. A node has an Assignment for each range that it leads. It is not stored, and reads no clock.
//
// An assignment is valid while the range has the descriptor for which the assignment was made, or a descriptor that the
// assignment's own steps produced. Any other change (a split, a merge, another scheduler's step) ends it, and the
// scheduler decides again. An assignment also expires unless it is renewed. A newer assignment from the same scheduler
// replaces it, but another scheduler is refused until it is done or has expired. Without an assignment, the only step
// that the leader takes is to leave a joint configuration.
//
// A scheduler withdraws an assignment when it abandons the move. The leader then takes no further step, but undoes
// nothing: a proposed step may still commit, a joint configuration is completed, and a learner stays until a new
// decision. The leader remembers the withdrawal, to reject delayed copies of the assignment.
type Assignment struct {
	scheduler, seq uint64
	goal           Goal
	generation     uint64                  // the descriptor generation at which the assignment is valid
	replicas       []*metapb.Replica       // the replicas at that generation
	proposed       *metapb.RangeDescriptor // the descriptor that the last step proposed
	expiry         base.Instant
	active         bool
	done           bool
	lastStep       string // the last step taken
	waitingFor     string // what the next step waits for
	withdrawn      withdrawal
}

// withdrawal records that a scheduler has withdrawn its assignments up to seq. It is kept for as long as delayed copies
// of them may arrive.
type withdrawal struct {
	scheduler, seq uint64
	expiry         base.Instant
}

// Assign accepts, renews or withdraws an assignment. d is the descriptor as applied here. Assign returns the reason why
// it refuses the assignment, or "".
func (a *Assignment) Assign(m *kvpb.Assignment, d *metapb.RangeDescriptor, now base.Instant) (refused string) {
	a.expireIfInvalid(d, now)
	if m.Withdraw {
		a.withdraw(m, now)
		return ""
	}
	same := a.active && a.scheduler == m.Scheduler && a.seq == m.Seq
	switch w := a.withdrawn; {
	case w.scheduler == m.Scheduler && w.seq >= m.Seq && now < w.expiry:
		return fmt.Sprintf("stale: withdrawn by %s", base.NodeID(m.Scheduler))
	case same:
		a.expiry = now.Add(Timeout(m.TimeoutMicros))
		return ""
	case a.active && a.scheduler == m.Scheduler && a.seq > m.Seq:
		return fmt.Sprintf("stale: %s has sent a newer assignment", base.NodeID(m.Scheduler))
	case a.active && a.scheduler != m.Scheduler && !a.done:
		return fmt.Sprintf("the range follows an assignment of %s", base.NodeID(a.scheduler))
	case m.ExpectedGeneration < desc.GenerationIgnoringFloor(d) || m.ExpectedGeneration > d.Generation:
		return fmt.Sprintf("stale: made for generation %d, the range is at %d", m.ExpectedGeneration, d.Generation)
	}
	*a = Assignment{
		scheduler:  m.Scheduler,
		seq:        m.Seq,
		generation: d.Generation,
		replicas:   d.Replicas,
		expiry:     now.Add(Timeout(m.TimeoutMicros)),
		active:     true,
		withdrawn:  a.withdrawn,
	}
	a.goal = Goal{
		Voters:    sortedNodes(m.Voters),
		Witnesses: sortedNodes(m.Witnesses),
		Observers: sortedNodes(m.Observers),
		Leader:    base.NodeID(m.Leader),
		NeedsFit:  m.NeedsFit,
	}
	a.goal.Awaited = a.goal.FilledInPlace(d)
	return ""
}

// withdraw ends the current assignment if it comes from m's scheduler and is not newer than m.
func (a *Assignment) withdraw(m *kvpb.Assignment, now base.Instant) {
	if a.scheduler == m.Scheduler && a.seq <= m.Seq {
		a.active = false
	}
	if w := a.withdrawn; w.scheduler == m.Scheduler && w.seq > m.Seq && now < w.expiry {
		return
	}
	a.withdrawn = withdrawal{m.Scheduler, m.Seq, now.Add(AssignTimeout + SchedulerRequestTimeout)}
}

// Next returns the next step towards the assigned goal, or done if no step remains. Without an assignment, it only
// leaves a joint configuration. The caller need not report the outcome of the step: the descriptor will show it.
func (a *Assignment) Next(d *metapb.RangeDescriptor, o Observed, now base.Instant) (step Step, done bool) {
	a.expireIfInvalid(d, now)
	if !a.active {
		return LeaveJoint(d, o)
	}
	goal := a.goal
	if len(goal.Voters) == 0 {
		goal = GoalOf(d)
		goal.Leader = a.goal.Leader
	}
	step, a.done = Next(d, o, goal)
	switch {
	case a.done:
		a.waitingFor = ""
	case step.Propose != nil:
		a.lastStep, a.waitingFor, a.proposed = step.Reason, "", step.Propose
	case step.Transfer != 0:
		a.lastStep, a.waitingFor = step.Reason, ""
	default:
		a.waitingFor = step.Reason
	}
	return step, a.done
}

// Active reports whether an assignment is in effect.
func (a *Assignment) Active(d *metapb.RangeDescriptor, now base.Instant) bool {
	a.expireIfInvalid(d, now)
	return a.active
}

// Ended reports whether the Assignment can be discarded: it is inactive, and its last withdrawal has expired.
func (a *Assignment) Ended(d *metapb.RangeDescriptor, now base.Instant) bool {
	return !a.Active(d, now) && now >= a.withdrawn.expiry
}

// Response returns the response to m. refused is the result of Assign. The caller adds the progress of snapshots.
func (a *Assignment) Response(
	m *kvpb.Assignment, d *metapb.RangeDescriptor, refused string, now base.Instant,
) *kvpb.AssignResponse {
	resp := &kvpb.AssignResponse{Refused: refused, Descriptor_: d}
	switch {
	case refused != "":
	case !m.Withdraw:
		resp.Done, resp.Doing, resp.Waiting = a.done, a.lastStep, a.waitingFor
	case a.active || a.isStable(d, now):
		// An assignment that is still active after the withdrawal is newer, or belongs to another scheduler.
		resp.Withdrawn = true
	default:
		resp.Waiting = "a step is in flight"
	}
	return resp
}

// isStable reports whether the range stays as it is without an assignment: no proposed step is in flight, and there is
// no joint configuration to leave. A step that may have been lost counts as in flight until its assignment would have
// expired.
func (a *Assignment) isStable(d *metapb.RangeDescriptor, now base.Instant) bool {
	return !desc.Joint(d) && (now >= a.expiry || a.proposed.GetGeneration() <= d.Generation)
}

// expireIfInvalid ends an assignment that is no longer valid.
func (a *Assignment) expireIfInvalid(d *metapb.RangeDescriptor, now base.Instant) {
	if !a.active {
		return
	}
	switch {
	case now >= a.expiry:
		a.active = false
	case d.Generation == a.generation:
	case a.proposed != nil && proto.Equal(a.proposed, d):
		a.generation, a.replicas, a.done = d.Generation, d.Replicas, false
	case desc.GenerationIgnoringFloor(d) <= a.generation && a.generation < d.Generation:
		a.generation = d.Generation
	case desc.GenerationIgnoringFloor(d) == a.proposed.GetGeneration() && d.Generation > a.proposed.GetGeneration() &&
		sameMembers(a.proposed.GetReplicas(), d):
		a.generation, a.replicas, a.done = d.Generation, d.Replicas, false // a new floor has followed the step
	case desc.HasInSyncSet(d) && (sameMembers(a.replicas, d) || sameMembers(a.proposed.GetReplicas(), d)):
		a.generation, a.replicas = d.Generation, d.Replicas // the leader changes the in-sync set during a move
	case d.ShardLeader.GetClosed() && sameMembers(a.replicas, d):
		a.generation = d.Generation // the hand-over of a shard closes its epoch first
	default:
		a.active = false
	}
}

// sameMembers reports whether a descriptor has these replicas, apart from the states that a shard's leader maintains.
func sameMembers(replicas []*metapb.Replica, d *metapb.RangeDescriptor) bool {
	return slices.EqualFunc(replicas, d.Replicas, func(x, y *metapb.Replica) bool {
		return x.ReplicaId == y.ReplicaId && x.NodeId == y.NodeId && x.Role == y.Role && x.Kind == y.Kind
	})
}

// Voters returns the nodes of the voters in ascending order. In a joint configuration, these are the new voters.
func Voters(d *metapb.RangeDescriptor) (nodes []base.NodeID) {
	for _, r := range d.GetReplicas() {
		if inNew, _ := desc.Votes(r.Role); inNew {
			nodes = append(nodes, node(r))
		}
	}
	slices.Sort(nodes)
	return nodes
}

// Timeout converts a timeout of a request. It is at most an hour, so that it cannot overflow.
func Timeout(micros uint64) time.Duration {
	return time.Duration(min(micros, uint64(time.Hour/time.Microsecond))) * time.Microsecond
}
