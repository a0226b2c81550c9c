package allocator

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/internal/base"
)

// Choosing a node
//
// The planner rates a candidate node by the set of voters that would result: first by violated constraints, then by
// diversity, then by load. If the best candidates are only temporarily busy, the planner waits for them, because a
// replica in the second-best place would have to move again.

// search describes the place that a replica needs.
type search struct {
	view            *view
	goal            Goal
	kind            Kind  // of the new voter
	keep            set   // the voters that stay
	chosen          set   // nodes already chosen by this proposal
	maxViolations   int   // limit on the constraint violations of the result
	costLimit       *cost // if set, the result must cost less than this
	zone            *zone // the failing zone whose replica is replaced
	intoFailingZone bool  // the surviving nodes of failing zones may take the replica
	slow            bool  // the guard slows this replacement; unrelated to Node.Slow
	lastResort      bool  // the source is leaving, so a PersistentlyOverloaded node is better than none
	allowOverloaded bool  // an overloaded node is acceptable
	allowBusy       bool  // a node that has reached its limit of moves is acceptable
}

// newSearch returns the search for a voter that replaces the one on out, or for another copy if out is none.
func (p *pass) newSearch(v *view, g Goal, out slot) search {
	return search{
		view:          v,
		goal:          g,
		kind:          v.voters.kindOf(out),
		keep:          v.voters.without(out),
		maxViolations: p.snap.costOf(v, v.voters).violations,
	}
}

// result returns the voters if the search chooses the given node.
func (q *search) result(n slot) set { return q.keep.withAs(n, q.kind) }

// bytes returns the size of the new replica.
func (q *search) bytes() int64 { return q.view.entry.bytesAs(q.kind) }

// candidate is a class of nodes, with the cost that the voters would have if the new replica went to that class.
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

// takeOverBonus outweighs any difference in load. It favors a node whose observer already has the data.
const takeOverBonus = 100

// These are the values of the argument of movesPerNode and movesLeft.
const (
	normalPace = false // the policy's limits on concurrent moves apply
	slowPace   = true  // a quarter of those limits applies
)

// movesPerNode returns the cost of the moves (see Decision.moveCost) at which a node takes part in no further move. A
// large move may start just below that limit, so that a stream of small ones cannot keep it waiting.
func (p *pass) movesPerNode(slow bool) int {
	if slow {
		return SmallMoves * max(1, p.snap.policy.MovesPerNode/4)
	}
	return SmallMoves * p.snap.policy.MovesPerNode
}

// awaitsSource reports whether a repair must wait, because the range's leader already sends as many repairs as one node
// may receive. All transfers of a node share its rate, so another one would only occupy a receiver that an idle node
// could send to. Other moves never hold up a repair, and nothing holds up that of a system range.
func (p *pass) awaitsSource(q *search) bool {
	v := q.view
	if q.goal != GoalReplace || q.kind == Witness || v.isSmall() || v.entry.keyspace <= base.KeyspaceSys {
		return false
	}
	return v.entry.leader != none && p.snap.nodes[v.entry.leader].sending >= p.snap.policy.MovesPerNode
}

// movesLeft returns how many more moves the scheduler may start now.
func (p *pass) movesLeft(slow bool) int {
	n := p.snap.policy.Moves
	if slow {
		n = max(1, n/4)
	}
	return n - p.snap.moves
}

// nodeRejection returns the reason why the node cannot take the replica, or reasonNone.
func (p *pass) nodeRejection(q *search, at slot) reason {
	n := &p.snap.nodes[at]
	takesOver := q.kind == Copy && p.snap.isMisplacedObserver(q.view, at)
	storage := reasonNone
	if q.kind != Witness && len(n.Faults)+len(n.Debts) > 0 {
		storage = p.snap.storageRejection(q.view, at)
	}
	switch {
	case !n.hasRecord:
		return reasonUnknown
	case q.view.holds(at) && !takesOver || q.chosen.has(at):
		return reasonHolds
	case n.State != Active:
		return reasonInactive
	case n.Cordoned:
		return reasonCordoned
	case n.Draining:
		return reasonDraining
	case n.Slow != "":
		return reasonSlow
	case !takesOver && p.snap.fullPool(q.view, q.kind, at) != nil:
		return reasonFull
	case q.view.extra.refused[n.ID] != "" && q.kind != Witness:
		return reasonRefused
	case storage == reasonStorageFault:
		return storage
	case p.explaining && p.avoidsZoneOf(q, n.class): // otherwise rankClasses has excluded it
		return reasonInFailingZone
	case n.Overloaded != "" && (!q.allowOverloaded || q.lastResort && !n.PersistentlyOverloaded):
		return reasonNodeOverloaded
	case storage == reasonStorageInDebt && (!q.allowOverloaded || q.lastResort) && q.goal != GoalRequested:
		return storage
	case !q.allowBusy && n.moves >= p.movesPerNode(q.slow):
		return reasonNodeBusy
	}
	return reasonNone
}

