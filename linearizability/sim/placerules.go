package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/scheduler"
)

// This file checks the invariants of placement. No scheduler leaves a range without a quorum of live voters. Without
// faults, ranges get the replicas that the policy requires, and moves end. A replica does not return to a node that it
// has just left unless something has changed.

// placementHistory records scheduling decisions and their effects.
type placementHistory struct {
	reserved   map[rangeNode]time.Duration // when a node last granted a reservation
	decisions  map[decisionID]cause
	changes    map[string]cause      // cause of each descriptor change, by formatted descriptor
	removals   map[rangeNode]removal // last removal of a voter from a node
	returns    map[base.RangeID]int  // number of unjustified returns of voters since lastChange
	lastChange time.Duration         // lastPlacementChange when returns was reset
	decider    *scheduler.Scheduler  // made the last decision
	// lastUpset is when the balance was last upset: by a decision with a higher priority than balancing, or by the end
	// of an earlier scheduler's move, of which the index may have shown only the learner.
	lastUpset time.Duration
}

type rangeNode struct {
	id   base.RangeID
	node base.NodeID
}

type decisionID struct{ scheduler, seq uint64 }

// cause is the scheduler behind a change (nil if unknown), and the state at the time of its decision.
type cause struct {
	scheduler   *scheduler.Scheduler
	decidedAt   time.Duration
	lastChange  time.Duration // value of world.lastPlacementChange at the decision
	balances    bool          // the goal of the decision is balance
	lastUpset   time.Duration // value of placementHistory.lastUpset at the decision
	unreachable []base.NodeID // nodes with unreachable replicas
}

// newCause returns the cause for a decision that a scheduler has just made.
func (w *world) newCause(by *scheduler.Scheduler, id base.RangeID, goal allocator.Goal) cause {
	c := cause{
		scheduler:  by,
		decidedAt:  w.now,
		lastChange: w.lastPlacementChange(),
		balances:   goal >= allocator.GoalBalance,
		lastUpset:  w.placements.lastUpset,
	}
	w.placements.decider = by
	if !c.balances {
		w.placements.lastUpset = w.now
	}
	for _, r := range w.rules.tiling.committed[id].GetReplicas() {
		if n := base.NodeID(r.NodeId); !w.hasLiveReplica(w.rules.tiling.committed[id], n) {
			c.unreachable = append(c.unreachable, n)
		}
	}
	return c
}

// justifiesReturn reports whether a voter may return to node n. c is the cause of its removal from n, and returnCause
// is the cause of its return.
func (c *cause) justifiesReturn(returnCause *cause, n base.NodeID) bool {
	return c.lastChange != returnCause.lastChange || // a node, an operation or the set of ranges has changed
		c.lastChange == c.decidedAt || // a change coincided with the decision, and may have followed it
		slices.Contains(c.unreachable, n) || // the node was unreachable
		returnCause.balances && returnCause.lastUpset > c.decidedAt // another move has upset the balance
}

type removal struct {
	removedAt time.Duration
	cause
}

func newPlacementHistory() placementHistory {
	return placementHistory{
		reserved:  make(map[rangeNode]time.Duration),
		decisions: make(map[decisionID]cause),
		changes:   make(map[string]cause),
		removals:  make(map[rangeNode]removal),
		returns:   make(map[base.RangeID]int),
	}
}

// downNoticeTime is the time after which the leader of every range must know that a node is down or isolated. Until
// then, a replica change may still assume that the node is alive.
const downNoticeTime = 2*keepaliveTimeout + controllerInterval

// returnWindow is the time in which a voter must not return to a node unless lastPlacementChange differs between the
// two decisions. A new scheduler does not know the moves of the previous one, so one return is allowed.
const returnWindow = 30 * time.Second

// lastPlacementChange returns the time of the last change to nodes, operations, merges or the set of ranges.
func (w *world) lastPlacementChange() time.Duration {
	at := w.system.lastChange
	for _, b := range w.mergeGoals {
		if b.until <= w.now { // schedulers may move the range again
			at = max(at, b.until)
		}
	}
	return at
}

