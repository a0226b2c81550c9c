package allocator

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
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
	freeRows    []row
	byRange     map[base.RangeID]row
	extra       map[row]extra
	needs       map[row][]Need // of the shards that report any
	inFlight    map[row]inFlight
	policy      Policy
	rules       []rules // the first is the default
	ruleOf      map[base.KeyspaceID]int32
	ruleOfRange map[base.RangeID]int32
	promises    promises
	tally       tally
	repairState
	dirtySet
	effort   effort
	resumeAt [numBuckets]int                     // where the next pass resumes in each bucket
	pending  [numBuckets][]row                   // the buckets: the work queues of the goals (bucketOf)
	blocked  [numGoals][numReasons]blockedRanges // the queued ranges that are blocked
	// topoKey lets refreshTopology detect changes. For each class, it holds twice the number of eligible nodes, plus 1
	// if the class has any node.
	topoKey           []int32
	leastProximities  [base.MaxReplicas + 1]int64 // cached results of leastProximity
	spreadCache       map[spreadKey]bool          // cached results of improvable
	eligibleNodes     int                         // number of nodes with node.eligible set
	moves             int                         // replica moves in flight
	uncertain         int                         // abandoned decisions that may still take effect
	balanceMoves      uint32                      // number of moves that balancing has started
	version           uint64                      // counts changes of what nodes hold
	classifiedForgone [base.KeyspaceSys + 1]int   // by keyspace; see recheckIfVotersChanged
	quietAt           uint64                      // version + 1 after a pass without decisions (see Quiet)
	levels            [levels]levelState
	balanceRound      uint16  // the current round of pass.balance, counted from 1
	lagging           int     // ranges with a replica that is down or behind
	incomplete        bool    // see SetIncomplete
	replicaArrived    bool    // a replica arrived somewhere in this balance round
	hotLoad           int64   // a range above this load is hot
	hotNodeLoad       float64 // a node is overloaded above this load, times its LeadWeight
}

type (
	slot int32 // index of a node in Snapshot.nodes
	row  int32 // index of a range in Snapshot.entries
)

// none is the slot that stands for no node.
const none slot = -1

// The dimensions that are summed up for each node.
const (
	dimReplicas = iota
	dimBytes
	dimLeaders
	dimLoad // thousandths of a request per second
	dims
)

// loadUnit is the value of dimLoad for one request per second.
const loadUnit = 1000

type sums [dims]int64

// node is a node and what it holds.
type node struct {
	Node
	hasRecord   bool // a record exists; otherwise the node is only listed in descriptors
	class       int32
	prefixes    []int32 // class.prefixes of the node's class
	held        []row   // the ranges that have a replica on the node
	dirty       bool    // the node has changed, and held[classified:] is not classified yet
	classified  int32
	sum         sums                  // totals by dimension, including decisions in flight
	voters      int64                 // the part of sum[dimReplicas] that votes, or is about to
	shardCopies int64                 // the part of sum[dimReplicas] that has the data of a database's shards
	shardsLed   int64                 // the part of sum[dimLeaders] that is a database's shards
	spans       [spanMeasures]spanSum // the partitioned shards, which shardCopies and shardsLed leave out
	pools       []pool                // Pools, with the planner's corrections
	moves       int                   // replicas that are arriving or leaving, in the unit of moveCost
	sending     int                   // repairs whose Decision.Source is this node
	shedding    int                   // number of pools that are almost full
	overdue     int                   // number of placements whose FailedAfter has passed while the node is suspect
	slowTooLong bool                  // slow for longer than the policy allows
	healthy     bool                  // the node gives no cause for a repair or a drain
	eligible    bool                  // the node could take a replica, ignoring short-lived limits

	holdings    map[base.KeyspaceID]holding // see countHoldings
	stuckCopies int32                       // the sum of holding.stuck
}

// replicaRef is a replica of a range. heldIndex is the range's position in node.held.
type replicaRef struct {
	node       slot
	heldIndex  int32
	role       Role
	kind       Kind
	sync       Sync
	neverLeads bool
}

