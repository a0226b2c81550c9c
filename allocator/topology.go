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
	// unnamed is the prefix of a class that lacks a tier.
	unnamed = -1
)

// class is a locality and a set of attributes.
type class struct {
	locality   []Tier
	attributes []string
	location   Location
	// prefixes has an ID for the class's domain in each tier of the cluster, or unnamed. Classes that may share a named
	// domain have the same ID.
	prefixes []int32
	nodes    []slot // its nodes, ascending
	eligible int    // nodes that could take a replica, ignoring short-lived limits
}

// topology interns classes and localities.
type topology struct {
	Domains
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
	t.locate(&c)
	id = int32(len(t.classes))
	t.classes = append(t.classes, c)
	t.byKey[key] = id
	return id, true
}

// locate sets the location and the prefixes of a class. The name of a domain includes only those outer tiers that all
// nodes with this tier name, so that region=eu,zone=a and zone=a count as one zone.
func (t *topology) locate(c *class) {
	c.location, c.prefixes = t.Locate(c.locality), nil
	for tier := range t.tiers {
		prefix := int32(unnamed)
		if c.location.values[tier] != 0 {
			var path []Tier
			for outer, key := range t.tiers[:tier+1] {
				i := slices.IndexFunc(c.locality, func(x Tier) bool { return x.Key == key })
				if i >= 0 && t.qualifies[tier]>>outer&1 != 0 {
					path = append(path, c.locality[i])
				}
			}
			prefix = t.prefixID(localityString(path))
		}
		c.prefixes = append(c.prefixes, prefix)
	}
}

func (t *topology) prefixID(name string) int32 {
	id, ok := t.prefixes[name]
	if !ok {
		id = int32(len(t.names))
		t.prefixes[name] = id
		t.names = append(t.names, name)
	}
	return id
}

// relocate locates all classes again, after the tiers of the cluster have changed.
func (t *topology) relocate() {
	clear(t.prefixes)
	t.names = nil
	for i := range t.classes {
		t.locate(&t.classes[i])
	}
}

// tierWeight is the proximity of two replicas that share a tier. A shared outer tier outweighs any number of inner
// ones.
func tierWeight(tier int) int64 { return 1 << (tierBits * (maxTiers - 1 - tier)) }

// proximity returns how close replicas are to each other, summed over all pairs. Lower is better.
func (t *topology) proximity(seats ...seat) (sum int64) {
	for i, a := range seats {
		x := &t.classes[a.class].location
		if !x.regular {
			return t.worstProximity(seats)
		}
		for _, b := range seats[:i] {
			y := &t.classes[b.class].location
			for tier := 0; tier < len(t.tiers) && x.values[tier] == y.values[tier]; tier++ {
				sum += tierWeight(tier)
			}
		}
	}
	return sum
}

