package allocator

import "slices"

// A pass classifies what changed (dirty.go), then serves the goals in order. A decision counts for all later ones of
// the same pass, and is rolled back at its end, until Begin records it.

// goal is a reason to change a range. wants reports whether the goal needs anything; it runs for every range, so it
// must be cheap. plan returns a proposal, or the reason why there is none.
type goal struct {
	goal  Goal
	wants func(s *Snapshot, v *view) bool
	plan  func(p *pass, v *view) (*proposal, reason)
}

// goalsByPriority returns the goals that look at one range at a time.
func goalsByPriority() [11]goal {
	return [...]goal{
		{GoalJoint, wantsJoint, planJoint},
		{GoalQuorum, wantsQuorum, planQuorum},
		{GoalRequested, wantsRequested, planRequested},
		{GoalReplace, wantsReplace, planReplace},
		{GoalDrain, wantsDrain, planDrain},
		{GoalFactor, wantsFactor, planFactor},
		{GoalConstraint, wantsConstraint, planConstraint},
		{GoalDiversity, wantsDiversity, planDiversity},
		{GoalBalance, wantsRoom, planRoom}, // only full disks; pass.balance does the rest
		{GoalLeader, wantsLeader, planLeader},
		{GoalSplit, wantsSplit, planSplit},
	}
}

// proposal is a decision in the planner's own terms.
type proposal struct {
	goal          Goal
	voters        set // empty: unchanged
	adds, removes set
	leader        slot // none: unchanged, or any voter
	reason        string
	scores        []Score
}

// The work of a pass is counted in compared nodes, for ranges that get no decision (planVisits). visitRange is the cost
// of looking at a range. Each bucket gets at least 1/visitsLeast of the budget.
const (
	visitRange  = 50
	visitsLeast = 50
)

// scoresKept is the number of compared nodes that a decision lists.
const scoresKept = 4

type pass struct {
	s          *Snapshot
	seed       uint64
	limit      int
	goals      [11]goal
	guard      guard
	targetLoad targetLoad
	out        []Decision
	held       []Withheld
	tried      []row
	visits     int
	all        bool     // list every compared node
	searches   []search // of this pass, if all is set
	delay      reason   // for Explain: what the last blocked search waits for
	classes    []candidate
}

// Decide returns at most limit decisions in goal order, and the reasons why other goals are blocked. It decides nothing
// for ranges that are busy or have a decision in flight. Call Begin for each accepted decision before the next Decide.
//
// The snapshot is at rest if Decide returns nothing and Unprocessed is 0. If one pass cannot look at everything, the
// next one resumes where it stopped. The same history and seed give the same decisions. The seed breaks ties, so that
// several schedulers choose different nodes.
func Decide(s *Snapshot, seed uint64, limit int) ([]Decision, []Withheld) {
	p := newPass(s, seed, limit)
	p.classifyDirty()
	for b := range s.pending {
		// Balancing starts from nodes, so it has no bucket. Replicas are balanced just before the first bucket of
		// GoalLeader, leaders after the last bucket.
		if b == int(bucketOf(GoalLeader, true)) && !s.nodesDirty() {
			p.balance()
		}
		p.serve(b)
	}
	if !s.nodesDirty() {
		p.balanceLeaders()
		p.narrowScatter()
	}
	for _, at := range slices.Backward(p.tried) {
		s.end(at)
	}
	if s.quietAt = 0; len(p.out) == 0 && s.resumeAt == [buckets]int{} {
		s.quietAt = s.version + 1
	}
	p.tried = nil
	slices.SortStableFunc(p.out, func(a, b Decision) int { return int(a.Goal) - int(b.Goal) })
	return p.out, p.withheld()
}

func newPass(s *Snapshot, seed uint64, limit int) *pass {
	s.refreshTopology()
	p := &pass{s: s, seed: seed, limit: limit, goals: goalsByPriority()}
	p.guard = s.newGuard()
	p.targetLoad = s.newTargetLoad()
	s.setHotLoad(&p.targetLoad)
	return p
}

// serve works through one bucket. If a pass cannot finish it, the next one resumes there. Half of the remaining work is
// left for the buckets that follow, so that ranges that wait for long, such as those of a suspect zone, block no
// others.
func (p *pass) serve(bucket int) {
	s := p.s
	list := s.pending[bucket]
	if len(list) == 0 {
		return
	}
	var stale []row
	from, seen := s.resumeAt[bucket]%len(list), 0
	most := p.visits + max((s.effort.visits-p.visits)/2, s.effort.visits/visitsLeast)
	for ; seen < len(list) && len(p.out) < p.limit && p.visits < most; seen++ {
		at := list[(from+seen)%len(list)]
		before := p.visits
		p.visits += visitRange
		if s.entries[at].flags&isInFlight != 0 {
			continue
		}
		var v view
		s.fillView(at, &v)
		if v.x.busy != "" {
			continue // since it was classified
		}
		x, g, w := p.decide(&v)
		if x == nil {
			s.setReason(at, g, w)
			if w == reasonNone {
				stale = append(stale, at) // nothing left to do
			}
			continue
		}
		p.accept(&v, x)
		p.visits = before
	}
	if s.resumeAt[bucket] = from + seen; seen == len(list) {
		s.resumeAt[bucket] = 0
	}
	for _, at := range stale {
		p.classify(at)
	}
}