// The bits of entry.flags.
const (
	inUse uint8 = 1 << iota
	isDirty
	hasExtra
	isInFlight
	isMovable // the last classification found nothing to do except balance
)

// entry is the state of a range.
type entry struct {
	id              base.RangeID
	keyspace        base.KeyspaceID
	generation      base.Generation
	bytes, load     int64
	rules           int32 // index in Snapshot.rules
	leader          slot
	pendingAt       int32  // position in its bucket
	lastBalanceMove uint32 // Snapshot.balanceMoves after balancing last moved the range; 0 if it never did
	movedFrom       slot   // the node from which that move took a replica
	copySeconds     uint32
	behind          uint16 // bit i is set if replicas[i] is down or lagging
	arrivedRound    uint16 // the balance round in which a replica last arrived; 0 if none did
	numReplicas     uint8
	minCopies       uint8
	flags           uint8
	partitioned     bool
	small           bool
	permanent       bool
	converted       bool
	paused          bool
	upstream        bool
	mode            Mode
	service         Service
	bucket          uint8 // 0 if the range is in no bucket
	goal            Goal  // the goal that is blocked, if reason is set
	reason          reason
	replicas        [base.MaxReplicas]replicaRef
}

// extra holds the fields of Range that few ranges set, so that entry stays small.
type extra struct {
	busy               string
	refused            map[base.NodeID]string
	requested          []slot
	faults             map[base.NodeID]Fault
	declined           []base.NodeID
	debts              map[base.NodeID]Debt
	unmeasured         bool
	backingUp          bool
	hasRequestedVoters bool // an operation has chosen the voters
	requestedLeader    slot
}

// effort limits the work of one pass.
type effort struct {
	classifications int // ranges to classify
	visits          int // see planVisits
}

// inFlight is a decision that is being carried out.
type inFlight struct {
	decision  Decision
	effect    effect
	uncertain bool
	// unreported has the nodes that receive data, and have not reported their pools since the decision began.
	unreported set
}

// effect is the state of a range after a decision.
type effect struct {
	voters        set // the nodes that will hold the replicas
	adds, removes set
	leader        slot
}

// NewSnapshot returns an empty snapshot with the default policy.
func NewSnapshot() *Snapshot {
	s := &Snapshot{
		balanceRound: 1,
		effort:       effort{classifications: MaxClassifiedPerPass, visits: planVisits},
		topology:     newTopology(),
		byID:         map[base.NodeID]slot{},
		byRange:      map[base.RangeID]row{},
		extra:        map[row]extra{},
		needs:        map[row][]Need{},
		inFlight:     map[row]inFlight{},
		repairState:  repairState{postponed: map[base.RangeID]string{}},
		spreadCache:  map[spreadKey]bool{},
	}
	s.SetPolicy(DefaultPolicy())
	return s
}