func (p *pass) avoidsZoneOf(q *search, class int32) bool {
	if q.zone == nil || q.intoFailingZone {
		return false
	}
	_, prefix, ok := p.snap.failureZoneOfClass(class)
	return ok && p.guard.zones[prefix] != nil
}

func (v *view) holds(n slot) bool { return v.entry.replicaOn(n) != nil }

// seatsOf returns the nodes' seats, in buf. A node without a record has the class without locality and attributes.
func (s *Snapshot) seatsOf(nodes *set, buf []seat) []seat {
	buf = buf[:0]
	for i, n := range nodes.slice() {
		buf = append(buf, seat{s.nodes[n].class, nodes.kinds[i]})
	}
	return buf
}

// costOf returns the cost of the voters.
func (s *Snapshot) costOf(v *view, voters set) cost {
	var buf [16]seat
	return s.cost(v.rules, s.seatsOf(&voters, buf[:]))
}

// violatedConstraints names the required and forbidden constraints that the voters violate. It is empty if they meet
// all.
func (s *Snapshot) violatedConstraints(v *view, voters set) string {
	var names []string
	for b, k := range v.rules.voterConstraints {
		if s.violationsOf(v, voters, b) > 0 {
			names = append(names, "constraint "+k.String())
		}
	}
	if len(names) == 0 && s.costOf(v, voters).violations > 0 {
		return "never_lead, which leaves no copy that may lead"
	}
	return strings.Join(names, " and ")
}

// violationsOf returns the number of voters that violate the constraint with index b. A preference cannot be violated.
func (s *Snapshot) violationsOf(v *view, voters set, b int) int {
	if v.rules.voterConstraints[b].Kind == Preferred {
		return 0
	}
	return v.rules.misplaced(b, s.seatsOf(&voters, nil))
}

// costRejection returns the reason why the search rejects a set of voters with this cost, or reasonNone.
func (p *pass) costRejection(q *search, newCost cost) reason {
	switch {
	case newCost.violations > q.maxViolations,
		newCost.strictViolations > 0 && newCost.strictViolations > p.snap.costOf(q.view, q.keep).strictViolations:
		return reasonConstraints
	case q.costLimit != nil && newCost.compare(*q.costLimit) >= 0:
		return reasonNoBetter
	case q.zone != nil &&
		newCost.proximity>>p.tierShift() > p.snap.costOf(q.view, q.view.voters).proximity>>p.tierShift():
		return reasonSharesZone
	}
	return reasonNone
}

// findTarget returns the best node, or the reason why there is none.
func (p *pass) findTarget(q *search) (place, reason) {
	if p.explaining {
		p.searches = append(p.searches, *q)
	}
	constrained := p.rankClasses(q)
	failure := reasonNoNode
	if constrained && len(p.classes) == 0 {
		failure = reasonConstraints
	}
	for i := 0; i < len(p.classes); {
		j := i + 1
		for j < len(p.classes) && p.classes[j].cost.compare(p.classes[i].cost) == 0 {
			j++
		}
		best, waiting := p.findTargetIn(q, p.classes[i:j])
		if waiting == reasonOverloaded && best.node == none && (isUrgent(q.goal) || q.lastResort) {
			// All suitable nodes are overloaded. Use them anyway: they may be overloaded because they do a lost node's
			// work, and then waiting would not help.
			q.allowOverloaded = true
			best, waiting = p.findTargetIn(q, p.classes[i:j])
			if p.explaining {
				p.searches[len(p.searches)-1] = *q
			}
			q.allowOverloaded = false
		}
		if best.node != none {
			if p.explaining {
				best.scores = p.scoreAll(q)
			}
			return best, reasonNone
		}
		if waiting != reasonNone {
			p.waitReason = waiting
			return best, waiting
		}
		i = j
	}
	return place{node: none}, failure
}

// isUrgent reports whether the goal cannot wait for an overload to end, because one more failure could stop a range.
func isUrgent(g Goal) bool {
	switch g {
	case GoalJoint, GoalQuorum, GoalReplace, GoalFactor:
		return true
	}
	return false
}

