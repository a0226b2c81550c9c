package allocator

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/invariants"
)

// Snapshot holds the facts that Decide works on: nodes, ranges, the policy, and decisions in flight. One scheduler may
// hold a million ranges, so it is dense: a range is an element of a flat array, a node is a small index (slot), and
// each node lists the ranges that it holds. It is also incremental: Decide looks only at ranges that changed, or that
// lie on a node that changed.
//
// It is not safe for concurrent use.
type Snapshot struct {
	topology
	nodes       []node
	byID        map[base.NodeID]slot
	entries     []entry
	free        []row
	byRange     map[base.RangeID]row
	extra       map[row]extra
	inFlight    map[row]inFlight
	policy      Policy
	rules       []rules // the first is the default
	ruleOf      map[base.KeyspaceID]int32
	ruleOfRange map[base.RangeID]int32
	dirtySet
	effort   effort
	resumeAt [buckets]int                  // where the next pass resumes in each bucket
	pending  [buckets][]row                // ranges that need something, by the first goal that does
	blocked  [goals][reasons]blockedRanges // how many of them are blocked, by goal and reason
	// per class, as of the last pass: 2 * eligible nodes, + 1 if it has any node
	topoKey          []int32
	leastProximities [base.MaxReplicas + 1]int64
	spread           map[spreadKey]bool // whether voters on these classes could be placed better
	ableNodes        int                // nodes that could take a replica, ignoring short-lived limits
	moves            int                // replica moves in flight
	uncertain        int                // abandoned decisions that may still take effect
	balanced         uint32             // moves for balance so far
	version          uint64             // counts changes of what nodes hold
	quietAt          uint64             // version + 1 after a pass without decisions; 0 once a node has changed
	leveling         [levels]leveling
	balanceRound     uint16  // how often balancing has finished, from 1
	lagging          int     // ranges with a replica that is down or behind
	replicaArrived   bool    // a replica arrived somewhere in this balance round
	hotLoad          int64   // a range above this load is hot
	warmLoad         float64 // a node of weight one above this load has too much
}

type (
	slot int32 // index of a node
	row  int32 // index of a range
)

const none slot = -1

// The dimensions that are summed up for each node.
const (
	dimReplicas = iota
	dimBytes
	dimLeaders
	dimLoad // thousandths of a request per second
	dims
)

const loadUnit = 1000

type sums [dims]int64

// node is a node and what it holds.
type node struct {
	Node
	known         bool // a record exists; otherwise the node is only listed in descriptors
	class         int32
	prefixes      []int32 // of its class
	held          []row   // ranges that list a replica on it
	dirty         bool    // changed; the ranges in held[sorted:] are not classified yet
	sorted        int32
	sum           sums  // including decisions in flight
	shardsLed     int64 // the part of sum[dimLeaders] that is a database's shards
	incoming      int64 // bytes that are being copied to it
	bytesAtReport int64 // bytes of its ranges when it last reported its disk usage
	moves         int   // replicas that are arriving or leaving
	shedding      bool  // its disk is almost full
	overdue       int   // how many of the policies' FailedAfter limits it has exceeded
	slowLong      bool  // slow for longer than the policy allows
	steady        bool  // needs no attention: its ranges can be skipped quickly
	able          bool  // could take a replica, ignoring short-lived limits
}

// replicaRef is a replica, and its index in the list of its node.
type replicaRef struct {
	node slot
	at   int32
	role Role
}

const (
	inUse uint8 = 1 << iota
	isDirty
	hasExtra
	isInFlight
	isMovable // the last classification found nothing to do except balance
)

// entry is the state of a range.
type entry struct {
	id           base.RangeID
	keyspace     base.KeyspaceID
	generation   base.Generation
	bytes, load  int64
	rules        int32
	leader       slot
	pendingAt    int32
	balanced     uint32 // the number of its last move for balance; 0 if it was never moved
	left         slot   // the node that this move took a replica from
	copySeconds  uint32
	behind       uint16 // a bit per replica
	arrivedRound uint16 // the balance round in which a replica last arrived; 0 if none did
	n            uint8
	flags        uint8
	converted    bool
	bucket       uint8
	goal         Goal // that the reason below belongs to
	reason       reason
	replicas     [base.MaxReplicas]replicaRef
}

