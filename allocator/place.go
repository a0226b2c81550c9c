package allocator

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Choosing a node. The planner compares whole sets of voters, each with one candidate: first by violated constraints,
// then by diversity, then by load. If a suitable node is only busy now, the planner waits for it. The next best place
// would have to be left again later.

// search describes the place that a replica needs.
type search struct {
	v               *view
	goal            Goal
	keep            set   // the voters besides the new one
	chosen          set   // nodes already chosen by this proposal
	violations      int   // the most constraint violations that are acceptable
	below           *cost // the result must be better than this; nil accepts all
	zone            *zone // the failing zone whose replica is replaced
	slow            bool  // the guard slows this replacement; unrelated to Node.Slow
	lastResort      bool  // the source is leaving: accept a node with OverloadLasts if there is no other
	allowOverloaded bool  // an overloaded node is acceptable
}

// candidate is a class of nodes, and the cost of the voters with one of them.
type candidate struct {
	class int32
	cost  cost
}

// place is the result of a search.
type place struct {
	node   slot
	cost   cost
	scores []Score
}

// movesPerNode and movesLeft return the policy's limits, or a quarter of them for slow replacements.
func (p *pass) movesPerNode(slow bool) int {
	if slow {
		return max(1, p.s.policy.MovesPerNode/4)
	}
	return p.s.policy.MovesPerNode
}

func (p *pass) movesLeft(slow bool) int {
	n := p.s.policy.Moves
	if slow {
		n = max(1, n/4)
	}
	return n - p.s.moves
}

// checkNode returns the reason why the node cannot take the replica, or reasonNone.
func (p *pass) checkNode(q *search, at slot) reason {
	n := &p.s.nodes[at]
	switch {
	case !n.known:
		return reasonUnknown
	case q.v.holds(at) || q.chosen.has(at):
		return reasonHolds
	case n.State != Active:
		return reasonInactive
	case n.Cordoned:
		return reasonCordoned
	case n.Draining:
		return reasonDraining
	case n.Slow != "":
		return reasonSlow
	case n.full(q.v.e.bytes):
		return reasonFull
	case q.v.x.refused[n.ID] != "":
		return reasonRefused
	case q.zone != nil && p.all && p.inFailingZone(n.class): // otherwise rankClasses has excluded it
		return reasonInFailingZone
	case n.Overloaded != "" && (!q.allowOverloaded || q.lastResort && !n.OverloadLasts):
		return reasonNodeOverloaded
	case n.moves >= p.movesPerNode(q.slow):
		return reasonNodeBusy
	}
	return reasonNone
}

func (p *pass) inFailingZone(class int32) bool {
	_, prefix, ok := p.s.failureZoneOfClass(class)
	return ok && p.guard.zones[prefix] != nil
}

func (v *view) holds(n slot) bool {
	for i := range v.e.n {
		if v.e.replicas[i].node == n {
			return true
		}
	}
	return false
}

// classesOf returns the nodes' classes, in buf. A node without a record has the class without locality and attributes.
func (s *Snapshot) classesOf(of *set, buf []int32) []int32 {
	buf = buf[:0]
	for _, n := range of.slice() {
		buf = append(buf, s.nodes[n].class)
	}
	return buf
}

// costOf returns the cost of the voters.
func (s *Snapshot) costOf(v *view, voters set) cost {
	var buf [16]int32
	return s.cost(v.r, s.classesOf(&voters, buf[:]))
}

// violated names the required and forbidden constraints that the voters violate. It is empty if they meet all.
func (s *Snapshot) violated(v *view, voters set) string {
	var names []string
	for b, k := range v.r.Constraints {
		if s.violationsOf(v, voters, b) > 0 {
			names = append(names, "constraint "+k.String())
		}
	}
	return strings.Join(names, " and ")
}

// violationsOf returns the number of voters that violate the constraint with index b. A preference cannot be violated.
func (s *Snapshot) violationsOf(v *view, voters set, b int) int {
	k, matching := v.r.Constraints[b], 0
	if k.Kind == Preferred {
		return 0
	}
	for _, n := range voters.slice() {
		matching += int(v.r.matched[s.nodes[n].class] >> b & 1)
	}
	return missed(k, matching, voters.n)
}

// checkCost returns the reason why voters with this cost are no result of the search, or reasonNone.
func (p *pass) checkCost(q *search, w cost) reason {
	switch {
	case w.violations > q.violations:
		return reasonConstraints
	case q.below != nil && w.compare(*q.below) >= 0:
		return reasonNoBetter
	case q.zone != nil && w.proximity>>p.tierShift() > p.s.costOf(q.v, q.v.voters).proximity>>p.tierShift():
		return reasonSharesZone
	}
	return reasonNone
}

