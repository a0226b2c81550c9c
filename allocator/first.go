package allocator

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// The first replicas of a new keyspace
//
// Every node derives the first descriptors of a keyspace from one record. That record lists sets of nodes, which the
// ranges use in turn. Each set has the lowest cost that the planner can find (topology.go), so no goal wants to change
// it. Among such sets, replicas follow the nodes' Weight, and leaders their LeadWeight.

// FirstSets returns the nodes for the replicas of a new keyspace with the given number of ranges, according to the
// keyspace's placement in the snapshot's policy. Range i uses set i % len(sets). A set lists the copies, of which the
// first should lead, and then the witnesses. Observers are left to the planner.
//
// A node that the planner would refuse, because it is cordoned, full or down for example, is used only if the other
// nodes do not suffice. Equally good nodes are used in the order in which they were added. The result is nil if there
// are too few nodes. The snapshot must have no ranges.
func FirstSets(s *Snapshot, keyspace base.KeyspaceID, ranges int) (sets [][]base.NodeID) {
	f := newFirstPlacer(s, keyspace)
	best := f.complete(set{}, 0 /* fixed */)
	if best.size < len(f.kinds) {
		return nil
	}
	chosen := make([]set, f.countSets(ranges))
	uses := func(i int) int { return (ranges - i + len(chosen) - 1) / len(chosen) }
	for i := range chosen {
		chosen[i] = f.nextSet(best)
		f.add(&chosen[i], uses(i))
	}
	for range firstSetRounds {
		for i := range chosen {
			f.add(&chosen[i], -uses(i))
			chosen[i] = f.complete(chosen[i], 1 /* fixed */)
			f.add(&chosen[i], uses(i))
		}
	}
	if f.sharingCost > 0 {
		usedMore := ranges % len(chosen)
		f.spreadFollowers(chosen[:usedMore])
		f.spreadFollowers(chosen[usedMore:])
	}
	for _, c := range chosen {
		var ids []base.NodeID
		for _, n := range c.slice() {
			ids = append(ids, s.idOf(n))
		}
		sets = append(sets, ids)
	}
	return sets
}

// firstPlacer chooses the sets of FirstSets.
type firstPlacer struct {
	snap   *Snapshot
	rules  *rules
	kinds  []Kind // of the members of a set
	nodes  []firstNode
	shared map[[2]slot]int // the number of ranges that two nodes share, with the lower slot first
	// sharingCost is 1 if a node should share its ranges with many others, so that many can repair it. It is -1 if that
	// would exceed Policy.ScatterWidth.
	sharingCost int
}

// firstNode is the state of a node while the sets are chosen.
type firstNode struct {
	drawbacks  [numKinds]firstCost // of a replica on this node, apart from the other members of its set
	held, led  int
	cannotLead bool // the node is in no set of the lowest cost
}

// firstCost rates a set. Lower is better.
type firstCost struct {
	excluded int // replicas on nodes that a constraint on all replicas excludes
	down     int
	cordoned int // an operator's order outweighs a report, which may be seconds old
	refused  int // replicas on other running nodes that the planner would refuse
	cost     cost
}

func newFirstPlacer(s *Snapshot, keyspace base.KeyspaceID) *firstPlacer {
	const id = 1
	s.Put(Range{ID: id, Keyspace: keyspace})
	defer s.Delete(id)
	var v view
	s.fillView(s.byRange[id], &v)
	r, p := v.rules, newPass(s, 0 /* seed */, 0 /* limit */)
	f := &firstPlacer{
		snap:        s,
		rules:       r,
		kinds:       append(slices.Repeat([]Kind{Copy}, r.Replicas), slices.Repeat([]Kind{Witness}, r.Witnesses)...),
		nodes:       make([]firstNode, len(s.nodes)),
		shared:      map[[2]slot]int{},
		sharingCost: 1,
	}
	for at := range f.nodes {
		for _, kind := range []Kind{Copy, Witness} {
			c := &f.nodes[at].drawbacks[kind]
			if !r.classes[s.nodes[at].class].admits[kind] {
				c.excluded++
			}
			switch why := p.nodeRejection(&search{view: &v, kind: kind, allowOverloaded: true}, slot(at)); {
			case why == reasonInactive:
				c.down++
			case why == reasonCordoned || why == reasonDraining:
				c.cordoned++
			case why != reasonNone, kind == Copy && s.hasFault(&v, slot(at), Unfit):
				c.refused++
			}
		}
	}
	return f
}

// countSets returns the number of different sets. If the ranges have to reuse sets, it is a multiple of the number of
// nodes, so that all nodes can get the same share.
func (f *firstPlacer) countSets(ranges int) int {
	nodes := 0
	for _, n := range f.nodes {
		if n.drawbacks[Copy] == (firstCost{}) {
			nodes++
		}
	}
	limit := MaxFirstSets
	if width, size := f.snap.policy.ScatterWidth, len(f.kinds); width > 0 && nodes > width+1 && size > 1 {
		// With as many sets as nodes, a node is in size sets, and has size-1 peers in each of them.
		rounds := (width - otherPeers) / (size * (size - 1))
		if rounds < 1 {
			f.sharingCost = -1
		}
		limit = min(limit, max(1, rounds)*nodes)
	}
	if 0 < nodes && nodes <= limit {
		limit -= limit % nodes
	}
	return min(ranges, limit)
}

