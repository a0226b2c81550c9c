package allocator

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
)

// The guard against mass failures
//
// If a few nodes fail, their replicas are replaced. If many fail together, the cause is probably the network, the power
// supply, the failure detector or a new version of the database. Replacing their replicas would then do harm: the
// copying loads the remaining nodes, and is wasted when the failed nodes return.
//
// So the guard counts, for each shard group, the failing nodes and storages that still hold its replicas
// (guard_group.go). If their fraction exceeds Policy.FailedShare/2, replacements may use only a quarter of the
// concurrent moves. Above Policy.FailedShare they start as trials (trials.go), and no replica is removed without a
// successor. The guard never applies to a single failed node, or to a node that has left the cluster. Balancing stops
// if more than Policy.FailedShare of all nodes fail.
//
// The same limits apply to the nodes of each zone (or whichever tier Policy.FailedTier names), but there they only slow
// replacements. If a zone fails, its replicas are still replaced, slowly, if other zones can take
// them without putting more replicas of a range into the same zone. With five zones and three replicas they can. With
// three zones they cannot: a second copy in one of the other two zones would not survive another zone's loss either,
// would use a third more disk, and would move back later. So nothing is copied then, and Decide reports a BlockedGoal.
// A node that has outlived the failed nodes of its zone is the last resort, because it keeps the zones as they were.
// A range that only has to survive the loss of a node or a rack may share a zone, because that restores its promise.
//
// Nodes that only observe do not count when voters are replaced. Otherwise the loss of a distant site, on which nothing
// depends, would stop the repairs at the site that serves.

// guard limits replacements in a pass.
type guard struct {
	failures                      // of all groups, without the nodes that only observe
	outages     map[scope]*outage // see pass.outage
	tier        int               // index of the FailedTier
	zones       map[int32]*zone   // the zones over a limit, by locality prefix (class.prefixes)
	tooManySlow bool              // so many nodes are slow that moving their replicas would not help
}

// failures counts the failing nodes among some nodes, and holds the consequence for replacements.
type failures struct {
	failing, total int
	stop, slow     bool
	text           string // explains stop or slow to operators
}

// zone counts the nodes that have the same value of the tier FailedTier.
type zone struct {
	name           string
	failing, total int
	since          time.Duration // when the first of its failing nodes with replicas became suspect
}

func (n *node) isMember() bool {
	return n.hasRecord && n.State != Left || !n.hasRecord && len(n.held) > 0
}

func (n *node) failing() bool {
	return !n.hasRecord && len(n.held) > 0 || n.hasRecord && (n.State == Suspect || n.State == Failed)
}

func (s *Snapshot) newGuard() (g guard) {
	g.tier, g.zones, g.outages = -1, map[int32]*zone{}, map[scope]*outage{}
	slow := 0
	for i := range s.nodes {
		n := &s.nodes[i]
		if !n.isMember() || n.failing() && len(n.held) == 0 || s.onlyObserves(n) {
			continue
		}
		g.count(n.failing())
		if n.hasRecord && n.Slow != "" {
			slow++
		}
	}
	g.evaluate(&s.policy)
	if g.failing > 0 {
		s.findFailingZones(&g)
	}
	g.tooManySlow = slow > max(1, int(math.Floor(s.policy.SlowShare*float64(g.total))))
	return g
}

// findFailingZones sets g.zones and g.tier. Nodes without replicas count too, because they show whether a zone has
// failed. But a node that had failed before the present outage of its zone began does not count.
func (s *Snapshot) findFailingZones(g *guard) {
	for i := range s.nodes {
		n := &s.nodes[i]
		if tier, prefix, ok := s.failureZone(n); ok && n.failing() && len(n.held) > 0 && !s.onlyObserves(n) {
			if g.zones[prefix] == nil {
				g.zones[prefix] = &zone{name: s.names[prefix], since: math.MaxInt64}
			}
			g.tier, g.zones[prefix].since = tier, min(g.zones[prefix].since, s.downSince(n))
		}
	}
	for i := range s.nodes {
		n := &s.nodes[i]
		_, prefix, ok := s.failureZone(n)
		z := g.zones[prefix]
		if !ok || z == nil || !n.isMember() || s.onlyObserves(n) ||
			n.State == Failed && len(n.held) == 0 && n.StateSince < z.since {
			continue
		}
		z.total++
		if n.failing() {
			z.failing++
		}
	}
	for prefix, z := range g.zones {
		if stop, slow := tooMany(z.failing, z.total, s.policy.FailedShare); !stop && !slow {
			delete(g.zones, prefix)
		}
	}
}

// downSince returns when a failing node became suspect, in the unit of Node.StateSince.
func (s *Snapshot) downSince(n *node) time.Duration {
	if n.State == Failed {
		return n.StateSince - s.policy.Default.FailedAfter
	}
	return n.StateSince
}

// onlyObserves reports whether a node is meant for observers, and holds no voter.
func (s *Snapshot) onlyObserves(n *node) bool {
	return n.voters == 0 && slices.ContainsFunc(s.rules, func(r rules) bool { return r.classes[n.class].forObservers })
}

