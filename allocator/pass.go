package allocator

import "slices"

// A pass is one call of Decide. It classifies the ranges that have changed (dirty.go), and then serves the goals in
// order. It applies each decision to the snapshot tentatively, so that later decisions take it into account, and rolls
// them all back at its end. The caller records the decisions that it accepts with Begin.

// goal is a reason to change a range. Its wants function reports whether the range needs a change; it runs for every
// range, so it must be cheap. Its plan function returns a proposal, or the reason why the change is blocked.
type goal struct {
	goal  Goal
	wants func(s *Snapshot, v *view) bool
	plan  func(p *pass, v *view) (*proposal, reason)
}

// goalsByPriority returns the goals that look at one range at a time.
func goalsByPriority() [12]goal {
	return [...]goal{
		{GoalJoint, needsJointCleanup, planJointCleanup},
		{GoalQuorum, needsQuorumRepair, planQuorumRepair},
		{GoalRequested, hasUnmetRequest, planRequested},
		{GoalReplace, hasFailingVoter, planReplace},
		{GoalDrain, needsDrain, planDrain},
		{GoalFactor, hasWrongVoterCount, planVoterCount},
		{GoalConstraint, missesConstraint, planConstraint},
		{GoalDiversity, couldBeMoreDiverse, planDiversity},
		{GoalBalance, hasVoterOnFullDisk, planShedding}, // only full disks; pass.balance does the rest
		{GoalLeader, needsBetterLeader, planLeader},
		{GoalSplit, isHotOnLoadedNode, planHotRangeTransfer},
		{GoalObserver, needsObserverChange, planObservers},
	}
}

// proposal is the internal form of a Decision, with slots instead of node IDs.
type proposal struct {
	goal          Goal
	voters        set // empty: unchanged
	adds, removes set
	leader        slot // none: unchanged, or any voter
	inPlace       bool // see Decision.InPlace
	reason        string
	scores        []Score
}

// A pass measures its work in visits, where one visit is the comparison of one node. Its budget is planVisits, and work
// that leads to a decision is free.
const (
	rangeVisitCost   = 50 // visits charged for looking at a range
	minBudgetDivisor = 50 // each bucket gets at least budget/minBudgetDivisor visits
)

// maxScores is the number of compared nodes that a decision lists.
const maxScores = 4

type pass struct {
	snap       *Snapshot
	seed       uint64
	limit      int // maximum number of decisions
	goals      [12]goal
	guard      guard
	targetLoad targetLoad
	decisions  []Decision
	blocked    []BlockedGoal // why balancing is blocked
	tentative  []row         // ranges whose decisions are rolled back at the end of the pass
	visits     int
	explaining bool        // the pass runs for Explain, and scores every node
	explained  *view       // for Explain: the range
	searches   []search    // for Explain: all searches so far
	waitReason reason      // for Explain: what the last blocked search waits for
	classes    []candidate // the result of rankClasses
}

// Decide returns at most limit decisions in goal order, and the reasons why other goals are blocked. It decides nothing
// for ranges that are busy or have a decision in flight. Call Begin for each accepted decision before the next Decide.
//
// The planner has nothing left to do if Decide returns nothing and Unprocessed is 0. If one pass cannot look at
// everything, the next one resumes where it stopped. The same history and seed give the same decisions. The seed breaks
// ties, so that several schedulers choose different nodes.
func Decide(s *Snapshot, seed uint64, limit int) ([]Decision, []BlockedGoal) {
	p := newPass(s, seed, limit)
	s.unpark()
	p.classifyDirty()
	isOpen := s.policy.WindowClosed == ""
	for b := range s.pending {
		// Balancing starts from nodes, so it has no bucket. Replicas are balanced just before the first bucket of
		// GoalLeader, leaders after the last bucket.
		if b == int(bucketOf(GoalLeader, true /* urgent */)) && s.mayBalance() && isOpen {
			p.balanceCopies()
		}
		p.serve(b)
	}
	if s.mayBalance() && isOpen {
		p.balanceRest()
	} else if s.mayBalance() {
		p.probeBalance()
	}
	for _, at := range slices.Backward(p.tentative) {
		s.end(at)
	}
	s.quietAt = 0
	if len(p.decisions) == 0 && s.resumeAt == [numBuckets]int{} {
		s.quietAt = s.version + 1
	}
	p.tentative = nil
	slices.SortStableFunc(p.decisions, func(a, b Decision) int { return int(a.Goal) - int(b.Goal) })
	return p.decisions, p.blockedGoals()
}

// SetIncomplete records whether the snapshot lacks ranges or leaders of which the caller will learn in a moment.
// Balancing waits meanwhile, because the sums of the nodes are wrong. Repairs do not wait.
func (s *Snapshot) SetIncomplete(incomplete bool) {
	if s.incomplete != incomplete {
		s.incomplete = incomplete
		s.quietAt = 0
	}
}

func (s *Snapshot) mayBalance() bool { return !s.incomplete && !s.nodesDirty() }