// SetPolicy replaces the policy. Fields that are not set get the values of DefaultPolicy. The next pass looks at all
// ranges again.
func (s *Snapshot) SetPolicy(p Policy) {
	p.EnsureDefaults()
	s.countAllTransfers(-1) // the policy names the group of each range
	s.policy = p
	s.forgetPromises()
	s.rules = append(s.rules[:0], newRules(p.Default))
	s.ruleOf = map[base.KeyspaceID]int32{}
	for _, k := range slices.Sorted(maps.Keys(p.Keyspaces)) {
		s.ruleOf[k] = int32(len(s.rules))
		s.rules = append(s.rules, newRules(p.Keyspaces[k]))
	}
	s.ruleOfRange = map[base.RangeID]int32{}
	for _, id := range slices.Sorted(maps.Keys(p.Ranges)) {
		s.ruleOfRange[id] = int32(len(s.rules))
		s.rules = append(s.rules, newRules(p.Ranges[id]))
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
	s.countAllTransfers(+1)
	for i := range s.nodes {
		s.refresh(slot(i))
	}
	s.reserveObserverNodes()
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
	s.quietAt, s.retryParked = 0, true
	at := s.slotOf(n.ID)
	stored := &s.nodes[at]
	defer s.noteNodeChange(at, *stored)
	n.Locality, n.Attributes = slices.Clone(n.Locality), slices.Clone(n.Attributes)
	if n.Weight <= 0 {
		n.Weight = 1
	}
	if n.LeadWeight <= 0 {
		n.LeadWeight = n.Weight
	}
	class := s.class(n.Locality, n.Attributes)
	classChanged := !stored.hasRecord || stored.class != class
	before, inBalancePool := stored.Node, stored.inBalancePool()
	if classChanged {
		s.leaveClass(at)
	}
	tiersMayChange := classChanged || (before.State == Left) != (n.State == Left)
	stored.Node, stored.hasRecord, stored.class, stored.prefixes = n, true, class, s.classes[class].prefixes
	gainedRoom := s.adoptPools(at)
	if classChanged {
		c := &s.classes[class]
		i, _ := slices.BinarySearch(c.nodes, at)
		c.nodes = slices.Insert(c.nodes, i, at)
	}
	if tiersMayChange {
		s.updateTiers(before.domainLocality(), n.domainLocality())
	}
	if classChanged || before.State != n.State {
		s.reserveObserverNodes()
	}
	if s.refresh(at) || classChanged || before.differs(&n) {
		s.markNodeDirty(at)
		s.version++
	}
	if classChanged || before.Weight != n.Weight || before.LeadWeight != n.LeadWeight ||
		!inBalancePool && stored.inBalancePool() || gainedRoom ||
		before.ranksDiffer(&n) {
		s.retryExhausted() // the node may have become a useful target
	}
}

// domainLocality returns the locality with which the node counts for the tiers of the cluster.
func (n *Node) domainLocality() []Tier {
	if n.State == Left {
		return nil
	}
	return n.Locality
}

// updateTiers records that a node has changed its locality. If that changes the tiers of the cluster, the next pass
// looks at all ranges again.
func (s *Snapshot) updateTiers(before, after []Tier) {
	s.count(before, -1)
	s.count(after, +1)
	if !s.orderTiers() {
		return
	}
	s.relocate()
	for i := range s.nodes {
		if n := &s.nodes[i]; n.hasRecord {
			n.prefixes = s.classes[n.class].prefixes
		}
	}
	s.allDirty, s.topoKey = true, nil
	s.retryExhausted()
}

// differs reports whether a goal may decide differently because of the change. refresh covers the remaining fields.
func (n *Node) differs(updated *Node) bool {
	return n.State != updated.State || n.Cordoned != updated.Cordoned || n.Draining != updated.Draining ||
		(n.Slow == "") != (updated.Slow == "") ||
		n.Weight != updated.Weight || n.LeadWeight != updated.LeadWeight || n.ranksDiffer(updated)
}

// ranksDiffer reports whether the change may make the node a better or a worse place for leaders.
func (n *Node) ranksDiffer(updated *Node) bool {
	return n.Unsteady != updated.Unsteady || n.DistancesChanging != updated.DistancesChanging ||
		!maps.Equal(n.Distances, updated.Distances) || faultsDiffer(n.Faults, updated.Faults) ||
		!maps.Equal(n.Debts, updated.Debts)
}

// class returns the class of nodes with this locality and these attributes. If the class is new, it is added to the
// rules of all placements.
func (s *Snapshot) class(locality []Tier, attributes []string) int32 {
	c, fresh := s.classOf(locality, attributes)
	if fresh {
		for i := range s.rules {
			s.rules[i].extend(&s.topology)
		}
	}
	return c
}

// unknownClass returns the class of nodes without a record.
func (s *Snapshot) unknownClass() int32 { return s.class(nil, nil) }

// RemoveNode removes the record of a node. Replicas that are still listed there count as lost.
func (s *Snapshot) RemoveNode(id base.NodeID) {
	at, ok := s.byID[id]
	if !ok || !s.nodes[at].hasRecord {
		return
	}
	s.forgetPromises()
	s.leaveClass(at)
	s.retryParked = true
	n := &s.nodes[at]
	s.updateTiers(n.domainLocality(), nil /* after */)
	n.Node, n.hasRecord, n.class, n.prefixes = Node{ID: id, Weight: 1, LeadWeight: 1}, false, s.unknownClass(), nil
	n.pools = nil
	s.reserveObserverNodes()
	s.refresh(at)
	s.markNodeDirty(at)
	s.retryExhausted()
	s.version++
}

func (s *Snapshot) leaveClass(at slot) {
	if n := &s.nodes[at]; n.hasRecord {
		c := &s.classes[n.class]
		if n.eligible {
			c.eligible--
			s.eligibleNodes--
			n.eligible = false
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
		if s.nodes[i].hasRecord {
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
	s.nodes = append(s.nodes, node{Node: Node{ID: id, Weight: 1, LeadWeight: 1}, class: s.unknownClass()})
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
	eligible := n.hasRecord && n.State == Active && !n.Cordoned && !n.Draining && n.Slow == "" && !n.hasFullStore()
	healthy := n.hasRecord && n.State == Active && !n.Draining && n.Slow == ""
	slowTooLong := n.Slow != "" && n.SlowFor >= s.policy.SlowAfter
	changed := overdue != n.overdue || eligible != n.eligible || healthy != n.healthy ||
		slowTooLong != n.slowTooLong || n.overfullPools() != n.shedding
	if eligible != n.eligible {
		delta := 1
		if !eligible {
			delta = -1
		}
		s.classes[n.class].eligible += delta
		s.eligibleNodes += delta
	}
	n.overdue, n.eligible, n.healthy = overdue, eligible, healthy
	n.slowTooLong, n.shedding = slowTooLong, n.overfullPools()
	return changed
}

// alive reports whether the node's replicas count for quorums.
func (n *node) alive() bool {
	return n.hasRecord && (n.State == Active || n.State == Leaving || n.State == Joining)
}

// lost reports whether the node's replicas must be replaced, under a placement with this FailedAfter.
func (n *node) lost(failedAfter time.Duration) bool {
	return !n.hasRecord || n.State == Failed || n.State == Left || n.State == Suspect && n.Suspected >= failedAfter
}

// Len returns the number of ranges.
func (s *Snapshot) Len() int { return len(s.byRange) }

// refreshTopology records how many eligible nodes each class has. If a class has gained a node that could be a better
// place for some range, all ranges are scheduled for classification.
func (s *Snapshot) refreshTopology() {
	key := make([]int32, len(s.classes))
	maxReplicas, classes, constrained := 0, 0, false
	for i := range s.rules {
		maxReplicas = max(maxReplicas, s.rules[i].Replicas+s.rules[i].Witnesses+s.rules[i].Observers)
		constrained = constrained || len(s.rules[i].Constraints) > 0 || s.rules[i].hasRoles
	}
	for i := range s.classes {
		key[i] = int32(2 * min(s.classes[i].eligible, base.MaxReplicas))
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
	// The first eligible node of a class may improve any range. A further node helps only a range that needs several
	// replicas in that class, which happens if there are constraints, or fewer classes than replicas.
	usefulPerClass := int32(1)
	if constrained || classes < maxReplicas || s.eligibleNodes <= smallCluster {
		usefulPerClass = int32(maxReplicas)
	}
	for i := range key {
		oldKey := int32(0)
		if i < len(s.topoKey) {
			oldKey = s.topoKey[i]
		}
		if key[i]/2 > oldKey/2 && oldKey/2 < usefulPerClass {
			s.recheck.next, s.recheck.end = 0, row(len(s.entries))
		}
	}
	s.topoKey = key
	for n := range s.leastProximities {
		s.leastProximities[n] = s.leastProximity(n)
	}
	clear(s.spreadCache)
}

// smallCluster is the number of nodes up to which refreshTopology always assumes that a range may need several replicas
// in one class.
const smallCluster = 32
