package allocator

import (
	"maps"
	"math"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Put adds or updates a range, and copies its slices. It does not end the range's decision in flight; End does.
func (s *Snapshot) Put(r Range) {
	assert.That(len(r.Replicas) <= base.MaxReplicas, "%s has %d replicas", r.ID, len(r.Replicas))
	at, ok := s.byRange[r.ID]
	if !ok {
		at = s.newRow()
		s.byRange[r.ID] = at
	} else {
		s.updateNodeSums(at, -1)
		s.countHoldings(at, -1)
		s.rules[s.entries[at].rules].ranges--
		s.lagging -= s.entries[at].lagCount()
	}
	e := &s.entries[at]
	if !ok || !s.sameReplicas(e, r.Replicas) {
		if ok && s.gainsNode(e, r.Replicas) {
			e.arrivedRound, s.replicaArrived = s.balanceRound, true
		}
		s.removeReplicas(at)
		for i, p := range r.Replicas {
			s.addReplica(at, i, p)
		}
		e.numReplicas = uint8(len(r.Replicas))
	}
	e.id, e.keyspace, e.converted, e.generation = r.ID, r.Keyspace, r.Converted, r.Generation
	e.bytes, e.load = max(0, r.Bytes), max(0, int64(r.Load*loadUnit))
	e.partitioned, e.permanent, e.small = r.Partitioned, r.Permanent, r.Small
	e.mode, e.paused, e.service, e.upstream = r.Mode, r.Paused, r.Service, r.Upstream
	e.copySeconds = uint32(min(max(0, r.CopyTime/time.Second), math.MaxUint32))
	e.rules = s.rulesFor(e)
	s.rules[e.rules].ranges++
	e.leader, e.behind, e.minCopies = none, 0, uint8(r.MinCopies)
	for i := range e.numReplicas {
		x, p := &e.replicas[i], r.Replicas[i]
		x.kind, x.sync, x.neverLeads = p.Kind, p.Sync, p.NeverLeads
		if p.Node == r.Leader {
			e.leader = x.node
		}
		if slices.Contains(r.Behind, p.Node) {
			e.behind |= 1 << i
		}
	}
	s.lagging += e.lagCount()
	s.putExtra(at, &r)
	s.putNeeds(at, r.Needs)
	s.countHoldings(at, +1)
	s.updateNodeSums(at, +1)
	s.markDirty(at)
	s.tally.markRange(at)
}

// lagCount returns what the range adds to Snapshot.lagging: 1 if a replica other than an observer is behind.
func (e *entry) lagCount() int {
	for i, r := range e.replicas[:e.numReplicas] {
		if e.behind&(1<<i) != 0 && r.kind != Observer {
			return 1
		}
	}
	return 0
}

func (s *Snapshot) newRow() row {
	if n := len(s.freeRows); n > 0 {
		at := s.freeRows[n-1]
		s.freeRows = s.freeRows[:n-1]
		s.entries[at] = entry{leader: none, flags: inUse | s.entries[at].flags&isDirty}
		return at
	}
	s.entries = append(s.entries, entry{leader: none, flags: inUse})
	return row(len(s.entries) - 1)
}

func (s *Snapshot) putExtra(at row, r *Range) {
	e := &s.entries[at]
	if r.Busy == "" && r.Wanted == nil && r.WantedLeader == 0 && len(r.Refused) == 0 && len(r.Faults) == 0 &&
		len(r.Debts) == 0 && len(r.Declined) == 0 && !r.BackingUp && !r.Unmeasured {
		if e.flags&hasExtra != 0 {
			delete(s.extra, at)
			e.flags &^= hasExtra
		}
		return
	}
	x := extra{busy: r.Busy, refused: maps.Clone(r.Refused), hasRequestedVoters: r.Wanted != nil, requestedLeader: none}
	x.backingUp, x.unmeasured = r.BackingUp, r.Unmeasured
	for _, id := range r.Wanted {
		x.requested = append(x.requested, s.slotOf(id))
	}
	x.faults, x.debts, x.declined = maps.Clone(r.Faults), maps.Clone(r.Debts), slices.Clone(r.Declined)
	slices.Sort(x.requested)
	x.requested = slices.Compact(x.requested)
	if r.WantedLeader != 0 {
		x.requestedLeader = s.slotOf(r.WantedLeader)
	}
	s.extra[at] = x
	s.entries[at].flags |= hasExtra
}

func (s *Snapshot) sameReplicas(e *entry, replicas []Replica) bool {
	if int(e.numReplicas) != len(replicas) {
		return false
	}
	for i, p := range replicas {
		if s.nodes[e.replicas[i].node].ID != p.Node || e.replicas[i].role != p.Role {
			return false
		}
	}
	return true
}

func (s *Snapshot) addReplica(at row, i int, p Replica) {
	n := s.slotOf(p.Node)
	s.entries[at].replicas[i] = replicaRef{node: n, heldIndex: int32(len(s.nodes[n].held)), role: p.Role}
	s.nodes[n].held = append(s.nodes[n].held, at)
}

// gainsNode reports whether a replica appears on a node that held none of the range.
func (s *Snapshot) gainsNode(e *entry, replicas []Replica) bool {
	return slices.ContainsFunc(replicas, func(p Replica) bool {
		return !slices.ContainsFunc(e.replicas[:e.numReplicas], func(x replicaRef) bool {
			return s.nodes[x.node].ID == p.Node
		})
	})
}

// startBalanceRound begins a new round (see pass.balance) if a replica has arrived in the current round and no move is
// in flight. It reports whether it began one.
func (s *Snapshot) startBalanceRound() bool {
	if !s.replicaArrived || s.moves > 0 {
		return false
	}
	s.balanceRound = max(1, s.balanceRound+1)
	s.replicaArrived = false
	s.retryExhausted()
	return true
}

// movedThisRound reports whether the range has gained a replica in the current balance round. Balancing leaves such a
// range alone. A second move would often put a replica back on the source node of the first move. Better targets appear
// only after other ranges have moved.
func (s *Snapshot) movedThisRound(e *entry) bool { return e.arrivedRound == s.balanceRound }

// removeReplicas removes the range from its nodes' lists.
func (s *Snapshot) removeReplicas(at row) {
	e := &s.entries[at]
	for i := range e.numReplicas {
		s.removeHeld(e.replicas[i].node, e.replicas[i].heldIndex)
	}
	e.numReplicas = 0
}

// Delete removes a range, and its decision in flight.
func (s *Snapshot) Delete(id base.RangeID) {
	at, ok := s.byRange[id]
	if !ok {
		return
	}
	s.End(id)
	s.updateNodeSums(at, -1)
	s.countHoldings(at, -1)
	s.dequeue(at)
	s.removeReplicas(at)
	s.rules[s.entries[at].rules].ranges--
	s.lagging -= s.entries[at].lagCount()
	delete(s.byRange, id)
	delete(s.extra, at)
	delete(s.needs, at)
	s.entries[at].flags &= isDirty
	s.freeRows = append(s.freeRows, at)
	s.tally.markRange(at)
}

// Range returns a copy of what is known of a range.
func (s *Snapshot) Range(id base.RangeID) (Range, bool) {
	at, ok := s.byRange[id]
	if !ok {
		return Range{}, false
	}
	e := &s.entries[at]
	r := Range{
		ID:         e.id,
		Keyspace:   e.keyspace,
		Converted:  e.converted,
		Generation: e.generation,
		Bytes:      e.bytes,
		Needs:      s.needs[at],
		MinCopies:  int(e.minCopies),
		Load:       float64(e.load) / loadUnit,
	}
	r.Partitioned, r.Permanent, r.Small = e.partitioned, e.permanent, e.small
	r.Mode, r.Paused, r.Service, r.Upstream = e.mode, e.paused, e.service, e.upstream
	r.Leader, r.CopyTime = s.idOf(e.leader), time.Duration(e.copySeconds)*time.Second
	for i := range e.numReplicas {
		x := e.replicas[i]
		r.Replicas = append(r.Replicas, Replica{s.idOf(x.node), x.role, x.kind, x.sync, x.neverLeads})
		if e.behind&(1<<i) != 0 {
			r.Behind = append(r.Behind, s.nodes[e.replicas[i].node].ID)
		}
	}
	if e.flags&hasExtra != 0 {
		x := s.extra[at]
		r.Busy, r.Refused, r.WantedLeader = x.busy, maps.Clone(x.refused), s.idOf(x.requestedLeader)
		r.BackingUp, r.Unmeasured = x.backingUp, x.unmeasured
		if x.hasRequestedVoters {
			r.Wanted = s.ids(x.requested)
		}
		r.Faults, r.Debts, r.Declined = maps.Clone(x.faults), maps.Clone(x.debts), slices.Clone(x.declined)
	}
	return r, true
}

func (s *Snapshot) idOf(n slot) base.NodeID {
	if n == none {
		return 0
	}
	return s.nodes[n].ID
}

// ids returns the nodes' ids in ascending order, never nil.
func (s *Snapshot) ids(nodes []slot) []base.NodeID {
	r := make([]base.NodeID, 0, len(nodes))
	for _, n := range nodes {
		r = append(r, s.nodes[n].ID)
	}
	slices.Sort(r)
	return r
}

// updateNodeSums adds the range to the sums of its nodes (sign 1), or subtracts it (sign -1). If a decision is in
// flight, it uses the nodes that will hold the range afterwards.
func (s *Snapshot) updateNodeSums(at row, sign int64) {
	e := &s.entries[at]
	leader := e.leader
	if e.flags&isInFlight != 0 {
		u := s.inFlight[at]
		for i, n := range u.effect.voters.slice() {
			s.nodes[n].countReplica(e, u.effect.voters.kinds[i], sign)
		}
		leader = u.effect.leader
		s.countTransfers(at, &u, sign)
	} else {
		for _, r := range e.replicas[:e.numReplicas] {
			s.nodes[r.node].countReplica(e, r.kind, sign)
		}
	}
	if leader != none {
		s.nodes[leader].sum[dimLeaders] += sign
		s.nodes[leader].sum[dimLoad] += sign * e.load
		if e.partitioned {
			s.nodes[leader].spans[spanLoad].add(e.spanSize(spanLoad, Copy), sign)
		} else if e.keyspace.Managed() {
			s.nodes[leader].shardsLed += sign
		}
	}
	s.version++
}

func (n *node) countReplica(e *entry, k Kind, sign int64) {
	n.sum[dimReplicas] += sign
	n.sum[dimBytes] += sign * e.bytesAs(k)
	if k != Observer {
		n.voters += sign
	}
	if e.partitioned {
		n.spans[spanBytes].add(e.spanSize(spanBytes, k), sign)
	} else if e.isShardCopy(k) {
		n.shardCopies += sign
	}
}