func (p *pass) balanceCopies() {
	p.balanceSpans()
	p.balance()
}

func (p *pass) balanceRest() {
	p.balanceLeaders()
	p.balanceObservers()
	p.narrowScatter()
}

func newPass(s *Snapshot, seed uint64, limit int) *pass {
	s.refreshTopology()
	p := &pass{snap: s, seed: seed, limit: limit, goals: goalsByPriority()}
	p.guard = s.newGuard()
	p.targetLoad = s.newTargetLoad()
	s.setHotLoad(&p.targetLoad)
	return p
}

// serve works through one bucket, starting where the previous pass stopped. It uses at most half of the remaining
// budget. So a bucket full of blocked ranges, such as those of a suspect zone, cannot starve the later buckets.
func (p *pass) serve(bucket int) {
	s := p.snap
	list := s.pending[bucket]
	if len(list) == 0 || bucket == parkedBucket {
		return
	}
	var stale, parked []row
	from, seen := s.resumeAt[bucket]%len(list), 0
	maxVisits := p.visits + max((s.effort.visits-p.visits)/2, s.effort.visits/minBudgetDivisor)
	for ; seen < len(list) && len(p.decisions) < p.limit && p.visits < maxVisits; seen++ {
		at := list[(from+seen)%len(list)]
		before := p.visits
		p.visits += rangeVisitCost
		if s.entries[at].flags&isInFlight != 0 {
			continue
		}
		var v view
		s.fillView(at, &v)
		if v.extra.busy != "" {
			continue // the range became busy after it was classified
		}
		change, g, why := p.decide(&v)
		if change == nil {
			s.setReason(at, g, why)
			if why == reasonNone {
				stale = append(stale, at) // nothing left to do
			} else if s.mayPark(&v, g, why) {
				parked = append(parked, at)
			}
			continue
		}
		p.accept(&v, change)
		p.visits = before
	}
	s.resumeAt[bucket] = from + seen
	if seen == len(list) {
		s.resumeAt[bucket] = 0
	}
	for _, at := range parked {
		s.park(at)
	}
	for _, at := range stale {
		p.classify(at)
	}
}

// decide returns the proposal of the first goal that has one. Otherwise it returns the first blocked goal and its
// reason. While a goal waits only for a limit on concurrent moves, later goals must not move the range's replicas: they
// might move the wrong voter, or take the target that the waiting goal needs.
func (p *pass) decide(v *view) (change *proposal, blockedGoal Goal, blockedBy reason) {
	waiting := false
	for i := range p.goals {
		g := &p.goals[i]
		if !g.applies(p.snap, v, waiting) {
			continue
		}
		change, why := p.plan(g, v)
		if change != nil {
			return change, g.goal, reasonNone
		}
		waiting = waiting || why.isMoveLimit()
		if blockedBy == reasonNone {
			blockedGoal, blockedBy = g.goal, why
		}
	}
	return nil, blockedGoal, blockedBy
}

// applies reports whether the goal should plan a change of the range. waiting is set if an earlier goal waits for a
// limit on concurrent moves.
func (g *goal) applies(s *Snapshot, v *view, waiting bool) bool {
	switch {
	case v.joint && g.goal > GoalJoint: // the range must leave its joint configuration first
		return false
	case g.goal != GoalQuorum && s.lacksCopyInSync(v): // no leader could make a change
		return false
	case v.steady && g.goal < GoalFactor, waiting && (g.goal < GoalLeader || g.goal == GoalObserver):
		return false
	}
	return g.wants(s, v)
}

// accept adds the decision, and applies it to the snapshot until the pass ends.
func (p *pass) accept(v *view, change *proposal) {
	s := p.snap
	d := s.decision(v, change)
	if d.Repairs != 0 {
		p.outage(s.scopeOf(v.row, d.Goal)).running++
	}
	p.decisions = append(p.decisions, d)
	p.tentative = append(p.tentative, v.row)
	s.setReason(v.row, GoalNone, reasonNone)
	s.begin(v.row, inFlight{decision: d, effect: s.effectOf(v.entry, &d)})
}

func (s *Snapshot) decision(v *view, change *proposal) Decision {
	d := Decision{
		Range:      v.entry.id,
		Generation: v.entry.generation,
		Goal:       change.goal,
		Leader:     s.idOf(change.leader),
		Reason:     change.reason,
		Scores:     change.scores,
	}
	if change.voters.size > 0 {
		d.Voters = s.ids(change.voters.slice())
		if witnesses := change.voters.ofKind(Witness); witnesses.size > 0 {
			d.Witnesses = s.ids(witnesses.slice())
		}
		if observers := v.observersAfter(change); observers.size > 0 {
			d.Observers = s.ids(observers.slice())
		}
	}
	if change.adds.size > 0 {
		d.Adds, d.Bytes = s.ids(change.adds.slice()), v.entry.bytes
		// The load and the bytes of partitioned shards are balanced in turn. If many of them moved at once for their
		// load, others would have to move back for their bytes.
		d.Small = v.isSmall() && !(d.Goal == GoalBalance && v.entry.partitioned)
		copiesData := d.KindOn(d.Adds[0]) != Witness && !change.inPlace
		if d.Goal == GoalReplace && copiesData && !d.Small {
			d.Source = s.idOf(v.entry.leader)
		}
	}
	if change.removes.size > 0 {
		d.Removes = s.ids(change.removes.slice())
	}
	s.markRepair(v, change, &d)
	return d
}