// leastProximity returns a lower bound for the proximity of n replicas, summed over all pairs. It assumes that the
// replicas are spread evenly over the localities of each tier. Localities without an eligible node count too, because
// they may already hold voters.
func (t *topology) leastProximity(n int) (sum int64) {
	for tier := range t.tiers {
		values := map[[maxTiers]int32]struct{}{}
		for i := range t.classes {
			c := &t.classes[i]
			if len(c.nodes) == 0 {
				continue
			}
			if !c.location.regular {
				return 0 // the number of domains is unknown
			}
			values[c.location.path(tier)] = struct{}{}
		}
		if len(values) == 0 {
			return sum
		}
		each, more := n/len(values), n%len(values)
		pairs := more*(each+1)*each/2 + (len(values)-more)*each*(each-1)/2
		sum += int64(pairs) * tierWeight(tier)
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

// satisfies reports whether nodes of this class are what the constraint asks for.
func (c *class) satisfies(k Constraint) bool { return c.matches(k) != (k.Kind == Forbidden) }

// admits reports whether nodes of this class pass the hard constraints that apply to every replica.
func (c *class) admits(constraints []Constraint) bool {
	return !slices.ContainsFunc(constraints, func(k Constraint) bool {
		return k.Kind != Preferred && k.Replicas == 0 && !c.satisfies(k)
	})
}

// rules is a Placement whose constraints are evaluated in advance for each class.
type rules struct {
	Placement
	voterConstraints []voterConstraint
	classes          []classTraits
	observerRules    *rules // has ObserverConstraints as its Constraints (see observerView)
	hasRoles         bool   // roleCost applies
	ranges           int    // number of ranges that have this placement

	// reserveObserverNodes maintains these two fields.
	reservesObserverNodes bool
	copies                int // Replicas, or fewer if AtLeast allows it and the other nodes are reserved
}

// voterConstraint is a constraint on the voters of one kind.
type voterConstraint struct {
	Constraint
	on Kind
}

// classTraits is what a placement says about the nodes of a class.
type classTraits struct {
	constraintMask uint32 // bit i is set if the class matches voterConstraints[i]
	leaderMask     uint32 // bit i is set if the class matches Leaders[i]
	admits         [numKinds]bool
	neverLeads     bool
	forObservers   bool
}

// seat is the place of a voter, as far as its cost is concerned.
type seat struct {
	class int32
	kind  Kind
}

func newRules(p Placement) rules {
	r := rules{
		Placement:        p,
		voterConstraints: constraintsOn(Copy, p.Constraints),
		observerRules:    &rules{voterConstraints: constraintsOn(Copy, p.ObserverConstraints)},
		hasRoles:         p.Witnesses+p.Observers+len(p.NeverLead) > 0,
		copies:           p.Replicas,
	}
	r.observerRules.Constraints = p.ObserverConstraints
	if p.Witnesses > 0 {
		r.voterConstraints = append(r.voterConstraints, constraintsOn(Witness, p.WitnessConstraints)...)
	}
	return r
}

func constraintsOn(kind Kind, constraints []Constraint) (out []voterConstraint) {
	for _, k := range constraints {
		out = append(out, voterConstraint{k, kind})
	}
	return out
}

// extend computes the traits of the classes that were added since the last call.
func (r *rules) extend(t *topology) {
	for i := len(r.classes); i < len(t.classes); i++ {
		c := &t.classes[i]
		traits := classTraits{
			admits: [numKinds]bool{
				Copy:     c.admits(r.Constraints),
				Witness:  c.admits(r.WitnessConstraints),
				Observer: c.admits(r.ObserverConstraints),
			},
			neverLeads:   slices.ContainsFunc(r.NeverLead, c.satisfies),
			forObservers: r.isForObservers(c),
		}
		for b, k := range r.voterConstraints {
			if c.matches(k.Constraint) {
				traits.constraintMask |= 1 << b
			}
		}
		for b, k := range r.Leaders {
			if c.matches(k) {
				traits.leaderMask |= 1 << b
			}
		}
		r.classes = append(r.classes, traits)
	}
	if r.observerRules != nil {
		r.observerRules.extend(t)
	}
}

// fewestCopies returns the number of voters with data that suffices if there are too few nodes.
func (r *rules) fewestCopies() int { return cmp.Or(r.AtLeast, r.Replicas) }

func (r *rules) minVoters() int { return r.fewestCopies() + r.Witnesses }

// misplaced returns how many voters miss the constraint with index b.
func (r *rules) misplaced(b int, voters []seat) int {
	k, matching, n := &r.voterConstraints[b], 0, 0
	for _, x := range voters {
		if x.kind == k.on {
			matching += int(r.classes[x.class].constraintMask >> b & 1)
			n++
		}
	}
	return countMisplaced(k.Constraint, matching, n)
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
		if met := r.classes[c].leaderMask&(1<<i) != 0; met {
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
	onObserverNodes   int   // voters on nodes that are reserved for observers
	proximity         int64 // summed over all pairs
	sharedByCopies    int64 // if there is a witness: the proximity of the two copies that are furthest apart
	witnessProximity  int64 // summed over the pairs of a witness and a copy
	drawbacks         int   // witnesses on nodes that could hold a copy, plus 1 if only one copy may lead

	strictViolations int // the part of violations that concerns strict constraints; compare ignores it
}

func (a cost) compare(b cost) int {
	if a.violations != b.violations {
		return cmp.Compare(a.violations, b.violations)
	}
	if a.missedPreferences != b.missedPreferences {
		return cmp.Compare(a.missedPreferences, b.missedPreferences)
	}
	return cmp.Or(cmp.Compare(a.onObserverNodes, b.onObserverNodes), cmp.Compare(a.proximity, b.proximity),
		cmp.Compare(a.sharedByCopies, b.sharedByCopies), cmp.Compare(a.witnessProximity, b.witnessProximity),
		cmp.Compare(a.drawbacks, b.drawbacks))
}

// ofConstraints returns the part of the cost that constraints cause. Only a set that misses fewer of them costs less.
func (a cost) ofConstraints() cost {
	return cost{violations: a.violations, missedPreferences: a.missedPreferences}
}

// worstCost returns a cost above all others.
func worstCost() cost { return cost{violations: math.MaxInt} }

// cost returns the cost of a set of voters.
func (s *Snapshot) cost(r *rules, voters []seat) (total cost) {
	total.proximity = s.proximity(voters...)
	for b, k := range r.voterConstraints {
		n := r.misplaced(b, voters)
		if k.Kind == Preferred {
			total.missedPreferences += n
		} else {
			total.violations += n
		}
		if k.Strict {
			total.strictViolations += n
		}
	}
	if r.hasRoles {
		s.roleCost(r, voters, &total)
	}
	return total
}
