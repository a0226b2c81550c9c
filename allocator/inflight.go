package allocator

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// The snapshot accounts for a decision in flight as if it were complete: the range counts for the loads of its future
// nodes. Otherwise, the next decisions would all choose the same empty node. The decision also counts against the move
// limits of the nodes involved. After End, the range counts for the nodes in its descriptor again.

// Begin records that a decision is being carried out. It does nothing if the range is unknown, or already has a
// decision in flight.
func (s *Snapshot) Begin(d Decision) {
	at, ok := s.byRange[d.Range]
	if !ok || s.entries[at].flags&isInFlight != 0 {
		return
	}
	e := &s.entries[at]
	x := s.effectOf(e, &d)
	s.dequeue(at)
	s.begin(at, inFlight{decision: d, effect: x, unreported: e.newcomers(&x)})
	if d.Goal == GoalBalance {
		s.balanceMoves++
		e.lastBalanceMove, e.movedFrom = s.balanceMoves, x.removes.slots[0]
	}
}

// Replicas returns the replicas of the range after the decision, or nil if they do not change.
func (d *Decision) Replicas() (replicas []Replica) {
	for _, n := range d.Voters {
		replicas = append(replicas, Replica{Node: n, Kind: d.KindOn(n)})
	}
	for _, n := range d.Observers {
		replicas = append(replicas, Replica{Node: n, Role: Learner, Kind: Observer})
	}
	return replicas
}

// KindOn returns the kind of a node's replica after the decision.
func (d *Decision) KindOn(n base.NodeID) Kind {
	switch {
	case slices.Contains(d.Witnesses, n):
		return Witness
	case slices.Contains(d.Observers, n):
		return Observer
	}
	return Copy
}

// BytesFor returns the amount of data to copy to one of the nodes in Adds.
func (d *Decision) BytesFor(n base.NodeID) int64 {
	if d.KindOn(n) == Witness {
		return 0
	}
	return d.Bytes
}

func (s *Snapshot) effectOf(e *entry, d *Decision) effect {
	x := effect{leader: e.leader}
	for _, id := range d.Adds {
		x.adds.add(s.slotOf(id))
	}
	for _, id := range d.Removes {
		at, kind := s.slotOf(id), Copy
		if r := e.replicaOn(at); r != nil {
			kind = r.kind
		}
		x.removes.addAs(at, kind)
	}
	if d.Voters == nil {
		for _, r := range e.replicas[:e.numReplicas] {
			x.voters.addAs(r.node, r.kind)
		}
	}
	for _, r := range d.Replicas() {
		x.voters.addAs(s.slotOf(r.Node), r.Kind)
	}
	if d.Leader != 0 {
		x.leader = s.slotOf(d.Leader)
	} else if x.leader != none && !x.voters.has(x.leader) {
		x.leader = none
	}
	return x
}

// recentlyBalanced reports whether balancing has moved the range, and has made fewer than Len()/8 moves since.
func (s *Snapshot) recentlyBalanced(e *entry) bool {
	return e.lastBalanceMove != 0 && s.balanceMoves-e.lastBalanceMove < uint32(len(s.byRange)/8)
}

// End records that a decision was completed, refused or abandoned. If the range has changed, call Put first, because
// the loads of the nodes are computed from its stored replicas again.
func (s *Snapshot) End(id base.RangeID) {
	if at, ok := s.byRange[id]; ok && s.entries[at].flags&isInFlight != 0 {
		s.settle(at)
		s.retryParked = s.retryParked || s.inFlight[at].effect.adds.size+s.inFlight[at].effect.removes.size > 0
		s.end(at)
		s.markDirty(at)
	}
}

// MarkUncertain records that a decision was abandoned but may still take effect. Until End, nothing is decided for the
// range, and nothing is balanced anywhere: balancing depends on what each node will hold.
func (s *Snapshot) MarkUncertain(id base.RangeID) {
	if at, ok := s.byRange[id]; ok && s.entries[at].flags&isInFlight != 0 && !s.inFlight[at].uncertain {
		u := s.inFlight[at]
		u.uncertain = true
		s.inFlight[at] = u
		s.uncertain++
	}
}

