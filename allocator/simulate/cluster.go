package simulate

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// node is the state of a node, identified by its index in cluster.nodes.
type node struct {
	Node
	alive      bool
	diedAt     time.Duration // valid only while the node is not alive
	caughtUpAt time.Duration // when its replicas catch up after a recovery
	slow       string        // why the node is slow, or empty
	slowSince  time.Duration // valid only while the node is slow

	replicas, leaders  int
	bytes              int64
	load               float64 // served by its leaders
	incoming, outgoing int     // replica copies in progress
}

// inBalancePool reports whether the node takes part in balancing.
func (n *node) inBalancePool() bool {
	return n.alive && n.State != allocator.Leaving && n.State != allocator.Left
}

// mustVacate reports whether the node's replicas are lost, or have to leave it.
func (n *node) mustVacate() bool {
	return n.State == allocator.Failed || n.State == allocator.Leaving || n.State == allocator.Left
}

func (n *node) weight() float64 {
	if n.Weight > 0 {
		return n.Weight
	}
	return 1
}

// group is the state of a range. Its replicas are indexes of nodes. The slice is immutable and only ever replaced, so
// older copies of it stay valid.
type group struct {
	id                base.RangeID
	generation        base.Generation
	keyspace          int32
	scheduler         int32
	leader            int32 // -1: none
	flags             flags
	moving            bool
	replicas          []int32
	bytes             int64
	baseLoad, hotLoad float64 // the normal load, and the extra load from a hot spot
	load              float64 // current load
}

type flags uint8

const (
	violating       flags = 1 << iota // the range violates a constraint
	unavailable                       // no quorum of its replicas is alive
	underReplicated                   // fewer replicas on live nodes than required
)

// Planner is the type of allocator.Decide. Tests and benchmarks wrap it.
type Planner func(s *allocator.Snapshot, seed uint64, limit int) ([]allocator.Decision, []allocator.BlockedGoal)

// scheduler is one planner with its view of the cluster.
type scheduler struct {
	snapshot *allocator.Snapshot
	trials   *allocator.Trials
	blocked  []allocator.BlockedGoal
}

type cluster struct {
	scenario   *Scenario
	planner    Planner
	rand       *base.Rand
	now        time.Duration
	nodes      []node
	nodeIndex  map[base.NodeID]int32
	keyspaces  []Keyspace // current settings
	policy     allocator.Policy
	groups     []group
	index      map[base.RangeID]int32
	schedulers []scheduler
	moves      []*move
	processes  []process // events in progress

	violations, unavailable, underReplicated int // numbers of ranges that have each flag

	counters
	phases      []*phase
	worst       Worst
	removed     map[replicaPlace]time.Duration // when a replica was removed from a node
	lastActive  time.Duration                  // last time that work was in progress or started
	lastChange  time.Duration                  // last time of an event or of a node's failure
	lastEvent   time.Duration
	plannerRuns uint64
	scratch     allocator.Range
	result      *Result
}

// replicaPlace identifies a replica by range and node.
type replicaPlace struct{ group, node int32 }

// counters hold totals since the start of the run.
type counters struct {
	// pingpong counts replicas that returned to a node within Scenario.Window. movedTwice counts replicas that were
	// added to a node and removed from it in the same phase.
	moved, transfers, refused, pingpong, movedTwice int
	bytesMoved                                      int64
}

// newCluster creates the initial state of a scenario: nodes, placed ranges, and planners that know them.
func newCluster(s *Scenario, planner Planner) *cluster {
	c := &cluster{
		scenario:  s,
		planner:   planner,
		rand:      base.NewRand(s.Seed),
		policy:    s.Policy,
		nodeIndex: map[base.NodeID]int32{},
		index:     map[base.RangeID]int32{},
		removed:   map[replicaPlace]time.Duration{},
		keyspaces: slices.Clone(s.Keyspaces),
		result:    &Result{},
	}
	c.policy.Keyspaces = map[base.KeyspaceID]allocator.Placement{}
	for id, p := range s.Policy.Keyspaces {
		c.policy.Keyspaces[id] = p
	}
	for range s.Schedulers {
		snapshot := allocator.NewSnapshot()
		c.schedulers = append(c.schedulers, scheduler{snapshot: snapshot, trials: allocator.NewTrials(snapshot)})
	}
	for _, k := range c.keyspaces {
		c.policy.Keyspaces[k.ID] = k.Placement
	}
	c.reportPolicy()
	for i := range s.Nodes {
		c.addNode(&s.Nodes[i])
	}
	for i := range c.keyspaces {
		c.createRanges(int32(i))
	}
	for g := range c.groups {
		c.groups[g].scheduler = int32(g * len(c.schedulers) / len(c.groups))
		c.reportRange(int32(g))
	}
	c.updateAllFlags()
	return c
}