// view is a range as the goals see it.
type view struct {
	row              row
	entry            *entry
	rules            *rules
	extra            extra
	voters           set // in a joint configuration, the new voters
	learners         set // without the observers
	observers        set
	outgoing         set
	caughtUp         set // the voters that are alive and up to date
	caughtUpOutgoing int // number of outgoing voters that are alive and up to date
	forgone          int // see forgoneVoters
	joint            bool
	steady           bool // all replicas but the observers are healthy voters, and extra is empty
}

func (s *Snapshot) fillView(at row, v *view) {
	e := &s.entries[at]
	*v = view{row: at, entry: e, rules: &s.rules[e.rules], steady: e.flags&hasExtra == 0}
	v.extra.requestedLeader, v.forgone = none, s.forgoneVoters(e.keyspace, v.rules)
	if !v.steady {
		v.extra = s.extra[at]
	}
	for i := range e.numReplicas {
		x := &e.replicas[i]
		if x.kind == Observer {
			v.observers.addAs(x.node, Observer)
			continue
		}
		n := &s.nodes[x.node]
		caughtUp := e.behind&(1<<i) == 0 && n.alive()
		if (e.flags&hasExtra != 0 || len(n.Faults)+len(n.Debts) > 0) && s.isDoubtful(v, x.node) {
			v.steady, caughtUp = false, caughtUp && (v.rules.Dataless || !s.hasFault(v, x.node, Down))
		}
		v.steady = v.steady && x.role == Voter && n.healthy && caughtUp && x.sync == SyncComplete &&
			(x.kind == Copy || x.node != e.leader)
		switch x.role {
		case Learner:
			v.learners.addAs(x.node, x.kind)
			continue
		case Outgoing:
			v.outgoing.add(x.node)
			v.joint = true
			if caughtUp {
				v.caughtUpOutgoing++
			}
			continue
		case Incoming:
			v.joint = true
		}
		v.voters.addAs(x.node, x.kind)
		if caughtUp {
			v.caughtUp.addAs(x.node, x.kind)
		}
	}
}

func (v *view) isSmall() bool { return v.entry.small || v.rules.Dataless }

func quorum(n int) int { return n/2 + 1 }

// keepsQuorum reports whether a majority of the voters is alive and up to date at every step of the change, in any
// order of the steps. It tries each intermediate state: some voters were added, some up-to-date voters removed, and
// some lagging voters removed. Replicas are swapped one at a time through a joint configuration, so the number of
// voters stays between its initial and its final value. A new replica is up to date before it votes.
func (v *view) keepsQuorum(adds, removes set) bool {
	caughtUpRemoves := 0
	for _, n := range removes.slice() {
		if v.caughtUp.has(n) {
			caughtUpRemoves++
		}
	}
	voterRemoves := 0 // removes may also contain learners
	for _, n := range removes.slice() {
		if v.voters.has(n) {
			voterRemoves++
		}
	}
	growth := adds.size - voterRemoves
	for added := range adds.size + 1 {
		for caughtUpGone := range caughtUpRemoves + 1 {
			for laggingGone := range voterRemoves - caughtUpRemoves + 1 {
				if d := added - caughtUpGone - laggingGone; d < min(0, growth) || d > max(0, growth) {
					continue
				}
				if v.caughtUp.size+added-caughtUpGone < quorum(v.voters.size+added-caughtUpGone-laggingGone) {
					return false
				}
			}
		}
	}
	return true
}

// recordBlocked records why a goal is blocked as a whole, and not for a particular range. Balancing uses it.
func (p *pass) recordBlocked(g Goal, why reason) {
	if why != reasonNone {
		p.blocked = append(p.blocked, BlockedGoal{Goal: g, Reason: p.reasonText(g, why), Window: why == reasonWindow})
	}
}

// blockedGoals returns one element for each blocked goal and reason, with the number of ranges affected.
func (p *pass) blockedGoals() []BlockedGoal {
	blocked := p.blocked
	for g := range p.snap.blocked {
		for why, t := range p.snap.blocked[g] {
			if t.count == 0 {
				continue
			}
			h := BlockedGoal{
				Goal:   Goal(g),
				Reason: p.reasonText(Goal(g), reason(why)),
				Count:  t.count,
				Guard:  reason(why) == reasonManyFailures,
				Window: reason(why) == reasonWindow,
			}
			if t.count == 1 {
				h.Range = t.ids
			}
			blocked = append(blocked, h)
		}
	}
	slices.SortStableFunc(blocked, func(a, b BlockedGoal) int { return int(a.Goal) - int(b.Goal) })
	return blocked
}