// extra holds fields that few ranges have.
type extra struct {
	busy            string
	refused         map[base.NodeID]string
	requested       []slot
	unfit           []slot
	hasRequest      bool
	requestedLeader slot
}

// effort limits the work of one pass.
type effort struct {
	sorts  int // ranges to classify
	visits int // nodes to compare for ranges without a result
}

// inFlight is a decision that is being carried out.
type inFlight struct {
	decision  Decision
	effect    effect
	uncertain bool
}

// effect is the state of a range after a decision.
type effect struct {
	voters        set // where the replicas are then
	adds, removes set
	leader        slot
}

// set is a small set of nodes.
type set struct {
	n  int
	at [base.MaxReplicas]slot
}

func (s *set) slice() []slot { return s.at[:s.n] }

func (s *set) add(n slot) {
	invariants.Check(s.n < len(s.at), "more than %d nodes of one range", len(s.at))
	s.at[s.n] = n
	s.n++
}

func (s *set) has(n slot) bool { return slices.Contains(s.at[:s.n], n) }

func (s set) without(n slot) (r set) {
	for _, m := range s.slice() {
		if m != n {
			r.add(m)
		}
	}
	return r
}

func (s set) with(n slot) set { s.add(n); return s }

// NewSnapshot returns an empty snapshot with the default policy.
func NewSnapshot() *Snapshot {
	s := &Snapshot{
		balanceRound: 1,
		effort:       effort{sorts: PlanSorts, visits: planVisits},
		topology:     newTopology(), byID: map[base.NodeID]slot{}, byRange: map[base.RangeID]row{},
		extra: map[row]extra{}, inFlight: map[row]inFlight{}, spread: map[spreadKey]bool{},
	}
	s.SetPolicy(DefaultPolicy())
	return s
}

// SetPolicy replaces the policy. Fields that are not set get the values of DefaultPolicy. The next pass looks at all
// ranges again.
func (s *Snapshot) SetPolicy(p Policy) {
	p.EnsureDefaults()
	s.policy = p
	s.rules = append(s.rules[:0], rules{Placement: p.Default})
	s.ruleOf = map[base.KeyspaceID]int32{}
	for _, k := range slices.Sorted(maps.Keys(p.Keyspaces)) {
		s.ruleOf[k] = int32(len(s.rules))
		s.rules = append(s.rules, rules{Placement: p.Keyspaces[k]})
	}
	s.ruleOfRange = map[base.RangeID]int32{}
	for _, id := range slices.Sorted(maps.Keys(p.Ranges)) {
		s.ruleOfRange[id] = int32(len(s.rules))
		s.rules = append(s.rules, rules{Placement: p.Ranges[id]})
	}
	for i := range s.rules {
		s.rules[i].extend(&s.topology)
	}
	for i := range s.entries {
		e := &s.entries[i]
		e.rules = s.rulesFor(e)
		if e.flags&inUse != 0 {
			s.rules[e.rules].ranges++
		}
	}
	for i := range s.nodes {
		s.refresh(slot(i))
	}
	s.allDirty = true
	s.topoKey = nil
	s.retryExhausted()
}

// rulesFor returns the index of the range's rules: its own, its keyspace's, or 0 for the default.
func (s *Snapshot) rulesFor(e *entry) int32 { return cmp.Or(s.ruleOfRange[e.id], s.ruleOf[e.keyspace]) }

// Policy returns the policy, with all defaults filled in.
func (s *Snapshot) Policy() Policy { return s.policy }