func (c *cluster) addNode(n *Node) int32 {
	i := int32(len(c.nodes))
	c.nodes = append(c.nodes, node{Node: *n, alive: true})
	c.nodes[i].State = allocator.Active
	c.nodeIndex[n.ID] = i
	c.reportNode(i)
	return i
}

// addGroup adds a range, and its usage to its nodes.
func (c *cluster) addGroup(g group) int32 {
	i := int32(len(c.groups))
	c.groups = append(c.groups, g)
	c.index[g.id] = i
	c.addUsage(i, 1)
	return i
}

// addUsage adds the usage of a range to its nodes, or subtracts it if sign is -1.
func (c *cluster) addUsage(i int32, sign int) {
	g := &c.groups[i]
	for _, n := range g.replicas {
		c.nodes[n].replicas += sign
		c.nodes[n].bytes += int64(sign) * g.bytes
	}
	if g.leader >= 0 {
		c.nodes[g.leader].leaders += sign
		c.nodes[g.leader].load += float64(sign) * g.load
	}
}

// change modifies a range, updates the counters derived from it, and reports it to its planner.
func (c *cluster) change(i int32, f func(g *group)) {
	c.addUsage(i, -1)
	f(&c.groups[i])
	c.addUsage(i, 1)
	c.updateFlags(i)
	c.reportRange(i)
}

// reportRange reports a range to its planner, as the range's leader would in a live cluster.
func (c *cluster) reportRange(i int32) {
	g, r := &c.groups[i], &c.scratch
	*r = allocator.Range{
		ID:         g.id,
		Keyspace:   c.keyspaces[g.keyspace].ID,
		Generation: g.generation,
		Bytes:      g.bytes,
		Load:       g.load,
		Replicas:   r.Replicas[:0],
		Behind:     r.Behind[:0],
	}
	for _, n := range g.replicas {
		r.Replicas = append(r.Replicas, allocator.Replica{Node: c.nodes[n].ID, Role: allocator.Voter})
		if !c.nodes[n].alive || c.nodes[n].caughtUpAt > c.now {
			r.Behind = append(r.Behind, c.nodes[n].ID)
		}
	}
	if g.leader >= 0 {
		r.Leader = c.nodes[g.leader].ID
	}
	c.schedulers[g.scheduler].snapshot.Put(*r)
}

func (c *cluster) reportNode(i int32) {
	n := &c.nodes[i]
	report := allocator.Node{
		ID:         n.ID,
		Locality:   n.Locality,
		Attributes: n.Attributes,
		State:      n.State,
		Cordoned:   n.Cordoned,
		Draining:   n.Draining,
		Slow:       n.slow,
		Weight:     n.weight(),
	}
	if n.Disk > 0 {
		report.Pools = []allocator.Pool{allocator.StorePool(n.bytes, n.Disk)}
	}
	if n.slow != "" {
		report.SlowFor = c.now - n.slowSince
	}
	if n.State == allocator.Suspect || n.State == allocator.Failed {
		report.Suspected = c.now - n.diedAt - c.scenario.Suspect
		report.StateSince = n.diedAt + c.scenario.Suspect
	}
	if n.State == allocator.Failed {
		report.StateSince += c.policy.Default.FailedAfter
	}
	for d := range c.schedulers {
		c.schedulers[d].snapshot.SetNode(report)
	}
}

func (c *cluster) reportPolicy() {
	for d := range c.schedulers {
		c.schedulers[d].snapshot.SetPolicy(c.policy)
	}
}

// forRangesOn calls f for every range that has a replica on one of the nodes.
func (c *cluster) forRangesOn(nodes []int32, f func(i int32)) {
	for i := range c.groups {
		if slices.ContainsFunc(c.groups[i].replicas, func(n int32) bool { return slices.Contains(nodes, n) }) {
			f(int32(i))
		}
	}
}

// elect elects a leader among the live voters, if they are a quorum. It prefers wanted, then the current leader.
func (c *cluster) elect(i, wanted int32) {
	g := &c.groups[i]
	var live []int32
	for _, n := range g.replicas {
		if c.nodes[n].alive {
			live = append(live, n)
		}
	}
	leader := int32(-1)
	switch {
	case len(live) <= len(g.replicas)/2:
	case slices.Contains(live, wanted):
		leader = wanted
	case slices.Contains(live, g.leader):
		leader = g.leader
	default:
		leader = live[c.rand.Int63n(int64(len(live)))]
	}
	if leader == g.leader {
		return
	}
	c.addUsage(i, -1)
	g.leader = leader
	c.addUsage(i, 1)
}
