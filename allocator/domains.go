package allocator

import (
	"cmp"
	"maps"
	"math/bits"
	"slices"
	"strings"

	"github.com/cairndb/cairn/internal/base"
)

// Failure domains
//
// A domain is a set of nodes that can fail together, such as a zone. Two nodes are in separate domains of a tier only
// if that is known: both name the tier, or a tier that contains it, and their values differ. Tiers are matched by key,
// not by position. So region=eu,zone=a may share a zone with zone=a, but not with zone=b, and a node without a locality
// may be in any zone. So may a node that shares no tier with the other nodes: its tiers are ignored, because no
// placement could survive their loss, and one such node would lower the promise of the whole cluster.

// Domains holds the locality tiers of a cluster. The zero value has none.
type Domains struct {
	shapes map[string]int // the number of nodes, by the keys of their locality, such as "region,zone"
	tiers  []string
	// contains[i] has bit j set if tier i is tier j, or is outside tier j according to some node.
	contains [maxTiers]uint8
	// qualifies[i] has bit j set if all nodes that name tier i also name tier j.
	qualifies [maxTiers]uint8
	values    map[string]int32 // IDs of the values, from 1
}

// Location is a locality in terms of the tiers of a cluster.
type Location struct {
	values [maxTiers]int32 // by tier; 0 if the locality lacks the tier
	// contains[i] has bit j set if different values of tier i imply different domains of tier j.
	contains [maxTiers]uint8
	regular  bool // the locality has all tiers of the cluster, in their order
}

// NewDomains returns the domains of a cluster whose nodes have these localities.
func NewDomains(localities [][]Tier) *Domains {
	d := &Domains{}
	for _, l := range localities {
		d.count(l, +1)
	}
	d.orderTiers()
	return d
}

// Tiers returns the keys of the tiers that any node names, outermost first. If the nodes disagree about the order, the
// majority decides. The caller must not change the result.
func (d *Domains) Tiers() []string { return d.tiers }

// UsualTiers returns the keys that most nodes with a locality name, such as "region,zone", or "" if no node has one.
func (d *Domains) UsualTiers() string {
	if shapes := d.shapesByUse(); len(shapes) > 0 {
		return shapes[0]
	}
	return ""
}

// TiersOf returns the keys of a locality, such as "region,zone".
func TiersOf(locality []Tier) string {
	keys := make([]string, len(locality))
	for i, t := range locality {
		keys[i] = t.Key
	}
	return strings.Join(keys, ",")
}

// Locate returns the location of a node.
func (d *Domains) Locate(locality []Tier) (l Location) {
	if d.values == nil {
		d.values = map[string]int32{}
	}
	l.contains, l.regular = d.contains, true
	var earlier uint8
	for position, t := range locality {
		i := slices.Index(d.tiers, t.Key)
		if i < 0 {
			continue
		}
		if d.values[t.Value] == 0 {
			d.values[t.Value] = int32(len(d.values) + 1)
		}
		l.values[i] = d.values[t.Value]
		l.contains[i] &^= earlier // this node contradicts the order of the cluster
		l.regular = l.regular && i == position
		earlier |= 1 << i
	}
	l.regular = l.regular && bits.OnesCount8(earlier) == len(d.tiers)
	return l
}

// Separate reports whether two locations are known to be in different domains of a tier, which is an index into
// Domains.Tiers.
func (l *Location) Separate(tier int, other *Location) bool {
	return l.separateTiers(other)>>tier&1 != 0
}

// separateTiers has bit i set if the locations are known to be in different domains of tier i.
func (l *Location) separateTiers(other *Location) (tiers uint8) {
	for i, value := range l.values {
		if value != other.values[i] && value != 0 && other.values[i] != 0 {
			tiers |= l.contains[i] & other.contains[i]
		}
	}
	return tiers
}

// path returns the values down to a tier. For regular locations, it identifies the domain.
func (l *Location) path(tier int) (values [maxTiers]int32) {
	copy(values[:], l.values[:tier+1])
	return values
}

// count adds (+1) or removes (-1) a node. The caller must then call orderTiers.
func (d *Domains) count(locality []Tier, delta int) {
	if len(locality) == 0 {
		return
	}
	if d.shapes == nil {
		d.shapes = map[string]int{}
	}
	shape := TiersOf(locality)
	d.shapes[shape] += delta
	if d.shapes[shape] == 0 {
		delete(d.shapes, shape)
	}
}

