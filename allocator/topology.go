package allocator

import (
	"cmp"
	"math"
	"slices"
	"strings"
)

// Nodes with the same locality and attributes form a class: constraints and diversity treat them alike. So the planner
// compares classes, and then only the nodes of the best classes.

const (
	// maxTiers is the number of locality tiers that count: region, zone, room, row, rack, host, and two more in
	// reserve.
	maxTiers = 8
	// MaxConstraints limits the constraints of a placement. Each is a bit of a mask.
	MaxConstraints = 16
	// tierBits is the width of each tier's counter in a proximity. It counts the pairs of replicas that share the tier,
	// and nine replicas form 36 pairs.
	tierBits = 6
)

// class is a locality and a set of attributes.
type class struct {
	locality   []Tier
	attributes []string
	prefixes   []int32 // prefixes[i] is the ID of locality[:i+1]
	nodes      []slot  // its nodes, ascending
	eligible   int     // nodes that could take a replica, ignoring short-lived limits
}

// topology interns classes and localities.
type topology struct {
	classes  []class
	byKey    map[string]int32
	prefixes map[string]int32
	names    []string // by prefix ID: its text, such as "region=eu,zone=a"
}

func newTopology() topology {
	return topology{byKey: map[string]int32{}, prefixes: map[string]int32{}}
}

func localityString(l []Tier) string {
	var b strings.Builder
	for i, t := range l {
		if i > 0 {
			b.WriteByte(',')
		}
		b.WriteString(t.Key)
		b.WriteByte('=')
		b.WriteString(t.Value)
	}
	return b.String()
}

// classOf returns the class, and reports whether it is new.
func (t *topology) classOf(locality []Tier, attributes []string) (id int32, fresh bool) {
	attributes = slices.Clone(attributes)
	slices.Sort(attributes)
	key := localityString(locality) + "|" + strings.Join(attributes, ",")
	if id, ok := t.byKey[key]; ok {
		return id, false
	}
	c := class{locality: slices.Clone(locality), attributes: attributes}
	for i := range min(len(locality), maxTiers) {
		name := localityString(locality[:i+1])
		p, ok := t.prefixes[name]
		if !ok {
			p = int32(len(t.prefixes))
			t.prefixes[name] = p
			t.names = append(t.names, name)
		}
		c.prefixes = append(c.prefixes, p)
	}
	id = int32(len(t.classes))
	t.classes = append(t.classes, c)
	t.byKey[key] = id
	return id, true
}

// proximity returns how close nodes of the two classes are. Lower is better. A shared outer tier outweighs any number
// of inner ones.
func (t *topology) proximity(a, b int32) (n int64) {
	x, y := t.classes[a].prefixes, t.classes[b].prefixes
	for i := range min(len(x), len(y)) {
		if x[i] != y[i] {
			break
		}
		n += 1 << (tierBits * (maxTiers - 1 - i))
	}
	return n
}

// leastProximity returns a lower bound for the proximity of n replicas, summed over all pairs. It assumes that the
// replicas are spread evenly over the localities of each tier. Localities without an eligible node count too, because
// they may already hold voters.
func (t *topology) leastProximity(n int) (sum int64) {
	for tier := range maxTiers {
		values := map[int32]struct{}{}
		for i := range t.classes {
			c := &t.classes[i]
			if len(c.nodes) == 0 {
				continue
			}
			if len(c.prefixes) <= tier {
				return sum // nodes that lack this tier share it with no other node
			}
			values[c.prefixes[tier]] = struct{}{}
		}
		if len(values) == 0 {
			return sum
		}
		each, more := n/len(values), n%len(values)
		pairs := more*(each+1)*each/2 + (len(values)-more)*each*(each-1)/2
		sum += int64(pairs) << (tierBits * (maxTiers - 1 - tier))
	}
	return sum
}

// matches reports whether the constraint names nodes of this class.
func (c *class) matches(k Constraint) bool {
	if k.Key == "" {
		return slices.Contains(c.attributes, k.Value)
	}
	return slices.Contains(c.locality, Tier{Key: k.Key, Value: k.Value})
}

// rules is a Placement whose constraints are evaluated in advance for each class.
type rules struct {
	Placement
	constraintMasks []uint32 // by class: bit i is set if the class matches Constraints[i]
	leaderMasks     []uint32 // by class: bit i is set if the class matches Leaders[i]
	ranges          int      // number of ranges that have this placement
}

// extend computes the masks of the classes that were added since the last call.
func (r *rules) extend(t *topology) {
	for i := len(r.constraintMasks); i < len(t.classes); i++ {
		var m, l uint32
		for b, k := range r.Constraints {
			if t.classes[i].matches(k) {
				m |= 1 << b
			}
		}
		for b, k := range r.Leaders {
			if t.classes[i].matches(k) {
				l |= 1 << b
			}
		}
		r.constraintMasks, r.leaderMasks = append(r.constraintMasks, m), append(r.leaderMasks, l)
	}
}

func (r *rules) minVoters() int {
	if r.AtLeast > 0 {
		return r.AtLeast
	}
	return r.Replicas
}

// countMisplaced returns how many of a range's n replicas violate the constraint. matching is the number of replicas on
// nodes that match it.
func countMisplaced(k Constraint, matching, n int) int {
	switch {
	case k.Kind == Forbidden && k.Replicas == 0:
		return matching
	case k.Kind == Forbidden:
		return max(0, k.Replicas-(n-matching))
	case k.Replicas == 0:
		return n - matching
	}
	return max(0, k.Replicas-matching)
}

// rank returns the index of the first leader preference that the class meets. Lower is better. A class that meets no
// preference comes next, and a forbidden class comes last.
func (r *rules) rank(c int32) int {
	for i, k := range r.Leaders {
		if met := r.leaderMasks[c]&(1<<i) != 0; met {
			if k.Kind == Forbidden {
				return len(r.Leaders) + 1
			}
			return i
		}
	}
	return len(r.Leaders)
}

// cost rates a set of voters, apart from load. Lower is better; the first field that differs decides.
type cost struct {
	violations        int   // replicas that violate required and forbidden constraints
	missedPreferences int   // replicas that miss preferences
	proximity         int64 // summed over all pairs
}

func (a cost) compare(b cost) int {
	if a.violations != b.violations {
		return cmp.Compare(a.violations, b.violations)
	}
	if a.missedPreferences != b.missedPreferences {
		return cmp.Compare(a.missedPreferences, b.missedPreferences)
	}
	return cmp.Compare(a.proximity, b.proximity)
}

// worstCost returns a cost above all others.
func worstCost() cost { return cost{violations: math.MaxInt} }

// cost returns the cost of voters on nodes of these classes.
func (s *Snapshot) cost(r *rules, classes []int32) (total cost) {
	for i, a := range classes {
		for _, b := range classes[:i] {
			total.proximity += s.proximity(a, b)
		}
	}
	for b, k := range r.Constraints {
		matching := 0
		for _, c := range classes {
			matching += int(r.constraintMasks[c] >> b & 1)
		}
		if k.Kind == Preferred {
			total.missedPreferences += countMisplaced(k, matching, len(classes))
		} else {
			total.violations += countMisplaced(k, matching, len(classes))
		}
	}
	return total
}
