package allocator

import "github.com/cairndb/cairn/internal/base"

// Decisions in flight count as done. All loads include the range at its new place, and the nodes involved have one more
// move. So the next decision does not choose the same empty node again. End makes the stored descriptor count again.

// Begin records that a decision is being carried out. It does nothing if the range is unknown or has one already.
func (s *Snapshot) Begin(d Decision) {
	at, ok := s.byRange[d.Range]
	if !ok || s.entries[at].flags&isInFlight != 0 {
		return
	}
	x := effect{leader: s.entries[at].leader}
	for _, id := range d.Adds {
		x.adds.add(s.slotOf(id))
	}
	for _, id := range d.Removes {
		x.removes.add(s.slotOf(id))
	}
	e := &s.entries[at]
	if d.Voters == nil {
		for i := range e.n {
			x.voters.add(e.replicas[i].node)
		}
	}
	for _, id := range d.Voters {
		x.voters.add(s.slotOf(id))
	}
	if d.Leader != 0 {
		x.leader = s.slotOf(d.Leader)
	} else if x.leader != none && !x.voters.has(x.leader) {
		x.leader = none
	}
	s.unpend(at)
	s.begin(at, inFlight{decision: d, effect: x})
	if d.Goal == GoalBalance {
		s.balanced++
		e.balanced, e.left = s.balanced, x.removes.at[0]
	}
}

// recent reports whether the range was moved for balance, and fewer than an eighth of all ranges have been since.
func (s *Snapshot) recent(e *entry) bool {
	return e.balanced != 0 && s.balanced-e.balanced < uint32(len(s.byRange)/8)
}

// End records that a decision is done, refused or abandoned. From now on the descriptor counts, so call Put first if it
// has changed.
func (s *Snapshot) End(id base.RangeID) {
	if at, ok := s.byRange[id]; ok && s.entries[at].flags&isInFlight != 0 {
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
	s.count(at, -1)
	s.inFlight[at] = u
	s.entries[at].flags |= isInFlight
	s.count(at, 1)
	s.countMoves(&u, 1)
}

func (s *Snapshot) end(at row) {
	u := s.inFlight[at]
	if u.uncertain {
		s.uncertain--
	}
	s.countMoves(&u, -1)
	s.count(at, -1)
	delete(s.inFlight, at)
	s.entries[at].flags &^= isInFlight
	s.count(at, 1)
}

// countMoves adds or subtracts the decision's moves. Removing leftovers copies no data, so it is not a move.
func (s *Snapshot) countMoves(u *inFlight, sign int) {
	x := &u.effect
	if x.adds.n == 0 && (x.removes.n == 0 || u.decision.Goal == GoalJoint) {
		return
	}
	s.moves += sign * max(x.adds.n, x.removes.n)
	for _, n := range x.adds.slice() {
		s.nodes[n].moves += sign
		s.nodes[n].incoming += int64(sign) * u.decision.Bytes
	}
	for _, n := range x.removes.slice() {
		s.nodes[n].moves += sign
	}
}

// bucketOf returns the goal's bucket. Each goal has one for urgent ranges: those at risk, and Cairn's own, which
// everything depends on. This only orders the ranges within a goal, and is unrelated to isUrgent.
func bucketOf(g Goal, urgent bool) uint8 {
	if urgent {
		return uint8(2 * g)
	}
	return uint8(2*g + 1)
}

const (
	goals   = int(GoalSplit) + 1
	buckets = 2 * goals
)

// pend puts the range into a bucket. 0 is none.
func (s *Snapshot) pend(at row, bucket uint8) {
	e := &s.entries[at]
	if e.bucket == bucket {
		return
	}
	s.unpend(at)
	e.bucket, e.pendingAt = bucket, int32(len(s.pending[bucket]))
	s.pending[bucket] = append(s.pending[bucket], at)
}

func (s *Snapshot) unpend(at row) {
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

// setReason records why a range that needs something does not get it.
func (s *Snapshot) setReason(at row, g Goal, w reason) {
	e := &s.entries[at]
	if e.goal == g && e.reason == w {
		return
	}
	if e.reason != reasonNone {
		s.blocked[e.goal][e.reason].count--
		s.blocked[e.goal][e.reason].ids ^= e.id
	}
	e.goal, e.reason = g, w
	if w != reasonNone {
		s.blocked[g][w].count++
		s.blocked[g][w].ids ^= e.id
	}
}

type blockedRanges struct {
	count int
	ids   base.RangeID // the XOR of their IDs: with a count of 1, the ID of that range
}