// rankClasses sets p.classes to the eligible classes, best first. It reports whether constraints excluded any.
func (p *pass) rankClasses(q *search) (constrained bool) {
	s := p.snap
	p.classes = p.classes[:0]
	var buf [16]seat
	seats := s.seatsOf(&q.keep, buf[:])
	for c := range s.classes {
		if s.classes[c].eligible == 0 || p.avoidsZoneOf(q, int32(c)) {
			continue
		}
		newCost := s.cost(q.view.rules, append(seats, seat{int32(c), q.kind}))
		switch p.costRejection(q, newCost) {
		case reasonNone:
			p.classes = append(p.classes, candidate{int32(c), newCost})
		case reasonConstraints:
			constrained = true
		}
	}
	p.visits += len(s.classes)
	slices.SortStableFunc(p.classes, func(a, b candidate) int { return a.cost.compare(b.cost) })
	return constrained
}

// tierShift returns how far to shift a proximity to the right to ignore the tiers below Policy.FailedTier, such as the
// racks within a zone.
func (p *pass) tierShift() int { return tierBits * (maxTiers - 1 - max(0, p.guard.tier)) }

// findTargetIn returns the node of these classes that is best for the balance. If no node can take the replica now, but
// some are only busy or overloaded, it returns the reason to wait.
func (p *pass) findTargetIn(q *search, group []candidate) (best place, waiting reason) {
	best = place{node: none, cost: group[0].cost}
	var top [maxScores]rankedNode
	n := 0
	for _, c := range group {
		nodes := p.snap.classes[c.class].nodes
		p.visits += len(nodes)
		for _, at := range nodes {
			if why := p.nodeRejection(q, at); why != reasonNone {
				switch {
				case why == reasonNodeBusy:
					waiting = reasonTargetsBusy
				case why.isTransient() && waiting == reasonNone:
					waiting = reasonOverloaded
				}
				continue
			}
			r := rankedNode{at, p.targetLoad.deltaAdd(&p.snap.nodes[at], q.bytes()), p.tieBreak(at, q.view)}
			if q.view.observers.has(at) {
				r.delta -= takeOverBonus
			}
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

// rankedNode is a node, and how much a replica there would increase the imbalance.
type rankedNode struct {
	node     slot
	delta    float64
	tieBreak uint64
}

func (a rankedNode) before(b rankedNode) bool {
	if a.delta != b.delta {
		return a.delta < b.delta
	}
	return a.tieBreak < b.tieBreak
}

// tieBreak returns a value that differs by range and seed.
func (p *pass) tieBreak(at slot, v *view) uint64 {
	z := (uint64(at)+1)*0x9e3779b97f4a7c15 ^ (uint64(v.entry.id)+p.seed)*0xbf58476d1ce4e5b9
	z = (z ^ (z >> 30)) * 0x94d049bb133111eb
	return z ^ (z >> 31)
}

func (p *pass) score(at slot, newCost cost, delta float64) Score {
	tiers := float64(newCost.proximity) / (1 << (tierBits * (maxTiers - 1)))
	score := Score{
		Node:  p.snap.nodes[at].ID,
		Score: float64(newCost.violations)*1e6 + float64(newCost.missedPreferences)*1e4 + tiers*100 + delta,
		Parts: fmt.Sprintf("violated constraints %d, missed preferences %d, shared localities %s, balance %+.4f",
			newCost.violations, newCost.missedPreferences, formatProximity(newCost.proximity), delta),
	}
	add := func(n int, weight float64, what string) {
		if n > 0 {
			score.Score += float64(n) * weight
			score.Parts += fmt.Sprintf(", %s %d", what, n)
		}
	}
	add(newCost.onObserverNodes, 2e3, "voters on nodes for observers")
	add(newCost.drawbacks, 1, "nodes that suit another role better")
	return score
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
	s := p.snap
	for i := range s.nodes {
		n := &s.nodes[i]
		if !n.hasRecord && len(n.held) == 0 {
			continue
		}
		voters := q.view.voters // for a node that keeps its voter
		if !q.keep.has(slot(i)) {
			voters = q.result(slot(i))
		}
		newCost := s.costOf(q.view, voters)
		c := p.score(slot(i), newCost, p.targetLoad.deltaAdd(n, q.bytes()))
		rejection := p.nodeRejection(q, slot(i))
		if rejection == reasonNone {
			rejection = p.costRejection(q, newCost)
		}
		switch {
		case rejection == reasonConstraints:
			c.RejectReason = "would violate " + s.violatedConstraints(q.view, voters)
		case rejection == reasonFull:
			c.RejectReason = s.lackOfRoom(q.view, q.kind, slot(i))
		case rejection == reasonRefused:
			c.RejectReason = rejection.String() + ": " + q.view.extra.refused[n.ID]
		case rejection == reasonStorageFault:
			c.RejectReason = rejection.String() + ": " + n.Faults[q.view.rules.Group].Reason
		case rejection != reasonNone:
			c.RejectReason = rejection.String()
		}
		all = append(all, c)
	}
	slices.SortStableFunc(all, func(a, b Score) int {
		return cmp.Or(cmp.Compare(min(1, len(a.RejectReason)), min(1, len(b.RejectReason))),
			cmp.Compare(a.Score, b.Score), cmp.Compare(a.Node, b.Node))
	})
	return all
}

// replaceVoter proposes to replace a voter, and others with it if the constraints leave no other way. The argument out
// is the voter's node.
func (p *pass) replaceVoter(v *view, g Goal, out slot, cause string) (*proposal, reason) {
	q := p.newSearch(v, g, out)
	q.lastResort = g == GoalDrain && p.snap.nodes[out].State == Leaving && p.snap.nodes[out].moves == 0
	if g == GoalReplace || g == GoalQuorum {
		var blockedBy reason
		q.zone, q.slow, blockedBy = p.replacementPace(v, g, out)
		if blockedBy != reasonNone {
			return nil, blockedBy
		}
		q.slow = q.slow && g == GoalReplace
	}
	change, why := p.replaceVoterBy(&q, out, cause)
	if why == reasonZoneFailure && p.snap.nodes[out].State == Failed {
		change, why = p.replaceDespiteZoneFailure(q, out, cause)
	}
	if !why.meansNoTarget() || g == GoalQuorum { // GoalQuorum moves no healthy voter; GoalReplace comes next
		return change, why
	}
	if several, blockedBy := p.replaceSeveral(&q, out, cause); several != nil || blockedBy != reasonNone {
		return several, blockedBy
	}
	return nil, why
}

// replaceVoterBy is like replaceVoter, with a search that the caller has prepared.
func (p *pass) replaceVoterBy(q *search, out slot, cause string) (*proposal, reason) {
	v := q.view
	removes := set{}.with(out)
	adds := set{size: 1} // the node is not chosen yet, and keepsQuorum needs only the count
	switch n := &p.snap.nodes[out]; {
	case p.movesLeft(q.slow) < 1:
		return nil, reasonMoveLimit
	case n.alive() && n.moves >= p.movesPerNode(q.slow), p.awaitsSource(q):
		return nil, reasonSourceBusy
	case !v.keepsQuorum(adds, removes):
		return nil, p.quorumReason(v)
	}
	found, why := p.findTarget(q)
	if why != reasonNone {
		if q.zone != nil && why == reasonNoNode {
			why = reasonZoneFailure
		}
		return nil, why
	}
	change := &proposal{goal: q.goal, voters: q.result(found.node), leader: none, scores: found.scores}
	change.adds.add(found.node)
	change.removes.add(out)
	if v.entry.leader == out || v.entry.leader == none {
		change.leader = p.bestLeader(v, change.voters, change.adds, none /* excluded */)
	}
	action := "moving its replica to"
	if q.kind != v.voters.kindOf(out) {
		action = "adding it on"
	} else if q.kind == Witness {
		action = "moving its witness to"
	}
	change.reason = fmt.Sprintf("%s: %s %s", cause, action, p.snap.idOf(found.node))
	return change, reasonNone
}

// quorumReason returns why keepsQuorum failed: the range has already lost its quorum, or the change would lose it.
func (p *pass) quorumReason(v *view) reason {
	if v.caughtUp.size < quorum(v.voters.size) {
		return reasonQuorumLost
	}
	return reasonUnsafe
}

// removeVoter proposes to remove a voter without a replacement.
func (p *pass) removeVoter(v *view, g Goal, out slot, cause string) (*proposal, reason) {
	rest := v.voters.without(out)
	removes := set{}.with(out)
	switch {
	case !v.keepsQuorum(set{}, removes):
		return nil, p.quorumReason(v)
	case !p.snap.mayGiveUp(v, out):
		return nil, reasonNotInSync
	case p.snap.costOf(v, rest).violations > p.snap.costOf(v, v.voters).violations:
		return nil, reasonConstraints
	}
	change := &proposal{goal: g, voters: rest, removes: removes, leader: none}
	if v.entry.leader == out {
		change.leader = p.bestLeader(v, rest, set{} /* added */, none)
	}
	change.reason = cause
	return p.withinLimits(change)
}
