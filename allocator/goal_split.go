package allocator

import "fmt"

// A range is hot if it alone serves so many requests that moving leaders cannot balance the load. It should be split,
// and meta/load decides that, because it knows the keys. Until then, GoalSplit transfers the leadership to the voter on
// the least loaded node. If no transfer helps, Decide reports the range as a BlockedGoal.

const (
	// A range is hot if its load exceeds the fraction hotShare of an average node's load. Its node then has little
	// other load to give away.
	hotShare = 0.5
	// minHotLoad is the load, in requests per second, below which a range is never hot.
	minHotLoad = 100
)

// setHotLoad computes the load thresholds for a hot range and for an overloaded node.
func (s *Snapshot) setHotLoad(m *targetLoad) {
	s.hotLoad = max(int64(hotShare*m.unitShare[dimLoad]), minHotLoad*loadUnit)
	s.hotNodeLoad = m.unitShare[dimLoad] * (1 + s.policy.Imbalance)
}

func isHotOnLoadedNode(s *Snapshot, v *view) bool {
	l := v.entry.leader
	return l != none && v.entry.load > s.hotLoad && (v.entry.keyspace.CanSplit() || v.entry.converted) &&
		v.extra.requestedLeader == none && !s.policy.NoBalance &&
		float64(s.nodes[l].sum[dimLoad]) > s.hotNodeLoad*s.nodes[l].LeadWeight
}

func planHotRangeTransfer(p *pass, v *view) (*proposal, reason) {
	from := v.entry.leader
	to := p.bestLeader(v, v.caughtUp, set{} /* added */, from)
	if to == none || !p.mayTakeLeader(v, from, to) {
		return nil, reasonHot
	}
	a, b := &p.snap.nodes[from], &p.snap.nodes[to]
	delta := p.targetLoad.deltaAddLeader(b, v.entry.load) + p.targetLoad.deltaRemoveLeader(a, v.entry.load)
	if delta >= -p.targetLoad.minGain(dimLeaders, 1, float64(v.entry.load)) {
		return nil, reasonHot
	}
	return &proposal{goal: GoalSplit, leader: to, reason: fmt.Sprintf(
		"hot range (%d requests/s; a node serves %.0f on average): "+
			"until it splits, transferring to %s, which has less load than %s",
		v.entry.load/loadUnit, p.targetLoad.unitShare[dimLoad]/loadUnit, b.ID, a.ID)}, reasonNone
}