func (f *failures) count(fails bool) {
	f.total++
	if fails {
		f.failing++
	}
}

func (f *failures) evaluate(p *Policy) {
	f.stop, f.slow = tooMany(f.failing, f.total, p.FailedShare)
	switch {
	case f.stop:
		f.text = fmt.Sprintf("%d of %d nodes; the limit is %.0f %%",
			f.failing, f.total, 100*p.FailedShare)
	case f.slow:
		f.text = fmt.Sprintf("replacements are slow, because %d of %d nodes fail at once; the limit is %.0f %%",
			f.failing, f.total, 100*p.FailedShare)
	}
}

func tooMany(failing, total int, share float64) (stop, slow bool) {
	if failing < 2 {
		return false, false
	}
	f := float64(failing) / float64(total)
	return f > share, f > share/2
}

// failureZone returns the node's value of the tier FailedTier.
func (s *Snapshot) failureZone(n *node) (tier int, prefix int32, ok bool) {
	if !n.hasRecord || s.policy.FailedTier == "" {
		return 0, 0, false
	}
	return s.failureZoneOfClass(n.class)
}

func (s *Snapshot) failureZoneOfClass(classID int32) (tier int, prefix int32, ok bool) {
	tier = s.tierIndex(s.policy.FailedTier)
	if tier < 0 || s.classes[classID].prefixes[tier] == unnamed {
		return 0, 0, false
	}
	return tier, s.classes[classID].prefixes[tier], true
}

// mayReturn reports whether a lost node may come back. The guard applies only to such nodes.
func (n *node) mayReturn() bool { return !n.hasRecord || n.State != Left }

// reasonText returns the reason with the numbers that explain it.
func (p *pass) reasonText(g Goal, why reason) string { return why.prefix() + p.obstacle(g, why) }

// obstacle is reasonText without the introductory words.
func (p *pass) obstacle(g Goal, why reason) string {
	limited := why == reasonMoveLimit || why == reasonTargetsBusy || why == reasonSourceBusy
	switch {
	case why == reasonManyFailures && g == GoalBalance:
		return why.clause() + ": " + p.guard.text
	case why == reasonWindow:
		return p.snap.policy.WindowClosed
	case why.isGuard():
		return strings.TrimSuffix(why.clause()+": "+p.guardText(g, why), ": ")
	case why == reasonZoneFailure:
		return why.clause() + ": " + p.guard.zonesText()
	case limited && g == GoalReplace && p.guard.slow:
		return why.clause() + "; " + p.guard.text
	}
	return why.clause()
}

// zonesText names the failing zones.
func (g *guard) zonesText() string {
	var names []string
	for _, z := range g.zones {
		names = append(names, fmt.Sprintf("%s (%d of %d nodes)", z.name, z.failing, z.total))
	}
	slices.Sort(names)
	return strings.Join(names, ", ")
}

// replacementPace applies the guard to the lost replica on a node. It returns the node's zone if that zone is failing,
// and whether the replica must be replaced slowly. If it must not be replaced now, it returns the reason.
func (p *pass) replacementPace(v *view, g Goal, at slot) (z *zone, slow bool, blockedBy reason) {
	n := &p.snap.nodes[at]
	if !n.mayReturn() {
		return nil, false, reasonNone
	}
	if why := p.guardRejection(v, g); why != reasonNone {
		return nil, false, why
	}
	if _, prefix, ok := p.snap.failureZone(n); ok && n.failing() {
		z = p.guard.zones[prefix]
	}
	return z, p.outage(p.snap.scopeOf(v.row, g)).slow || z != nil, reasonNone
}

// replaceDespiteZoneFailure relaxes the rule for failing zones, for a voter that the rule would never let go. It tries
// the living nodes of the failing zones, and then a zone that has another voter, if the range then survives the loss of
// any zone, which is possible only with five voters, or if it has not promised that.
func (p *pass) replaceDespiteZoneFailure(q search, out slot, cause string) (*proposal, reason) {
	q.intoFailingZone = true
	if change, why := p.replaceVoterBy(&q, out, cause); why != reasonZoneFailure {
		return change, why
	}
	q.zone = nil
	change, why := p.replaceVoterBy(&q, out, cause)
	promisesZones := p.snap.promised(q.view.rules).Rank >= p.snap.survivalOfTier(p.guard.tier).Rank
	if !promisesZones {
		return change, why
	}
	if change != nil && p.survivesAnyZone(change.voters) {
		return change, reasonNone
	}
	return nil, reasonZoneFailure
}

// survivesAnyZone reports whether the voters on living nodes keep a quorum after the loss of any zone.
func (p *pass) survivesAnyZone(voters set) bool {
	var classes []int32
	for _, n := range voters.slice() {
		if p.snap.nodes[n].alive() {
			classes = append(classes, p.snap.nodes[n].class)
		}
	}
	survives, may := true, p.snap.sharersOf(p.guard.tier, classes)
	may.forEachGroup(0, 1<<len(classes)-1, 0, func(zone uint16) {
		survives = survives && len(classes)-members(zone).count() >= quorum(voters.size)
	})
	return survives
}