// shapesByUse returns the keys of Domains.shapes, with the most common first.
func (d *Domains) shapesByUse() []string {
	return slices.SortedFunc(maps.Keys(d.shapes), func(a, b string) int {
		return cmp.Or(cmp.Compare(d.shapes[b], d.shapes[a]), cmp.Compare(len(b), len(a)), cmp.Compare(a, b))
	})
}

// orderTiers merges the tiers of all nodes into one order. It reports whether earlier Locations have become invalid.
func (d *Domains) orderTiers() (changed bool) {
	var tiers []string
	shapes := d.shapesByUse()
	for _, shape := range shapes {
		isKnown := func(key string) bool { return slices.Contains(tiers, key) }
		if len(tiers) > 0 && !slices.ContainsFunc(strings.Split(shape, ","), isKnown) {
			continue // nothing tells whether these tiers are inside or outside the others
		}
		before := len(tiers) // a new tier goes directly outside the tier that follows it in this shape
		for _, key := range slices.Backward(strings.Split(shape, ",")[:min(maxTiers, strings.Count(shape, ",")+1)]) {
			if i := slices.Index(tiers, key); i >= 0 {
				before = i
			} else if len(tiers) < maxTiers {
				tiers = slices.Insert(tiers, before, key)
			}
		}
	}
	var contains, qualifies [maxTiers]uint8
	for _, shape := range shapes {
		var named uint8
		for _, key := range slices.Backward(strings.Split(shape, ",")) {
			if i := slices.Index(tiers, key); i >= 0 {
				named |= 1 << i
				contains[i] |= named >> i << i
			}
		}
		for i := range tiers {
			if named>>i&1 != 0 {
				qualifies[i] = cmp.Or(qualifies[i], named) & named
			}
		}
	}
	changed = !slices.Equal(tiers, d.tiers) || contains != d.contains || qualifies != d.qualifies
	d.tiers, d.contains, d.qualifies = tiers, contains, qualifies
	return changed
}

// tierIndex returns the index of a tier, or -1 if no node names it.
func (d *Domains) tierIndex(key string) int { return slices.Index(d.tiers, key) }

// sharers is a symmetric relation between up to 16 replicas. Bit j of element i is set if two different replicas i and
// j may share a domain.
type sharers [16]uint16

func (t *topology) sharersOf(tier int, classes []int32) (may sharers) {
	for i, a := range classes {
		for j, b := range classes[:i] {
			if !t.classes[a].location.Separate(tier, &t.classes[b].location) {
				may[i] |= 1 << j
				may[j] |= 1 << i
			}
		}
	}
	return may
}

// forEachGroup visits each largest set of replicas that may all be in one domain. These are the maximal cliques of the
// relation, which it finds with the algorithm of Bron and Kerbosch. Callers pass 0 for group and excluded.
func (may *sharers) forEachGroup(group, candidates, excluded uint16, visit func(members uint16)) {
	if candidates|excluded == 0 {
		visit(group)
		return
	}
	pivot := bits.TrailingZeros16(candidates | excluded)
	for rest := candidates &^ may[pivot]; rest != 0; rest &= rest - 1 {
		i := bits.TrailingZeros16(rest)
		may.forEachGroup(group|1<<i, candidates&may[i], excluded&may[i], visit)
		candidates &^= 1 << i
		excluded |= 1 << i
	}
}

// domainName names a domain that may contain some nodes, such as "zone=a". Bit i of members stands for nodes[i].
func (s *Snapshot) domainName(tier int, nodes []slot, members uint16) string {
	for i, n := range nodes {
		if prefix := s.classes[s.nodes[n].class].prefixes[tier]; members>>i&1 != 0 && prefix != unnamed {
			return s.names[prefix]
		}
	}
	return "an unknown " + s.tiers[tier]
}

// worstProximity returns the proximity of replicas of which some have an irregular location. It assumes the worst for
// each tier: that a replica whose domain is unknown is in the domain with the most other replicas.
func (t *topology) worstProximity(seats []seat) (sum int64) {
	var buf [base.MaxReplicas + 1]int32
	classes := buf[:0]
	for _, x := range seats {
		classes = append(classes, x.class)
	}
	slices.Sort(classes) // the result must not depend on the order of the replicas
	for tier := range t.tiers {
		may := t.sharersOf(tier, classes)
		for rest := uint16(1)<<len(classes) - 1; rest != 0; {
			var largest uint16
			may.forEachGroup(0, rest, 0, func(members uint16) {
				if bits.OnesCount16(members) > bits.OnesCount16(largest) {
					largest = members
				}
			})
			n := int64(bits.OnesCount16(largest))
			sum += n * (n - 1) / 2 * tierWeight(tier)
			rest &^= largest
		}
	}
	return sum
}