// find returns the best node, or the reason why there is none.
func (p *pass) find(q *search) (place, reason) {
	if p.all {
		p.searches = append(p.searches, *q)
	}
	ruled := p.rankClasses(q)
	refused := reasonNoNode
	if ruled && len(p.classes) == 0 {
		refused = reasonConstraints
	}
	for i := 0; i < len(p.classes); {
		j := i + 1
		for j < len(p.classes) && p.classes[j].cost.compare(p.classes[i].cost) == 0 {
			j++
		}
		best, waiting := p.findIn(q, p.classes[i:j])
		if waiting == reasonOverloaded && best.node == none && (isUrgent(q.goal) || q.lastResort) {
			// All suitable nodes are overloaded. A lost node may be the cause: the others do its work now.
			q.allowOverloaded = true
			best, waiting = p.findIn(q, p.classes[i:j])
			if p.all {
				p.searches[len(p.searches)-1] = *q
			}
			q.allowOverloaded = false
		}
		if best.node != none {
			if p.all {
				best.scores = p.scoreAll(q)
			}
			return best, reasonNone
		}
		if waiting != reasonNone {
			p.delay = waiting
			return best, waiting
		}
		i = j
	}
	return place{node: none}, refused
}

// isUrgent reports whether the goal cannot wait for a calmer time, because one more failure could stop a range.
func isUrgent(g Goal) bool {
	switch g {
	case GoalJoint, GoalQuorum, GoalReplace, GoalFactor:
		return true
	}
	return false
}

// rankClasses sets p.classes to the eligible classes, best first. It reports whether constraints excluded any.
func (p *pass) rankClasses(q *search) (ruled bool) {
	s := p.s
	p.classes = p.classes[:0]
	var buf [16]int32
	classes := s.classesOf(&q.keep, buf[:])
	for c := range s.classes {
		if s.classes[c].able == 0 || q.zone != nil && p.inFailingZone(int32(c)) {
			continue
		}
		w := s.cost(q.v.r, append(classes, int32(c)))
		switch p.checkCost(q, w) {
		case reasonNone:
			p.classes = append(p.classes, candidate{int32(c), w})
		case reasonConstraints:
			ruled = true
		}
	}
	p.visits += len(s.classes)
	slices.SortStableFunc(p.classes, func(a, b candidate) int { return a.cost.compare(b.cost) })
	return ruled
}

// tierShift is the number of bits to drop from a proximity, to ignore the tiers inside the guard's.
func (p *pass) tierShift() int { return tierBits * (maxTiers - 1 - max(0, p.guard.tier)) }

// findIn returns the node of these classes that balances the load best. If none can take the replica now but waiting
// helps, waiting is the reason.
func (p *pass) findIn(q *search, group []candidate) (best place, waiting reason) {
	best = place{node: none, cost: group[0].cost}
	var top [scoresKept]ranked
	n := 0
	for _, c := range group {
		nodes := p.s.classes[c.class].nodes
		p.visits += len(nodes)
		for _, at := range nodes {
			if w := p.checkNode(q, at); w != reasonNone {
				switch {
				case w == reasonNodeBusy:
					waiting = reasonTargetsBusy
				case w == reasonNodeOverloaded && waiting == reasonNone:
					waiting = reasonOverloaded
				}
				continue
			}
			r := ranked{at, p.targetLoad.deltaAdd(&p.s.nodes[at], q.v.e.bytes), p.tieBreak(at, q.v)}
			i := n
			for i > 0 && r.before(top[i-1]) {
				if i < len(top) {
					top[i] = top[i-1]
				}
				i--
			}
			if i < len(top) {
				top[i] = r
				n = min(n+1, len(top))
			}
		}
	}
	if n == 0 {
		return best, waiting
	}
	best.node = top[0].node
	for _, r := range top[:n] {
		best.scores = append(best.scores, p.score(r.node, best.cost, r.delta))
	}
	return best, reasonNone
}

// ranked is a node, and how much a replica there would increase the imbalance.
type ranked struct {
	node     slot
	delta    float64
	tieBreak uint64
}

func (a ranked) before(b ranked) bool {
	if a.delta != b.delta {
		return a.delta < b.delta
	}
	return a.tieBreak < b.tieBreak
}

// tieBreak returns a value that differs by range and seed.
func (p *pass) tieBreak(at slot, v *view) uint64 {
	z := (uint64(at)+1)*0x9e3779b97f4a7c15 ^ (uint64(v.e.id)+p.seed)*0xbf58476d1ce4e5b9
	z = (z ^ (z >> 30)) * 0x94d049bb133111eb
	return z ^ (z >> 31)
}