// checkReplicaChange checks a committed replica change.
func (r *rules) checkReplicaChange(old, updated *metapb.RangeDescriptor) {
	w := r.world
	if desc.SameNodes(old, updated) && !desc.Joint(old) && !desc.Joint(updated) {
		return
	}
	w.count("replica changes checked for quorum")
	if w.hasLiveQuorum(old) && !w.hasLiveQuorum(updated) {
		w.violate("replica changes keep a quorum", "%s had a quorum of live voters, but %s does not",
			desc.Format(old), desc.Format(updated))
	}
	if w.system == nil { // no schedulers
		return
	}
	r.checkReserved(old, updated)
	// A merge moves replicas without a decision, and changes the load of nodes.
	if id := base.RangeID(updated.RangeId); w.movedForMerge(id) {
		w.system.lastChange = w.now
	} else {
		w.checkReturns(id, old, updated)
	}
}

// checkReturns checks that no voter returns to a node without a reason.
func (w *world) checkReturns(id base.RangeID, old, updated *metapb.RangeDescriptor) {
	s := &w.placements
	if lastChange := w.lastPlacementChange(); s.lastChange != lastChange {
		s.lastChange, s.returns = lastChange, make(map[base.RangeID]int)
	}
	why, known := s.changes[desc.Format(updated)]
	if !known {
		why.lastChange = w.lastPlacementChange()
	}
	before, after := change.Voters(old), change.Voters(updated)
	if by := s.changes[desc.Format(old)].scheduler; desc.Joint(old) && by != nil && by != s.decider {
		s.lastUpset = w.now
	}
	for _, n := range before {
		if !slices.Contains(after, n) {
			s.removals[rangeNode{id, n}] = removal{w.now, why}
		}
	}
	for _, n := range after {
		if slices.Contains(before, n) {
			continue
		}
		d, ok := s.removals[rangeNode{id, n}]
		if !ok || w.now-d.removedAt >= returnWindow {
			continue
		}
		w.count("voters returned")
		if d.justifiesReturn(&why, n) {
			w.count("voters returned for a reason")
			continue
		}
		s.returns[id]++
		if s.returns[id] > 1 || d.scheduler == why.scheduler {
			w.violate("no ping-pong", "%s: a voter returned to %s after %s, without a change that justifies it",
				desc.Format(updated), n, w.now-d.removedAt)
		}
	}
}

// trackedAssignment is an assignment that the leader of a range executes.
type trackedAssignment struct {
	scheduler, seq     uint64
	expectedGeneration uint64          // generation for which the decision was made
	deadline           base.Instant    // by the leader's clock; renewed by repeated assignments
	generations        map[uint64]bool // expectedGeneration, and those that the steps may have produced
}

// track records an assignment that a leader has accepted.
func (g *placement) track(id base.RangeID, m *kvpb.Assignment) {
	f := g.tracked[id]
	if m.Withdraw {
		if f != nil && f.scheduler == m.Scheduler && f.seq <= m.Seq {
			f.deadline = 0
		}
		return
	}
	if f == nil || f.scheduler != m.Scheduler || f.seq != m.Seq || f.expectedGeneration != m.ExpectedGeneration {
		f = &trackedAssignment{
			scheduler:          m.Scheduler,
			seq:                m.Seq,
			expectedGeneration: m.ExpectedGeneration,
			generations:        map[uint64]bool{m.ExpectedGeneration: true},
		}
		g.tracked[id] = f
	}
	f.deadline = g.process.store.Now().Add(time.Duration(m.TimeoutMicros) * time.Microsecond)
}