func (s *Snapshot) begin(at row, u inFlight) {
	s.updateNodeSums(at, -1)
	s.inFlight[at] = u
	s.entries[at].flags |= isInFlight
	s.updateNodeSums(at, +1)
	s.countMoves(&u, 1)
}

func (s *Snapshot) end(at row) {
	u := s.inFlight[at]
	if u.uncertain {
		s.uncertain--
	}
	s.countMoves(&u, -1)
	s.updateNodeSums(at, -1)
	delete(s.inFlight, at)
	s.entries[at].flags &^= isInFlight
	s.updateNodeSums(at, +1)
}

// countMoves adds (sign 1) or subtracts (sign -1) the decision's moves. A removal by GoalJoint only cleans up after an
// earlier change, and does not count as a move.
func (s *Snapshot) countMoves(u *inFlight, sign int) {
	x := &u.effect
	if x.adds.size == 0 && (x.removes.size == 0 || u.decision.Goal == GoalJoint) {
		return
	}
	s.moves += sign * max(x.adds.size, x.removes.size)
	for _, n := range x.adds.slice() {
		s.nodes[n].moves += sign * u.decision.moveCost()
	}
	for _, n := range x.removes.slice() {
		s.nodes[n].moves += sign * u.decision.moveCost()
	}
	if u.decision.Source != 0 {
		source := s.slotOf(u.decision.Source)
		s.nodes[source].sending += sign
	}
}

// moveCost returns how much the decision counts towards the limit of each of its nodes. A full move costs SmallMoves.
func (d *Decision) moveCost() int {
	if d.Small {
		return 1
	}
	return SmallMoves
}

// bucketOf returns the index of a goal's work queue in Snapshot.pending. Each goal has two buckets, and serves the
// urgent one first. A range is urgent if one more failure would stop it, or if it is a system range, on which all
// others depend. This is unrelated to isUrgent, which applies to whole goals.
func bucketOf(g Goal, urgent bool) uint8 {
	if urgent {
		return uint8(2 * g)
	}
	return uint8(2*g + 1)
}

const (
	numGoals   = int(GoalObserver) + 1
	numBuckets = 2 * numGoals
)

// enqueue moves the range into the bucket.
func (s *Snapshot) enqueue(at row, bucket uint8) {
	e := &s.entries[at]
	if e.bucket == bucket {
		return
	}
	s.dequeue(at)
	e.bucket, e.pendingAt = bucket, int32(len(s.pending[bucket]))
	s.pending[bucket] = append(s.pending[bucket], at)
}

func (s *Snapshot) dequeue(at row) {
	e := &s.entries[at]
	if e.bucket == 0 {
		return
	}
	s.setReason(at, GoalNone, reasonNone)
	list := s.pending[e.bucket]
	last := list[len(list)-1]
	list[e.pendingAt] = last
	s.entries[last].pendingAt = e.pendingAt
	s.pending[e.bucket] = list[:len(list)-1]
	e.bucket = 0
}

// setReason records which goal is blocked for the range, and why.
func (s *Snapshot) setReason(at row, g Goal, why reason) {
	e := &s.entries[at]
	if e.goal == g && e.reason == why {
		return
	}
	if e.bucket == parkedBucket {
		s.parked[e.goal]--
		s.parked[g]++
	}
	if e.reason != reasonNone {
		s.blocked[e.goal][e.reason].count--
		s.blocked[e.goal][e.reason].ids ^= e.id
	}
	e.goal, e.reason = g, why
	s.tally.markRange(at)
	if why != reasonNone {
		s.blocked[g][why].count++
		s.blocked[g][why].ids ^= e.id
	}
}

// blockedRanges counts the ranges that are blocked for the same goal and reason.
type blockedRanges struct {
	count int
	ids   base.RangeID // the XOR of their IDs: with a count of 1, the ID of that range
}
