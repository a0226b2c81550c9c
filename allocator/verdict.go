package allocator

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// Verdicts
//
// Judge compares a range with its promise. Status, the checks before a stop, and forecasts all use it, so they cannot
// disagree. lineup.go has the rules by which a range serves, promise.go derives what it must survive, and totals.go
// keeps the sums. See docs/design/placement.md.

// Service is what the nodes report about the leader of a range.
type Service uint8

// The states of service.
const (
	Serving    Service = iota // a leader is ready, or the caller does not ask the nodes
	Leaderless                // the nodes have answered, and none has a leader that is ready
	Unreported                // the nodes have not reported on the range yet
	// Settling means that the range worked a moment ago, and now shows only what a hand-over, a split or a merge
	// causes. The caller must end this state after a few seconds.
	Settling
)

// Motive is the reason why a range has to move.
type Motive uint8

// The motives.
const (
	NoMotive         Motive = iota
	MotiveConstraint        // its voters violate a constraint
	MotiveVacate            // a voter or the leader is on a node that has failed, is leaving or is drained
	MotiveObserver          // it lacks an observer, or has one in the wrong place
)

// Verdict is the state of a range compared with its promise. Verdicts are comparable.
type Verdict struct {
	// Unknown is set if the range may or may not serve. It then survives nothing.
	Unknown bool
	Outage  Outage
	// Working counts the voting copies that work, up to Wanted. A copy works if its node is alive, it has caught up and
	// is in sync, and it is neither Unfit nor Down.
	Working, Wanted                   int
	WorkingWitnesses, WantedWitnesses int
	Promised, Survives                Survival
	// DependsOn names a node or a domain whose loss would stop the range, such as "n3" or "zone=a". It is set only if
	// the range serves, and survives less than it has promised.
	DependsOn string
	// Violated is the first required or forbidden constraint that the voters violate, such as "+region=eu".
	Violated string

	// The remaining fields explain the verdict, but do not change it.
	Motive            Motive
	Paused            bool // no other copy may take over
	OutOfSync         bool // a voting copy is not in the in-sync set
	Alone             bool // only one copy is in that set, although the shard has other voters
	WitnessSharesZone bool
}

// Kept reports whether the range is known to keep its promise.
func (v Verdict) Kept() bool {
	return !v.Unknown && v.Outage == NoOutage && !v.LacksCopies() && !v.Exposed() && v.Violated == ""
}

// LacksCopies reports whether fewer copies or witnesses work than the policy wants.
func (v Verdict) LacksCopies() bool {
	return v.Working < v.Wanted || v.WorkingWitnesses < v.WantedWitnesses
}

// Exposed reports whether a loss that the range has promised to survive would stop it.
func (v Verdict) Exposed() bool { return v.Survives.Rank < v.Promised.Rank }

// Judge returns the verdict on a range. If nodes are given, it is the verdict after their loss. It changes no facts.
func Judge(s *Snapshot, id base.RangeID, without ...base.NodeID) Verdict {
	at, ok := s.byRange[id]
	if !ok {
		return Verdict{Unknown: true, Survives: survivesNothing}
	}
	var v view
	s.fillView(at, &v)
	return s.judge(&v, v.membersOn(func(n slot) bool { return slices.Contains(without, s.nodes[n].ID) }))
}

// membersOn returns the range's replicas on the selected nodes, without observers.
func (v *view) membersOn(selected func(slot) bool) (m members) {
	for i, r := range v.entry.replicas[:v.entry.numReplicas] {
		if r.kind != Observer && selected(r.node) {
			m |= 1 << i
		}
	}
	return m
}

