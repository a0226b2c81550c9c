package sim

import (
	"fmt"
	"io"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/engine/enginetest"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/workloads"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
)

// world is the state of a run. One goroutine executes its events in the order of true time, which is the simulated time
// from which the clocks of the nodes deviate.
type world struct {
	plan           *Plan
	now            time.Duration
	queue          queue
	nodes          []*node
	net            *network
	ranges         []*rangeInfo // first the clients' ranges, then the index, then ranges created by splits
	subsumed       []*rangeInfo
	merged         map[base.RangeID]bool
	onSubsumed     []func(left *rangeInfo, at []byte) bool // called when the next range is subsumed
	indexRange     *rangeInfo                              // the index range
	byID           map[base.RangeID]*rangeInfo
	nextID         base.RangeID // id for the next split
	onRangeCreated func(*rangeInfo)
	rules          *rules
	result         *Result
	trace          io.Writer
	hash           uint64

	commands         map[*linearizability.Op]uint64 // hash of the proposed command of each write
	clientsStopped   bool                           // clients send no new requests
	opsLeft          int
	snapshotCuts     int    // number of active faults that break snapshot streams
	stepRepeats      int    // number of active faults that repeat replica changes
	publishRepeats   int    // number of active faults that publish old descriptors again
	extraClients     int    // number of clients created by faults
	storeStarts      uint64 // number of process starts, including those on stale store copies
	mergeHooks       []*mergeHook
	indexGenerations map[string]uint64 // newest generation acknowledged by the index, by key
}

// rangeInfo describes a range and the workload on it.
type rangeInfo struct {
	id           base.RangeID
	keyspace     base.KeyspaceID
	initial      *metapb.RangeDescriptor
	workloadName string      // workload of the keyspace
	goal         change.Goal // target voters; empty if no change is wanted
	workload     linearizability.Workload
	history      *linearizability.History
	clients      []*client
}

// Limits that stop a run which does not terminate.
const (
	maxViolations = 20
	maxEvents     = 40_000_000 // a run of 30 simulated seconds has a few hundred thousand
)

// Run executes a plan. It writes a line per event to trace unless that is nil.
func Run(p *Plan, trace io.Writer) *Result {
	w := newWorld(p, trace)
	w.run()
	w.result.Hash = w.hash
	w.result.Simulated = w.now
	return w.result
}

func newWorld(p *Plan, trace io.Writer) *world {
	w := &world{
		plan:             p,
		trace:            trace,
		opsLeft:          p.Ops,
		commands:         make(map[*linearizability.Op]uint64),
		hash:             mix(p.Seed),
		byID:             make(map[base.RangeID]*rangeInfo),
		merged:           make(map[base.RangeID]bool),
		indexGenerations: make(map[string]uint64),
		nextID:           firstSplitRange,
		result:           &Result{Plan: p, Fired: make(map[FaultKind]int), Seen: make(map[string]int)},
	}
	w.rules = newRules(w)
	w.net = newNetwork(w, p.Network, p.Nodes+1)
	for i := range p.Ranges {
		w.addRange(base.RangeDefault+base.RangeID(i), base.KeyspaceDefault+base.KeyspaceID(i), p.Workload[i])
	}
	w.indexRange = w.addRange(base.RangeMeta, base.KeyspaceMeta, "" /* workload */)
	w.rules.tiling = newTiling(w)
	for i := range p.Nodes {
		w.addNode(i)
	}
	return w
}

// firstSplitRange is the id of the first range created by a split.
const firstSplitRange = 1000