// SetNode adds or updates a node. It copies the slices.
func (s *Snapshot) SetNode(n Node) {
	s.quietAt = 0
	at := s.slotOf(n.ID)
	held := &s.nodes[at]
	n.Locality, n.Attributes = slices.Clone(n.Locality), slices.Clone(n.Attributes)
	if n.Weight <= 0 {
		n.Weight = 1
	}
	if n.LeadWeight <= 0 {
		n.LeadWeight = n.Weight
	}
	class := s.class(n.Locality, n.Attributes)
	moved := !held.known || held.class != class
	before, inBalancePool := held.Node, held.inBalancePool()
	if !held.known || before.DiskUsed != n.DiskUsed || before.DiskBytes != n.DiskBytes {
		held.bytesAtReport = held.sum[dimBytes]
	}
	if moved {
		s.leaveClass(at)
	}
	held.Node, held.known, held.class, held.prefixes = n, true, class, s.classes[class].prefixes
	if moved {
		c := &s.classes[class]
		i, _ := slices.BinarySearch(c.nodes, at)
		c.nodes = slices.Insert(c.nodes, i, at)
	}
	if s.refresh(at) || moved || before.differs(&n) {
		s.markNodeDirty(at)
		s.version++
	}
	if moved || before.Weight != n.Weight || before.LeadWeight != n.LeadWeight ||
		!inBalancePool && held.inBalancePool() ||
		before.ranksDiffer(&n) {
		s.retryExhausted() // a node became available that was not before
	}
}

// differs reports whether a goal may decide differently because of the change. refresh covers the remaining fields.
func (n *Node) differs(now *Node) bool {
	return n.State != now.State || n.Cordoned != now.Cordoned || n.Draining != now.Draining ||
		(n.Slow == "") != (now.Slow == "") ||
		n.Weight != now.Weight || n.LeadWeight != now.LeadWeight || n.ranksDiffer(now)
}

// ranksDiffer reports whether the change may make the node a better or a worse place for leaders.
func (n *Node) ranksDiffer(now *Node) bool {
	return n.Unsteady != now.Unsteady || !maps.Equal(n.Distances, now.Distances)
}

// class returns the class of such nodes, and makes the rules of all placements ready for it.
func (s *Snapshot) class(locality []Tier, attributes []string) int32 {
	c, fresh := s.classOf(locality, attributes)
	if fresh {
		for i := range s.rules {
			s.rules[i].extend(&s.topology)
		}
	}
	return c
}

// nowhere returns the class of nodes without a record.
func (s *Snapshot) nowhere() int32 { return s.class(nil, nil) }

// RemoveNode removes the record of a node. Replicas that are still listed there count as lost.
func (s *Snapshot) RemoveNode(id base.NodeID) {
	at, ok := s.byID[id]
	if !ok || !s.nodes[at].known {
		return
	}
	s.leaveClass(at)
	n := &s.nodes[at]
	n.Node, n.known, n.class, n.prefixes = Node{ID: id, Weight: 1, LeadWeight: 1}, false, s.nowhere(), nil
	s.refresh(at)
	s.markNodeDirty(at)
	s.retryExhausted()
	s.version++
}

func (s *Snapshot) leaveClass(at slot) {
	if n := &s.nodes[at]; n.known {
		c := &s.classes[n.class]
		if n.able {
			c.able--
			s.ableNodes--
			n.able = false
		}
		if i, ok := slices.BinarySearch(c.nodes, at); ok {
			c.nodes = slices.Delete(c.nodes, i, i+1)
		}
	}
}

// Nodes returns the nodes with a record, ordered by id.
func (s *Snapshot) Nodes() []Node {
	var r []Node
	for i := range s.nodes {
		if s.nodes[i].known {
			r = append(r, s.nodes[i].Node)
		}
	}
	slices.SortFunc(r, func(a, b Node) int { return cmp.Compare(a.ID, b.ID) })
	return r
}

// Holding is what a node holds, including decisions in flight.
type Holding struct {
	Replicas, Leaders int
	Bytes             int64
	Load              float64
}

// Holding returns what the node holds of this snapshot's ranges.
func (s *Snapshot) Holding(id base.NodeID) Holding {
	at, ok := s.byID[id]
	if !ok {
		return Holding{}
	}
	n := &s.nodes[at]
	return Holding{
		Replicas: int(n.sum[dimReplicas]), Leaders: int(n.sum[dimLeaders]), Bytes: n.sum[dimBytes],
		Load: float64(n.sum[dimLoad]) / loadUnit,
	}
}