// decide returns the first proposal of any goal. Without one, it returns the first reason. If a goal only waits for its
// turn, later goals do not move the range's replicas meanwhile: they might move another voter, or take the place that
// the waiting goal needs.
func (p *pass) decide(v *view) (x *proposal, held Goal, because reason) {
	waiting := false
	for i := range p.goals {
		g := &p.goals[i]
		if !g.isAsked(p.s, v, waiting) {
			continue
		}
		x, w := g.plan(p, v)
		if x != nil {
			return x, g.goal, reasonNone
		}
		waiting = waiting || w.isTurn()
		if because == reasonNone {
			held, because = g.goal, w
		}
	}
	return nil, held, because
}

// isAsked reports whether to ask the goal, given whether an earlier goal waits for its turn.
func (g *goal) isAsked(s *Snapshot, v *view, waiting bool) bool {
	switch {
	case v.joint && g.goal > GoalJoint: // it must be left first
		return false
	case v.steady && g.goal < GoalFactor, waiting && g.goal < GoalLeader:
		return false
	}
	return g.wants(s, v)
}

// accept adds the decision, and counts it for the rest of the pass.
func (p *pass) accept(v *view, x *proposal) {
	s := p.s
	d := s.decision(v, x)
	p.out = append(p.out, d)
	p.tried = append(p.tried, v.at)
	f := effect{adds: x.adds, removes: x.removes, voters: x.voters, leader: v.e.leader}
	if x.voters.n == 0 {
		f.voters = v.holders()
	}
	if x.leader != none {
		f.leader = x.leader
	} else if f.leader != none && !f.voters.has(f.leader) {
		f.leader = none
	}
	s.setReason(v.at, GoalNone, reasonNone)
	s.begin(v.at, inFlight{decision: d, effect: f})
}

func (s *Snapshot) decision(v *view, x *proposal) Decision {
	d := Decision{
		Range:      v.e.id,
		Generation: v.e.generation,
		Goal:       x.goal,
		Leader:     s.idOf(x.leader),
		Reason:     x.reason,
		Scores:     x.scores,
	}
	if x.voters.n > 0 {
		d.Voters = s.ids(x.voters.slice())
	}
	if x.adds.n > 0 {
		d.Adds, d.Bytes = s.ids(x.adds.slice()), v.e.bytes
	}
	if x.removes.n > 0 {
		d.Removes = s.ids(x.removes.slice())
	}
	return d
}

// view is a range as the goals see it.
type view struct {
	at               row
	e                *entry
	r                *rules
	x                extra
	voters           set // of the newer half, if the configuration is joint
	learners         set
	outgoing         set
	caughtUp         set // of the voters, those that are alive and up to date
	caughtUpOutgoing int // the same, of the outgoing voters
	joint            bool
	steady           bool // only healthy voters, and nothing was requested
}

func (s *Snapshot) fillView(at row, v *view) {
	e := &s.entries[at]
	*v = view{at: at, e: e, r: &s.rules[e.rules], steady: e.flags&hasExtra == 0}
	v.x.requestedLeader = none
	if !v.steady {
		v.x = s.extra[at]
	}
	for i := range e.n {
		x := &e.replicas[i]
		n := &s.nodes[x.node]
		caughtUp := e.behind&(1<<i) == 0 && n.alive()
		v.steady = v.steady && x.role == Voter && n.steady && caughtUp
		switch x.role {
		case Learner:
			v.learners.add(x.node)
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
		v.voters.add(x.node)
		if caughtUp {
			v.caughtUp.add(x.node)
		}
	}
}

// holders returns the nodes that hold a replica of any role.
func (v *view) holders() (r set) {
	for i := range v.e.n {
		r.add(v.e.replicas[i].node)
	}
	return r
}

func quorum(n int) int { return n/2 + 1 }

// safe reports whether a majority of the voters is alive and up to date at every step of the change, in any order. It
// tries each intermediate state, counting added voters (a), removed up-to-date ones (w) and other removed ones (b).
// Replicas are swapped one at a time through a joint configuration, so the number of voters stays between the first and
// the last. A new replica is up to date before it votes.
func (v *view) safe(adds, removes set) bool {
	removed := 0
	for _, n := range removes.slice() {
		if v.caughtUp.has(n) {
			removed++
		}
	}
	voting := 0 // of removes; a learner does not vote
	for _, n := range removes.slice() {
		if v.voters.has(n) {
			voting++
		}
	}
	more := adds.n - voting
	for a := range adds.n + 1 {
		for w := range removed + 1 {
			for b := range voting - removed + 1 {
				if d := a - w - b; d < min(0, more) || d > max(0, more) {
					continue
				}
				if v.caughtUp.n+a-w < quorum(v.voters.n+a-w-b) {
					return false
				}
			}
		}
	}
	return true
}

// withhold records why balance, which concerns no single range, is blocked.
func (p *pass) withhold(g Goal, w reason) {
	if w != reasonNone {
		p.held = append(p.held, Withheld{Goal: g, Reason: p.reasonText(g, w)})
	}
}

// withheld returns each reason once, with the number of ranges.
func (p *pass) withheld() []Withheld {
	held := p.held
	for g := range p.s.blocked {
		for w, t := range p.s.blocked[g] {
			if t.count == 0 {
				continue
			}
			h := Withheld{
				Goal:   Goal(g),
				Reason: p.reasonText(Goal(g), reason(w)),
				Count:  t.count,
				Guard:  reason(w) == reasonManyFailures,
			}
			if t.count == 1 {
				h.Range = t.ids
			}
			held = append(held, h)
		}
	}
	slices.SortStableFunc(held, func(a, b Withheld) int { return int(a.Goal) - int(b.Goal) })
	return held
}