// checkStep checks that a leader changes replicas only before the deadline of its assignment. The descriptor must have
// the generation that the assignment expects, or one that the assignment's own steps produced.
func (g *placement) checkStep(d *metapb.RangeDescriptor, step change.Step) {
	id := base.RangeID(d.RangeId)
	w, f := g.process.node.world, g.tracked[id]
	if step.Propose == nil {
		return
	}
	if desc.Joint(d) { // a leader may leave a joint configuration even without a valid assignment
		if f != nil && f.generations[d.Generation] {
			f.generations[step.Propose.Generation] = true
		}
		return
	}
	w.count("replica changes checked for an assignment")
	if now := g.process.store.Now(); f == nil || now >= f.deadline || !f.generations[d.Generation] {
		w.violate("assignments expire", "%s: replica change (%s) at %d for an expired assignment: %+v",
			g.process.node.id, step.Reason, now, f)
		return
	}
	for _, rep := range step.Propose.Replicas {
		n := base.NodeID(rep.NodeId)
		at, ok := w.placements.reserved[rangeNode{id, n}]
		if desc.ReplicaOn(d, n) == nil && ok && w.now-at > reservationWindow && !w.movedForMerge(id) {
			w.violate("replicas are reserved", "%s adds a replica to %s %s after its reservation",
				desc.Format(d), n, w.now-at)
		}
	}
	f.generations[step.Propose.Generation] = true
	if why, ok := w.placements.decisions[decisionID{f.scheduler, f.seq}]; ok {
		w.placements.changes[desc.Format(step.Propose)] = why
	}
}

// reservationWindow is the time after a reservation in which a leader may propose the replica. The assignment may
// outlive the reservation.
const reservationWindow = scheduler.ReserveTimeout + change.AssignTimeout

// checkReserved checks that a node has granted a reservation for each replica added to it. Merges need no reservations.
// The age of the reservation is checked at the proposal, by checkStep, because the entry may commit at any later time,
// under another leader.
func (r *rules) checkReserved(old, updated *metapb.RangeDescriptor) {
	w := r.world
	id := base.RangeID(updated.RangeId)
	if w.movedForMerge(id) || updated.Generation != old.Generation+1 {
		return
	}
	for _, rep := range updated.Replicas {
		n := base.NodeID(rep.NodeId)
		if desc.ReplicaOn(old, n) != nil {
			continue
		}
		w.count("added replicas checked for a reservation")
		if _, ok := w.placements.reserved[rangeNode{id, n}]; !ok {
			w.violate("replicas are reserved", "%s: replica added to %s without a reservation", desc.Format(updated), n)
		}
	}
}

// movedForMerge reports whether a merge determines the placement of a range, or did so recently.
func (w *world) movedForMerge(id base.RangeID) bool {
	a, ok := w.mergeGoals[id]
	return ok && w.now < a.until+reservationWindow+base.RequestTimeout
}

// hasLiveQuorum reports whether a range has a quorum of live voters.
func (w *world) hasLiveQuorum(d *metapb.RangeDescriptor) bool {
	return hasQuorum(d, func(n base.NodeID) bool { return w.hasLiveReplica(d, n) })
}

// hasQuorum reports whether the voters for which counts returns true are a majority. In a joint configuration, they
// must be a majority of both the old and the new voters.
func hasQuorum(d *metapb.RangeDescriptor, counts func(base.NodeID) bool) bool {
	var all, up [2]int
	for _, rep := range d.Replicas {
		inNew, inOld := desc.Votes(rep.Role)
		for half, in := range []bool{inNew, inOld} {
			if in {
				all[half]++
				if counts(base.NodeID(rep.NodeId)) {
					up[half]++
				}
			}
		}
	}
	return 2*up[0] > all[0] && 2*up[1] > all[1]
}

// hasLiveReplica reports whether a node is up with an initialized replica, or was so recently.
func (w *world) hasLiveReplica(d *metapb.RangeDescriptor, id base.NodeID) bool {
	n := w.node(id)
	if n == nil {
		return false
	}
	if n.process == nil {
		return n.diedAt > 0 && w.now-n.diedAt < downNoticeTime
	}
	return n.process.store.View(base.RangeID(d.RangeId)) != nil
}

// recoveryLimit returns the time limit for convergence. Runs with schedulers get longer, because a scheduler limits the
// concurrent moves per node, and waits before it retries a range whose move was canceled.
func (w *world) recoveryLimit() time.Duration {
	if w.system != nil {
		return recoverLimit + 3*scheduler.NoProgressTimeout
	}
	return recoverLimit
}