// slotOf returns the slot of a node, and adds the node if it is new.
func (s *Snapshot) slotOf(id base.NodeID) slot {
	if at, ok := s.byID[id]; ok {
		return at
	}
	at := slot(len(s.nodes))
	// Without locality.
	s.nodes = append(s.nodes, node{Node: Node{ID: id, Weight: 1, LeadWeight: 1}, class: s.nowhere()})
	s.byID[id] = at
	s.refresh(at)
	return at
}

// refresh updates the fields derived from a node's state, and reports whether its ranges must be classified again.
func (s *Snapshot) refresh(at slot) bool {
	n := &s.nodes[at]
	overdue := 0
	if n.State == Suspect {
		for i := range s.rules {
			if n.Suspected >= s.rules[i].FailedAfter {
				overdue++
			}
		}
	}
	able := n.known && n.State == Active && !n.Cordoned && !n.Draining && n.Slow == "" && !n.toldFull()
	steady := n.known && n.State == Active && !n.Draining && n.Slow == ""
	long := n.Slow != "" && n.SlowFor >= s.policy.SlowAfter
	changed := overdue != n.overdue || able != n.able || steady != n.steady ||
		long != n.slowLong || n.isShedding() != n.shedding
	if able != n.able {
		by := 1
		if !able {
			by = -1
		}
		s.classes[n.class].able += by
		s.ableNodes += by
	}
	n.overdue, n.able, n.steady, n.slowLong, n.shedding = overdue, able, steady, long, n.isShedding()
	return changed
}

// DiskFull is the share of a disk above which its node receives no replica. Compactions and snapshots need the rest.
// The node applies the same limit to reservations: with a lower one, the planner would keep choosing a node that
// refuses.
const DiskFull = 0.9

// full reports whether the disk would be full after receiving more bytes.
func (n *node) full(more int64) bool {
	return n.DiskBytes > 0 && float64(max(n.DiskUsed+n.incoming, n.used())+more) > DiskFull*float64(n.DiskBytes)
}

// toldFull reports whether the disk was full according to the node's last report.
func (n *node) toldFull() bool {
	return n.DiskBytes > 0 && float64(n.DiskUsed) > DiskFull*float64(n.DiskBytes)
}

// alive reports whether the node's replicas count for quorums.
func (n *node) alive() bool {
	return n.known && (n.State == Active || n.State == Leaving || n.State == Joining)
}

// lost reports whether the node's replicas must be replaced, under a placement with this FailedAfter.
func (n *node) lost(failedAfter time.Duration) bool {
	return !n.known || n.State == Failed || n.State == Left || n.State == Suspect && n.Suspected >= failedAfter
}

// Len returns the number of ranges.
func (s *Snapshot) Len() int { return len(s.byRange) }

// refreshTopology records which classes have eligible nodes. A new one may be a better place for any range.
func (s *Snapshot) refreshTopology() {
	key := make([]int32, len(s.classes))
	most, classes, constrained := 0, 0, false
	for i := range s.rules {
		most = max(most, s.rules[i].Replicas)
		constrained = constrained || len(s.rules[i].Constraints) > 0
	}
	for i := range s.classes {
		key[i] = int32(2 * min(s.classes[i].able, base.MaxReplicas))
		if key[i] > 0 {
			classes++
		}
		if len(s.classes[i].nodes) > 0 {
			key[i]++
		}
	}
	if slices.Equal(key, s.topoKey) {
		return
	}
	// One more node of a class matters only to ranges with a replica on all other nodes of the class. If there are
	// enough classes to put each replica into one of its own, no range has that, unless a constraint forces it.
	matters := int32(1)
	if constrained || classes < most || s.ableNodes <= smallCluster {
		matters = int32(most)
	}
	for i := range key {
		was := int32(0)
		if i < len(s.topoKey) {
			was = s.topoKey[i]
		}
		if key[i]/2 > was/2 && was/2 < matters {
			s.recheck.next, s.recheck.end = 0, row(len(s.entries))
		}
	}
	s.topoKey = key
	for n := range s.leastProximities {
		s.leastProximities[n] = s.leastProximity(n)
	}
	clear(s.spread)
}

// smallCluster is the number of nodes up to which every range is checked when a place becomes available.
const smallCluster = 32