// nextSet returns a set that is as good as best, and is led by the node whose turn it is.
func (f *firstPlacer) nextSet(best set) set {
	for {
		leader := none
		for at := range slot(len(f.nodes)) {
			if !f.nodes[at].cannotLead && (leader == none || f.compareLeaders(at, leader) < 0) {
				leader = at
			}
		}
		if leader == none {
			return best
		}
		members := f.complete(set{}.with(leader), 1 /* fixed */)
		if members.size == best.size && f.compare(f.rate(&members), f.rate(&best)) <= 0 {
			return members
		}
		f.nodes[leader].cannotLead = true
	}
}

func (f *firstPlacer) compareLeaders(a, b slot) int {
	rank := func(at slot) int {
		class := f.snap.nodes[at].class
		if f.rules.classes[class].neverLeads {
			return len(f.rules.Leaders) + 2 // after all results of rules.rank
		}
		return f.rules.rank(class)
	}
	led := func(at slot) float64 { return (float64(f.nodes[at].led) + 0.5) / f.snap.nodes[at].LeadWeight }
	return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(led(a), led(b)), cmp.Compare(f.load(a), f.load(b)))
}

// load returns the replicas of a node relative to its weight, halfway to its next replica.
func (f *firstPlacer) load(at slot) float64 {
	return (float64(f.nodes[at].held) + 0.5) / f.snap.nodes[at].Weight
}

// complete fills the free places of a set. It then exchanges one member at a time, or the places of a copy and a
// witness, until the cost no longer falls. The first members, whose number is fixed, stay. The result is too small if
// there are too few nodes.
func (f *firstPlacer) complete(members set, fixed int) set {
	for _, kind := range f.kinds[members.size:] {
		n := f.pick(members, kind)
		if n == none {
			return members
		}
		members.addAs(n, kind)
	}
	for {
		before := f.rate(&members)
		for i := fixed; i < members.size; i++ {
			members.slots[i] = f.pick(members.without(members.slots[i]), members.kinds[i])
			for j := fixed; j < i && members.kinds[j] != members.kinds[i]; j++ {
				swapped := members
				swapped.slots[i], swapped.slots[j] = members.slots[j], members.slots[i]
				if f.compare(f.rate(&swapped), f.rate(&members)) < 0 {
					members = swapped
				}
			}
		}
		if f.compare(f.rate(&members), before) >= 0 {
			if f.rate(&members).cost.strictViolations > 0 {
				return set{}
			}
			return members
		}
	}
}

// pick returns the best node for another member of a set, or none if all nodes are members.
func (f *firstPlacer) pick(others set, kind Kind) slot {
	var buf [16]seat
	seats := f.snap.seatsOf(&others, buf[:])
	best, bestCost := none, firstCost{}
	for class := range f.snap.classes {
		classCost := f.snap.cost(f.rules, append(seats, seat{int32(class), kind}))
		for _, at := range f.snap.classes[class].nodes {
			if others.has(at) {
				continue
			}
			c := f.nodes[at].drawbacks[kind]
			c.cost = classCost
			order := -1
			if best != none {
				order = cmp.Or(f.compare(c, bestCost), cmp.Compare(f.load(at), f.load(best)))
			}
			if order == 0 {
				order = cmp.Or(cmp.Compare(f.sharing(&others, at), f.sharing(&others, best)), cmp.Compare(at, best))
			}
			if order < 0 {
				best, bestCost = at, c
			}
		}
	}
	return best
}

func (f *firstPlacer) rate(members *set) (total firstCost) {
	for i, at := range members.slice() {
		c := f.nodes[at].drawbacks[members.kinds[i]]
		total.excluded += c.excluded
		total.down += c.down
		total.cordoned += c.cordoned
		total.refused += c.refused
	}
	var buf [16]seat
	total.cost = f.snap.cost(f.rules, f.snap.seatsOf(members, buf[:]))
	return total
}

// compare prefers a running node to a more diverse one, as the planner does. A shard with a witness is the exception,
// because a witness beside a copy is useless.
func (f *firstPlacer) compare(a, b firstCost) int {
	order := cmp.Or(cmp.Compare(a.cost.strictViolations, b.cost.strictViolations), cmp.Compare(a.excluded, b.excluded))
	if order == 0 && f.rules.Witnesses > 0 {
		x, y := a.cost, b.cost
		x.drawbacks, y.drawbacks = 0, 0
		order = x.compare(y)
	}
	return cmp.Or(order, cmp.Compare(a.down, b.down), cmp.Compare(a.cordoned, b.cordoned),
		cmp.Compare(a.refused, b.refused), a.cost.compare(b.cost))
}

// sharing rates the ranges that a node already shares with the other members of a set. Lower is better.
func (f *firstPlacer) sharing(others *set, at slot) (n int) {
	for _, other := range others.slice() {
		n += f.shared[[2]slot{min(at, other), max(at, other)}]
	}
	return n * f.sharingCost
}

// add counts a set for the given number of ranges, which may be negative.
func (f *firstPlacer) add(members *set, ranges int) {
	f.nodes[members.slots[0]].led += ranges
	for i, at := range members.slice() {
		f.nodes[at].held += ranges
		for _, other := range members.slots[:i] {
			f.shared[[2]slot{min(at, other), max(at, other)}] += ranges
		}
	}
}