func (w *world) addRange(id base.RangeID, ks base.KeyspaceID, workload string) *rangeInfo {
	r := &rangeInfo{
		id:           id,
		keyspace:     ks,
		workloadName: workload,
		initial: &metapb.RangeDescriptor{
			RangeId:       uint64(id),
			KeyspaceId:    uint64(ks),
			Generation:    1,
			NextReplicaId: 4,
		},
	}
	holders := []uint64{1, 2, 3}
	if w.plan.SingleReplica && ks != base.KeyspaceMeta {
		holders = []uint64{1 + uint64(id)%3}
	}
	for i, n := range holders {
		r.initial.Replicas = append(r.initial.Replicas, &metapb.Replica{
			ReplicaId: uint64(i + 1),
			NodeId:    n,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	if workload != "" {
		kind, ok := workloads.Named(workload)
		if !ok || !slices.Contains(simulatedWorkloads, workload) {
			w.violate("plan", "cannot simulate workload %q (valid workloads: %v)", workload, simulatedWorkloads)
			return r
		}
		r.workload, r.history = kind.New("", 0 /* size */), &linearizability.History{
			Clock: func() time.Duration { return w.now },
		}
	}
	w.ranges, w.byID[id] = append(w.ranges, r), r
	return r
}

// relocate makes the leader of a range move its voters to the given nodes.
func (r *rangeInfo) relocate(nodes ...base.NodeID) { r.goal = change.VotersOn(nodes...) }

// discoverRange adds a range when the first node reports it.
func (w *world) discoverRange(d *metapb.RangeDescriptor) {
	id := base.RangeID(d.GetRangeId())
	if d == nil || w.byID[id] != nil {
		return
	}
	r := &rangeInfo{id: id, keyspace: base.KeyspaceID(d.KeyspaceId), initial: d}
	for _, o := range w.ranges {
		if o.keyspace == r.keyspace {
			r.workloadName = o.workloadName
			break
		}
	}
	w.ranges, w.byID[id] = append(w.ranges, r), r
	w.count("ranges created")
	if w.onRangeCreated != nil {
		w.onRangeCreated(r)
	}
}

func (w *world) addNode(i int) {
	n := &node{
		world: w,
		index: i,
		id:    base.NodeID(i + 1),
		rand:  w.randomStream(fmt.Sprintf("node %d", i)),
		clock: newClock(ClockPlan{}),
	}
	n.wall = n.clock
	if i < len(w.plan.Clock) {
		n.clock = newClock(w.plan.Clock[i])
		n.wall = n.clock
		n.wall.bound = 0
	}
	if w.plan.Pebble {
		n.disk = &pebbleDisk{disk: enginetest.NewDisk(w.randomStream(fmt.Sprintf("disk %d", i)).Uint64())}
	} else {
		n.disk = &mapDisk{eng: engine.NewMem()}
	}
	w.nodes = append(w.nodes, n)
	eng, err := n.disk.open()
	if err != nil {
		w.violate("plan", "%s: %v", n.id, err)
		return
	}
	if i >= 3 { // only the first three nodes hold initial replicas
		return
	}
	b := eng.NewBatch()
	for _, r := range w.ranges {
		rep := desc.ReplicaOn(r.initial, n.id)
		if rep == nil {
			continue
		}
		if err := store.WriteReplica(b, r.initial, base.ReplicaID(rep.ReplicaId)); err != nil {
			w.violate("plan", "%s: %v", n.id, err)
		}
	}
	wait, err := b.CommitSync()
	if err == nil {
		err = wait()
	}
	if err != nil {
		w.violate("plan", "%s: %v", n.id, err)
	}
}

// randomStream returns a source of random numbers for one purpose, independent of all others.
func (w *world) randomStream(purpose string) *base.Rand {
	h := w.plan.Seed
	for _, c := range []byte(purpose) {
		h = mix(h ^ uint64(c))
	}
	return base.NewRand(h)
}

func (w *world) node(id base.NodeID) *node {
	if id == 0 || int(id) > len(w.nodes) {
		return nil
	}
	return w.nodes[id-1]
}

// descriptor returns the newest applied descriptor of the range that contains a key.
func (w *world) descriptor(ks base.KeyspaceID, key []byte) (found *metapb.RangeDescriptor) {
	for _, r := range w.ranges {
		if d := w.newestDescriptor(r); r.keyspace == ks && desc.Contains(d, ks, key) &&
			(found == nil || d.Generation > found.Generation) {
			found = d
		}
	}
	return found
}

// newestDescriptor returns the newest descriptor of a range that a running node has applied.
func (w *world) newestDescriptor(r *rangeInfo) *metapb.RangeDescriptor {
	newest := r.initial
	for _, n := range w.nodes {
		if n.process == nil {
			continue
		}
		if v := n.process.store.View(r.id); v != nil && v.Descriptor.Generation > newest.Generation {
			newest = v.Descriptor
		}
	}
	return newest
}

// count counts an occurrence of a situation that runs should reach.
func (w *world) count(what string) { w.result.Seen[what]++ }

// violate records a violation.
func (w *world) violate(checker, format string, args ...any) {
	w.tracef("VIOLATION "+checker+": "+format, args...)
	if len(w.result.Violations) < maxViolations {
		w.result.Violations = append(w.result.Violations, linearizability.Violation{
			Checker: checker,
			What:    fmt.Sprintf(format, args...),
		})
	}
}

// run executes all phases: first leaders, setup, faults, recovery, checks.
func (w *world) run() {
	if !w.result.Passed() {
		return
	}
	for _, n := range w.nodes {
		n.start()
	}
	defer w.close()
	if !w.await("elect the first leaders", firstElectionLimit, w.allHaveLeaders) || !w.setup() {
		return
	}
	for _, r := range w.ranges {
		w.addClients(r)
	}
	end := w.now + w.plan.Length
	faults := newInjector(w)
	faults.schedule()
	w.runUntil(end, func() bool { return w.opsLeft <= 0 && w.clientsIdle() })
	faults.heal()
	w.checkRecovery()
	w.check()
}

// minConcurrentClients is the minimum number of clients for the workload with multi-range reads.
const minConcurrentClients = 4

func (w *world) addClients(r *rangeInfo) {
	if r.workload == nil {
		return
	}
	clients := w.plan.Clients
	if r.workloadName == snapshotWorkload {
		clients = max(clients, minConcurrentClients)
	}
	for i := range clients {
		c := w.newClient(r, i)
		r.clients = append(r.clients, c)
		c.scheduleNext()
	}
}

func (w *world) newClient(r *rangeInfo, i int) *client {
	rand := w.randomStream(fmt.Sprintf("client %d of %s", i, r.id))
	return &client{
		world:     w,
		rangeInfo: r,
		number:    i,
		rand:      rand,
		nodeIndex: int(rand.Int63n(int64(len(w.nodes)))),
	}
}

func (w *world) clientsIdle() bool {
	for _, r := range w.ranges {
		if slices.ContainsFunc(r.clients, func(c *client) bool { return !c.ended }) {
			return false
		}
	}
	return true
}

// runUntil executes events until the time end, or until reached returns true, and reports whether reached did. It calls
// reached every 50 ms of simulated time.
func (w *world) runUntil(end time.Duration, reached func() bool) bool {
	next := w.now
	for len(w.result.Violations) < maxViolations {
		if w.now >= next {
			if reached() {
				return true
			}
			next = w.now + 50*time.Millisecond
		}
		if len(w.queue.events) == 0 || w.queue.events[0].time > end {
			w.now = max(w.now, end)
			return reached()
		}
		e, _ := w.queue.take()
		w.now = max(w.now, e.time)
		w.result.Events++
		if w.result.Events > maxEvents {
			w.violate("termination", "more than %d events: the run does not terminate", maxEvents)
			return false
		}
		e.run()
	}
	return false
}

// await runs the world until reached returns true, and records a violation if that takes longer than limit.
func (w *world) await(what string, limit time.Duration, reached func() bool) bool {
	began := w.now
	if w.runUntil(w.now+limit, reached) {
		w.tracef("%s: done after %s", what, w.now-began)
		return true
	}
	w.violate("liveness", "%s: not done within %s of simulated time: %s; %s",
		what, limit, w.whyNotConverged(), w.describeRanges())
	return false
}

// describeRanges describes the ranges as seen by the nodes.
func (w *world) describeRanges() (s string) {
	for _, r := range w.ranges {
		s += r.id.String() + ":"
		for _, n := range w.nodes {
			if n.process == nil {
				s += fmt.Sprintf(" %s down", n.id)
				continue
			}
			if st, ok := n.process.driver.Status(r.id); ok {
				s += fmt.Sprintf(" %s(replica %d role %d term %d leader %d commit %d applied %d last %d gen %d)",
					n.id, st.Replica, st.Role, st.Term, st.Leader, st.Commit, st.Applied,
					st.Last, st.Descriptor.GetGeneration())
			}
		}
		s += "; "
	}
	return s
}

func (w *world) close() {
	for _, n := range w.nodes {
		if n.staleCopy != nil {
			n.staleCopy.end()
		}
		if n.process != nil {
			n.process.driver.Stop()
			n.process = nil
		}
		if eng, err := n.disk.open(); err == nil {
			_ = eng.Close() // the run is over
		}
	}
}

// doSync executes a request of a client outside the workload, and runs the world until it ends.
func (w *world) doSync(c *client, req proto.Message, final bool) *linearizability.Op {
	var op *linearizability.Op
	c.do(req, final, func(o *linearizability.Op) { op = o })
	w.runUntil(w.now+2*clientTimeout, func() bool { return op != nil })
	return op
}
