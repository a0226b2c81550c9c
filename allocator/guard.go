package allocator

import (
	"fmt"
	"math"
	"slices"
	"strings"
)

// Guards. A few failed nodes are replaced. If many fail together, the cause is probably the network, the power supply
// or the failure detector, and replacing would make it worse: copies load the remaining nodes, and are discarded when
// the others return. So replacements are slow (a quarter of the concurrent moves) above half of the policy's
// FailedShare, and stop above it, until nodes return or are removed. The replicas of removed nodes are always replaced.
// A single failed node is never too many.
//
// Within each value of the tier FailedTier, such as a zone, both limits only slow replacements. If a zone fails, its
// replicas are still replaced, slowly, if other zones can take them without two replicas sharing a zone that did not
// before. With five zones and three replicas they can. With three zones they cannot: a second copy in one of the other
// two zones would not survive another zone's loss either, would use a third more disk, and would move back later. So
// nothing is copied then, and Withheld has the reason.

// guard limits replacements in a pass.
type guard struct {
	failing, in int  // nodes that fail, and nodes in total
	stop, slow  bool // replacements are stopped, or slowed
	text        string
	tier        int             // index of the FailedTier
	zones       map[int32]*zone // by prefix; only those over a limit
	slowNodes   bool            // too many nodes are slow: the cause is not the nodes
}

type zone struct {
	name        string
	failing, in int
}

func (n *node) failing() bool {
	return !n.known && len(n.held) > 0 || n.known && (n.State == Suspect || n.State == Failed)
}

func (s *Snapshot) newGuard() (g guard) {
	g.tier, g.zones = -1, map[int32]*zone{}
	slow := 0
	for i := range s.nodes {
		n := &s.nodes[i]
		in := n.known && n.State != Left || !n.known && len(n.held) > 0
		if !in {
			continue
		}
		g.in++
		failing := n.failing()
		if failing {
			g.failing++
		}
		if n.known && n.Slow != "" {
			slow++
		}
		if tier, prefix, ok := s.failureZone(n); ok {
			z := g.zones[prefix]
			if z == nil {
				z = &zone{name: s.names[prefix]}
				g.zones[prefix] = z
			}
			g.tier = tier
			z.in++
			if failing {
				z.failing++
			}
		}
	}
	g.evaluate(&s.policy)
	g.slowNodes = slow > max(1, int(math.Floor(s.policy.SlowShare*float64(g.in))))
	return g
}

func (g *guard) evaluate(p *Policy) {
	g.stop, g.slow = tooMany(g.failing, g.in, p.FailedShare)
	switch {
	case g.stop:
		g.text = fmt.Sprintf("%d of %d nodes; the limit is %.0f %%",
			g.failing, g.in, 100*p.FailedShare)
	case g.slow:
		g.text = fmt.Sprintf("replacements are slow, because %d of %d nodes fail at once; the limit is %.0f %%",
			g.failing, g.in, 100*p.FailedShare)
	}
	for prefix, z := range g.zones {
		if stop, slow := tooMany(z.failing, z.in, p.FailedShare); !stop && !slow {
			delete(g.zones, prefix)
		}
	}
}

func tooMany(failing, in int, share float64) (stop, slow bool) {
	if failing < 2 {
		return false, false
	}
	f := float64(failing) / float64(in)
	return f > share, f > share/2
}

// failureZone returns the node's value of the tier FailedTier.
func (s *Snapshot) failureZone(n *node) (tier int, prefix int32, ok bool) {
	if !n.known || s.policy.FailedTier == "" {
		return 0, 0, false
	}
	return s.failureZoneOfClass(n.class)
}

func (s *Snapshot) failureZoneOfClass(of int32) (tier int, prefix int32, ok bool) {
	c := &s.classes[of]
	for i := range c.prefixes {
		if c.locality[i].Key == s.policy.FailedTier {
			return i, c.prefixes[i], true
		}
	}
	return 0, 0, false
}

// guarded reports whether the node may come back, so that the limits apply. One that has left will not.
func (n *node) guarded() bool { return !n.known || n.State != Left }

// reasonText returns the reason with the numbers that explain it.
func (p *pass) reasonText(g Goal, w reason) string {
	limited := w == reasonMoveLimit || w == reasonTargetsBusy || w == reasonSourceBusy
	switch {
	case w == reasonManyFailures:
		return w.String() + ": " + p.guard.text
	case w == reasonZoneFailure:
		return w.String() + ": " + p.guard.zonesText()
	case limited && g == GoalReplace && p.guard.slow:
		return w.String() + "; " + p.guard.text
	}
	return w.String()
}

// zonesText names the failing zones.
func (g *guard) zonesText() string {
	var names []string
	for _, z := range g.zones {
		names = append(names, fmt.Sprintf("%s (%d of %d nodes)", z.name, z.failing, z.in))
	}
	slices.Sort(names)
	return strings.Join(names, ", ")
}

// replacementPace returns whether the node's replicas may be replaced, whether slowly, and the failing zone that it
// belongs to.
func (p *pass) replacementPace(at slot) (z *zone, slow bool, against reason) {
	n := &p.s.nodes[at]
	if !n.guarded() {
		return nil, false, reasonNone
	}
	if p.guard.stop {
		return nil, false, reasonManyFailures
	}
	if _, prefix, ok := p.s.failureZone(n); ok {
		z = p.guard.zones[prefix]
	}
	return z, p.guard.slow || z != nil, reasonNone
}
