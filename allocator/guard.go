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
// supply or the failure detector. Replacing their replicas would then do harm: the copying loads the remaining nodes,
// and is wasted when the failed nodes return. So if the fraction of failing nodes exceeds Policy.FailedShare/2,
// replacements may use only a quarter of the concurrent moves. Above Policy.FailedShare they stop, until nodes return
// or are removed. The guard never applies to a single failed node, or to a node that has left the cluster. A failed
// node that holds no replica any more does not count.
//
// The same limits apply to the nodes of each zone (or whichever tier Policy.FailedTier names), but there they only slow
// replacements and never stop them. If a zone fails, its replicas are still replaced, slowly, if other zones can take
// them without putting more replicas of a range into the same zone. With five zones and three replicas they can. With
// three zones they cannot: a second copy in one of the other two zones would not survive another zone's loss either,
// would use a third more disk, and would move back later. So nothing is copied then, and Decide reports a BlockedGoal.
//
// Nodes that only observe do not count when voters are replaced. Otherwise the loss of a distant site, on which nothing
// depends, would stop the repairs at the site that serves.

// guard limits replacements in a pass.
type guard struct {
	failures                     // for voters: without the nodes that only observe
	forObservers failures        // among all nodes
	tier         int             // index of the FailedTier
	zones        map[int32]*zone // the zones over a limit, by locality prefix (class.prefixes)
	tooManySlow  bool            // so many nodes are slow that moving their replicas would not help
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
	g.tier, g.zones = -1, map[int32]*zone{}
	slow := 0
	for i := range s.nodes {
		n := &s.nodes[i]
		if !n.isMember() || n.failing() && len(n.held) == 0 {
			continue
		}
		g.forObservers.count(n)
		if s.onlyObserves(n) {
			continue
		}
		g.count(n)
		if n.hasRecord && n.Slow != "" {
			slow++
		}
	}
	g.evaluate(&s.policy)
	g.forObservers.evaluate(&s.policy)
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

func (f *failures) count(n *node) {
	f.total++
	if n.failing() {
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
	case why == reasonManyFailures && g == GoalObserver:
		return why.clause() + ": " + p.guard.forObservers.text
	case why == reasonManyFailures:
		return why.clause() + ": " + p.guard.text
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

// replacementPace applies the guard to a lost node. It returns the node's zone if that zone is failing, and whether the
// node's voters must be replaced slowly. If they must not be replaced at all, it returns the reason.
func (p *pass) replacementPace(at slot) (z *zone, slow bool, blockedBy reason) {
	n := &p.snap.nodes[at]
	if !n.mayReturn() {
		return nil, false, reasonNone
	}
	if p.guard.stop {
		return nil, false, reasonManyFailures
	}
	if _, prefix, ok := p.snap.failureZone(n); ok {
		z = p.guard.zones[prefix]
	}
	return z, p.guard.slow || z != nil, reasonNone
}
