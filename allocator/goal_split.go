package allocator

import "fmt"

// Hot ranges: a single range serves so much that moving leaders cannot balance the load. It should be split, which
// meta/load decides, because it knows the keys. Until then, the voter on the least loaded node leads it. If that is the
// leader already, Withheld reports the hot range.

const (
	// hotShare is the share of a node's mean load above which one range is hot. The node has little else to give away
	// then.
	hotShare = 0.5
	// hotAtLeast is the same in requests per second. Less is negligible for any node.
	hotAtLeast = 100
)

// setHotLoad sets the loads above which ranges, and nodes, count as hot.
func (s *Snapshot) setHotLoad(m *targetLoad) {
	s.hotLoad = max(int64(hotShare*m.per[dimLoad]), hotAtLeast*loadUnit)
	s.warmLoad = m.per[dimLoad] * (1 + s.policy.Imbalance)
}

func wantsSplit(s *Snapshot, v *view) bool {
	l := v.e.leader
	return l != none && v.e.load > s.hotLoad && (v.e.keyspace.Splits() || v.e.converted) &&
		v.x.requestedLeader == none && !s.policy.NoBalance &&
		float64(s.nodes[l].sum[dimLoad]) > s.warmLoad*s.nodes[l].LeadWeight
}

func planSplit(p *pass, v *view) (*proposal, reason) {
	from := v.e.leader
	to := p.bestLeader(v, v.caughtUp, set{}, from)
	if to == none || !p.mayTakeLeader(v, from, to) {
		return nil, reasonHot
	}
	a, b := &p.s.nodes[from], &p.s.nodes[to]
	if p.targetLoad.deltaAddLeader(b, v.e.load)+
		p.targetLoad.deltaRemoveLeader(a, v.e.load) >= -p.targetLoad.minGain(dimLeaders, 1, float64(v.e.load)) {
		return nil, reasonHot
	}
	return &proposal{goal: GoalSplit, leader: to, reason: fmt.Sprintf(
		"hot range (%d requests/s; a node serves %.0f on average), to be split: until then, %s leads it, which has less load than %s",
		v.e.load/loadUnit, p.targetLoad.per[dimLoad]/loadUnit, b.ID, a.ID)}, reasonNone
}