func (p *pass) score(at slot, w cost, delta float64) Score {
	tiers := float64(w.proximity) / (1 << (tierBits * (maxTiers - 1)))
	return Score{
		Node:  p.s.nodes[at].ID,
		Score: float64(w.violations)*1e6 + float64(w.missedPreferences)*1e4 + tiers*100 + delta,
		Parts: fmt.Sprintf("violated constraints %d, missed preferences %d, shared localities %s, balance %+.4f",
			w.violations, w.missedPreferences, formatProximity(w.proximity), delta),
	}
}

// formatProximity returns the number of pairs that share each tier, outermost first.
func formatProximity(proximity int64) string {
	var b strings.Builder
	for tier := range maxTiers {
		if proximity == 0 && tier > 0 {
			break
		}
		shift := tierBits * (maxTiers - 1 - tier)
		if tier > 0 {
			b.WriteByte('/')
		}
		fmt.Fprintf(&b, "%d", proximity>>shift)
		proximity &= 1<<shift - 1
	}
	return b.String()
}

// scoreAll rates all nodes, eligible ones first.
func (p *pass) scoreAll(q *search) (all []Score) {
	s := p.s
	for i := range s.nodes {
		n := &s.nodes[i]
		if !n.known && len(n.held) == 0 {
			continue
		}
		voters := q.v.voters // for a node that keeps its voter
		if !q.keep.has(slot(i)) {
			voters = q.keep.with(slot(i))
		}
		w := s.costOf(q.v, voters)
		c := p.score(slot(i), w, p.targetLoad.deltaAdd(n, q.v.e.bytes))
		against := p.checkNode(q, slot(i))
		if against == reasonNone {
			against = p.checkCost(q, w)
		}
		switch {
		case against == reasonConstraints:
			c.Against = "would violate " + s.violated(q.v, voters)
		case against == reasonRefused:
			c.Against = against.String() + ": " + q.v.x.refused[n.ID]
		case against != reasonNone:
			c.Against = against.String()
		}
		all = append(all, c)
	}
	slices.SortStableFunc(all, func(a, b Score) int {
		return cmp.Or(cmp.Compare(min(1, len(a.Against)), min(1, len(b.Against))),
			cmp.Compare(a.Score, b.Score), cmp.Compare(a.Node, b.Node))
	})
	return all
}

// swap proposes to replace the voter on node out.
func (p *pass) swap(v *view, g Goal, out slot, because string) (*proposal, reason) {
	q := search{v: v, goal: g, keep: v.voters.without(out), violations: p.s.costOf(v, v.voters).violations}
	q.lastResort = g == GoalDrain && p.s.nodes[out].State == Leaving && p.s.nodes[out].moves == 0
	if g == GoalReplace || g == GoalQuorum {
		var against reason
		if q.zone, q.slow, against = p.replacementPace(out); against != reasonNone {
			return nil, against
		}
		q.slow = q.slow && g == GoalReplace
	}
	return p.swapFor(&q, out, because)
}

func (p *pass) swapFor(q *search, out slot, because string) (*proposal, reason) {
	v := q.v
	removes := set{}.with(out)
	adds := set{n: 1} // the node is not chosen yet, and safe needs only the count
	switch n := &p.s.nodes[out]; {
	case p.movesLeft(q.slow) < 1:
		return nil, reasonMoveLimit
	case n.alive() && n.moves >= p.movesPerNode(q.slow):
		return nil, reasonSourceBusy
	case !v.safe(adds, removes):
		return nil, p.unsafe(v)
	}
	found, w := p.find(q)
	if w != reasonNone {
		if q.zone != nil && w == reasonNoNode {
			w = reasonZoneFailure
		}
		return nil, w
	}
	x := &proposal{goal: q.goal, voters: q.keep.with(found.node), leader: none, scores: found.scores}
	x.adds.add(found.node)
	x.removes.add(out)
	if v.e.leader == out || v.e.leader == none {
		x.leader = p.bestLeader(v, x.voters, x.adds, none)
	}
	x.reason = fmt.Sprintf("%s: moving its replica to %s", because, p.s.idOf(found.node))
	return x, reasonNone
}

// unsafe distinguishes a lost quorum from one that the change would lose.
func (p *pass) unsafe(v *view) reason {
	if v.caughtUp.n < quorum(v.voters.n) {
		return reasonQuorumLost
	}
	return reasonUnsafe
}

// drop proposes to remove the voter on node out without a replacement.
func (p *pass) drop(v *view, g Goal, out slot, because string) (*proposal, reason) {
	rest := v.voters.without(out)
	removes := set{}.with(out)
	switch {
	case !v.safe(set{}, removes):
		return nil, p.unsafe(v)
	case p.s.costOf(v, rest).violations > p.s.costOf(v, v.voters).violations:
		return nil, reasonConstraints
	}
	x := &proposal{goal: g, voters: rest, removes: removes, leader: none}
	if v.e.leader == out {
		x.leader = p.bestLeader(v, rest, set{}, none)
	}
	x.reason = because
	return p.withinLimits(x)
}