// policyViolation describes how the replicas of a range violate the placement policy. It returns "" if they comply.
func (w *world) policyViolation(r *rangeInfo, d *metapb.RangeDescriptor) string {
	policy := scheduler.Policies(w.system.policy)
	active, excluded := 0, 0 // number of active nodes, and of those that a constraint excludes
	for _, rec := range w.system.records {
		if rec.State == metapb.NodeState_NODE_STATE_ACTIVE {
			active++
			if forbidden(&policy, r.keyspace, rec) {
				excluded++
			}
		}
	}
	want := policy.Default.Replicas
	if own, ok := policy.Keyspaces[r.keyspace]; ok {
		want = own.Replicas
		if active < want {
			want = min(active, max(own.AtLeast, active-1+active%2))
		}
	}
	voters := change.Voters(d)
	want = min(want, active)
	if len(voters) < want || len(voters) != len(d.Replicas) {
		return fmt.Sprintf("got %[2]s, want %[1]d voters", want, desc.Format(d))
	}
	for _, n := range voters {
		if rec := w.system.record(n); rec == nil || liveness.IsFinal(rec.State) ||
			rec.State == metapb.NodeState_NODE_STATE_FAILED || rec.State == metapb.NodeState_NODE_STATE_LEAVING {
			return fmt.Sprintf("%s must not hold a replica: %s", n, desc.Format(d))
		}
		if active-excluded >= want && forbidden(&policy, r.keyspace, w.system.record(n)) {
			return fmt.Sprintf("a constraint forbids the replica on %s: %s", n, desc.Format(d))
		}
	}
	return ""
}

// forbidden reports whether a constraint excludes a keyspace from a node.
func forbidden(p *allocator.Policy, ks base.KeyspaceID, rec *metapb.NodeRecord) bool {
	for _, c := range p.Keyspaces[ks].Constraints {
		for _, t := range rec.Locality {
			if c.Kind == allocator.Forbidden && c.Key == t.Key && c.Value == t.Value {
				return true
			}
		}
	}
	return false
}

// whyNotConverged describes the first node, operation or decision that is not final. It returns "" if there is none.
func (s *systemTable) whyNotConverged() string {
	w := s.world
	for _, rec := range s.records {
		n := w.node(base.NodeID(rec.NodeId))
		switch {
		case rec.State == metapb.NodeState_NODE_STATE_SUSPECT || rec.State == metapb.NodeState_NODE_STATE_FAILED ||
			rec.State == metapb.NodeState_NODE_STATE_LEAVING:
			return fmt.Sprintf("%s is %s: %s", n.id, liveness.StateName(rec.State), rec.Reason)
		case n.process == nil:
			return fmt.Sprintf("%s is down", n.id)
		case !liveness.IsFinal(rec.State) && !n.process.membership.serves():
			return fmt.Sprintf("%s is fenced", n.id)
		}
	}
	if ops := s.runningOperations(); len(ops) > 0 {
		return fmt.Sprintf("operation is running: %v", ops[0])
	}
	l := w.leader(w.indexRange)
	if l == nil || l.process.placement.scheduler == nil {
		return "no scheduler is running"
	}
	d := l.process.placement.scheduler
	if pending := d.Pending(); len(pending) > 0 {
		return fmt.Sprintf("%s has a pending decision: %v %s",
			pending[0].Range, pending[0].Decision, pending[0].Waiting)
	}
	if at := d.IdleSince(); at == 0 || l.process.store.Now().Sub(at) < 3*scheduler.DecideInterval {
		return "the scheduler is not idle yet"
	}
	return ""
}

// removeEmptyNodes removes the decommissioned nodes that have no replicas left. Like meta/operation, it first waits
// until earlier decisions of the scheduler, which could still add a replica, have ended.
func (s *systemTable) removeEmptyNodes() {
	for _, rec := range s.records {
		id, since := base.NodeID(rec.NodeId), time.Duration(rec.SinceUnixMicros)*time.Microsecond
		if rec.State == metapb.NodeState_NODE_STATE_LEAVING &&
			s.world.now >= since+operation.SettleTime && s.replicasOn(id) == 0 {
			if err := s.applyEvent(id, liveness.Left, "no replicas left"); err != nil {
				s.world.violate("members", "%s: %v", id, err)
			}
		}
	}
}