func (s *Snapshot) judge(v *view, lost members) Verdict {
	e := v.entry
	l := s.lineupOf(v, e.service == Settling && lost == 0)
	out := Verdict{Outage: l.outage(), Promised: s.promised(v.rules), Survives: survivesNothing, Paused: e.paused}
	if lost != 0 {
		out.Outage = l.outageWithout(lost)
		l.up, l.current, l.running, l.fit = l.up&^lost, l.current&^lost, l.running&^lost, l.fit&^lost
	}
	if out.Outage == NoOutage && e.service == Leaderless {
		out.Outage = NoLeader
	}
	out.Unknown = out.Outage == NoOutage && e.service == Unreported
	out.Wanted, out.WantedWitnesses = s.wantedCopies(v), v.wanted(Witness)
	out.Working = min(out.Wanted, (l.fit & l.voters()).count())
	out.WorkingWitnesses = min(out.WantedWitnesses, (l.current & l.voters() &^ l.copies).count())
	if out.Outage == NoOutage && !out.Unknown {
		var weakest weakness
		out.Survives, weakest = s.survival(&l)
		if out.Exposed() {
			out.DependsOn = s.describeWeakness(v, weakest, out.Promised)
		}
	}
	out.Violated = s.firstViolated(v)
	out.Motive = s.motiveOf(v, out.Violated != "")
	if v.hasInSyncSet() {
		out.OutOfSync = l.copies&l.voters()&^l.inSync != 0
		out.Alone = l.inSync.count() == 1 && l.voters().count() > 1
		var buf [base.MaxReplicas]seat
		out.WitnessSharesZone = s.zoneSharedByWitness(s.seatsOf(&v.voters, buf[:])) != ""
	}
	return out
}

// redundancy is the part of a verdict by which the planner can rank ranges. It excuses nothing.
type redundancy struct {
	outage          Outage
	working, wanted int
	survives        Survival
}

func (s *Snapshot) redundancy(v *view) redundancy {
	l := s.lineupOf(v, false /* lenient */)
	r := redundancy{outage: l.outage(), working: (l.fit & l.voters()).count(), wanted: s.wantedCopies(v)}
	r.survives, _ = s.survival(&l)
	return r
}

// wantedCopies returns how many voting copies must work. A placement with AtLeast is content with the voters that it
// has. So is a keyspace in a cluster of one or two nodes, where the default of three replicas cannot apply yet.
func (s *Snapshot) wantedCopies(v *view) int {
	fewest := v.rules.fewestCopies()
	if staying := s.stayingNodes(); staying < domainsToSurvive && !v.entry.keyspace.Managed() {
		fewest = min(fewest, max(staying, 1))
	}
	return max(fewest, min(v.voters.ofKind(Copy).size, v.rules.copies-v.forgone))
}

func (s *Snapshot) describeWeakness(v *view, w weakness, promised Survival) string {
	var nodes []slot
	for i, r := range v.entry.replicas[:v.entry.numReplicas] {
		if w.lost>>i&1 != 0 {
			nodes = append(nodes, r.node)
		}
	}
	switch {
	case len(nodes) == 0: // no node names the promised tier
		return "an unknown " + promised.Name
	case w.tier == nodeTier:
		return s.idOf(nodes[0]).String()
	}
	return s.domainName(w.tier, nodes, 1<<len(nodes)-1)
}

// firstViolated leaves out strict constraints, because a copy that violates one does not work.
func (s *Snapshot) firstViolated(v *view) string {
	var buf [base.MaxReplicas]seat
	for b, k := range v.rules.voterConstraints {
		if k.Kind != Preferred && !k.Strict && v.rules.misplaced(b, s.seatsOf(&v.voters, buf[:])) > 0 {
			return k.String()
		}
	}
	return ""
}

// motiveOf returns NoMotive while a move is under way.
func (s *Snapshot) motiveOf(v *view, violates bool) Motive {
	mustLeave := func(at slot) bool {
		n := &s.nodes[at]
		return !n.hasRecord || n.State >= Failed || n.Draining && at == v.entry.leader
	}
	switch {
	case v.learners.size > 0:
		return NoMotive
	case violates:
		return MotiveConstraint
	case slices.ContainsFunc(v.voters.slice(), mustLeave):
		return MotiveVacate
	case !v.rules.VotersObserve && needsObserverChange(s, v):
		return MotiveObserver
	}
	return NoMotive
}
