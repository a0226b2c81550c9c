package allocator

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Nodes report their pools late. So the planner corrects each report by the decisions in flight, and by those that have
// ended since. Nothing else changes the estimate: a range that the planner has only just learned of, or that has grown,
// is already part of the report. So an idle range costs nothing here.

// pool is a Pool with the corrections of its report, in bytes.
type pool struct {
	Pool
	incoming, outgoing int64 // of the decisions in flight
	settled            int64 // net growth by the decisions that have ended since the report
}

// reserved returns the space that the report does not show as taken yet. Space counts as free only once it is reported.
func (p *pool) reserved() int64 { return p.incoming + max(0, p.settled) }

// remaining returns the usage after the replicas that are leaving have been deleted. It ignores arriving replicas,
// because the report may include a part of them.
func (p *pool) remaining() int64 { return p.Used - p.outgoing + min(0, p.settled) }

func (p *pool) isOverfull() bool { return p.remaining() > p.threshold(sheddingShare) }

// TrustReport tells the planner that a node's latest report includes all decisions that have ended, even if the usage
// has not changed. Otherwise the planner would keep expecting data that takes less space than announced.
func (s *Snapshot) TrustReport(id base.NodeID) {
	s.retryParked = true
	at, ok := s.byID[id]
	if !ok {
		return
	}
	for i := range s.nodes[at].pools {
		s.nodes[at].pools[i].settled = 0
	}
	if s.refresh(at) {
		s.markNodeDirty(at)
	}
	s.quietAt = 0
}

// demandOf returns the space that a replica of the range takes.
func (s *Snapshot) demandOf(at row, k Kind) Demand {
	if k == Witness {
		return Demand{}
	}
	e := &s.entries[at]
	d := Demand{Group: s.rules[e.rules].Group, Bytes: e.bytes}
	if d.Group != "" {
		d.Needs = s.needs[at]
	}
	return d
}

// fullPool returns a pool of the node into which a new replica of the range does not fit, or nil.
func (s *Snapshot) fullPool(v *view, k Kind, at slot) *pool {
	pools := s.nodes[at].pools
	if len(pools) == 0 {
		return nil
	}
	return firstFull(pools, s.demandOf(v.row, k))
}

func firstFull(pools []pool, d Demand) *pool {
	for i := range pools {
		if p := &pools[i]; !p.fits(d, p.reserved()) {
			return p
		}
	}
	return nil
}

// lackOfRoom explains why a new replica of the range does not fit on a node, or returns "".
func (s *Snapshot) lackOfRoom(v *view, k Kind, at slot) string {
	if p := s.fullPool(v, k, at); p != nil {
		return p.Lack(s.demandOf(v.row, k), p.reserved())
	}
	return ""
}

// hasFullStore reports whether the node can take no replica at all, according to its last report.
func (n *node) hasFullStore() bool {
	return slices.ContainsFunc(n.Pools, func(p Pool) bool { return p.Used > p.Limit() && p.HasStore() })
}

// putNeeds stores the needs of a range.
func (s *Snapshot) putNeeds(at row, needs []Need) {
	if len(needs) > 0 {
		s.needs[at] = needs
	} else {
		delete(s.needs, at)
	}
}

// adoptPools replaces the pools of a node by those of its latest report. It reports whether one has gained so much room
// that balancing should try the node again.
func (s *Snapshot) adoptPools(at slot) (gainedRoom bool) {
	n := &s.nodes[at]
	before := n.pools
	if slices.EqualFunc(before, n.Pools, func(a pool, b Pool) bool { return a.equal(&b) }) {
		return false
	}
	n.pools = make([]pool, len(n.Pools))
	for i, reported := range n.Pools {
		n.pools[i].Pool = reported
		j := slices.IndexFunc(before, func(p pool) bool { return p.ID == reported.ID })
		if j < 0 {
			continue
		}
		old := &before[j]
		if old.equal(&reported) {
			n.pools[i].settled = old.settled
		}
		gain := reported.Room() - old.Room()
		gainedRoom = gainedRoom || gain > reported.Capacity/roomGainDivisor || gain > 0 && old.Room() == 0
	}
	for r, u := range s.inFlight {
		s.countTransfer(r, &u, at, 1)
		if u.unreported.has(at) {
			u.unreported = u.unreported.without(at)
			s.inFlight[r] = u
		}
	}
	return gainedRoom
}

func (p *Pool) equal(other *Pool) bool {
	return p.ID == other.ID && p.Capacity == other.Capacity && p.Used == other.Used && slices.Equal(p.Uses, other.Uses)
}

// countTransfers adds (sign 1) or subtracts (sign -1) the space that the range's decision in flight takes and frees.
func (s *Snapshot) countTransfers(at row, u *inFlight, sign int64) {
	for _, n := range u.effect.adds.slice() {
		s.countTransfer(at, u, n, sign)
	}
	for _, n := range u.effect.removes.slice() {
		s.countTransfer(at, u, n, sign)
	}
}

// countTransfer is countTransfers for one node.
func (s *Snapshot) countTransfer(at row, u *inFlight, n slot, sign int64) {
	for i := range s.nodes[n].pools {
		switch p, x := &s.nodes[n].pools[i], &u.effect; {
		case x.adds.has(n):
			bytes, _ := p.Share(s.demandOf(at, x.voters.kindOf(n)))
			p.incoming += sign * bytes
		case x.removes.has(n):
			bytes, _ := p.Share(s.demandOf(at, x.removes.kindOf(n)))
			p.outgoing += sign * bytes
		}
	}
}

// countAllTransfers is countTransfers for all decisions in flight.
func (s *Snapshot) countAllTransfers(sign int64) {
	for at, u := range s.inFlight {
		s.countTransfers(at, &u, sign)
	}
}

// newcomers returns the nodes that a decision gives data of which they have nothing yet.
func (e *entry) newcomers(x *effect) (nodes set) {
	for _, n := range x.adds.slice() {
		if r := e.replicaOn(n); r == nil || r.kind == Witness {
			nodes.add(n)
		}
	}
	return nodes
}

// settle records the replicas that the range's decision has added and removed, just before that decision ends. It
// skips a new replica whose node has reported meanwhile, because the report may include it.
func (s *Snapshot) settle(at row) {
	u, e := s.inFlight[at], &s.entries[at]
	add := func(n slot, k Kind, sign int64) {
		for i := range s.nodes[n].pools {
			p := &s.nodes[n].pools[i]
			bytes, _ := p.Share(s.demandOf(at, k))
			p.settled += sign * bytes
		}
	}
	for _, n := range u.unreported.slice() {
		if r := e.replicaOn(n); r != nil && (r.role != Learner || r.kind == Observer) {
			add(n, r.kind, 1)
		}
	}
	for _, n := range u.effect.removes.slice() {
		if e.replicaOn(n) == nil {
			add(n, u.effect.removes.kindOf(n), -1)
		}
	}
}

// replicaOn returns the range's replica on a node, or nil.
func (e *entry) replicaOn(n slot) *replicaRef {
	for i := range e.numReplicas {
		if e.replicas[i].node == n {
			return &e.replicas[i]
		}
	}
	return nil
}
