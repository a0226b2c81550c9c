// Package scheduler schedules changes for the ranges of one index range, and follows each decision until it is done.
//
// The planner (allocator) decides where replicas and leaders belong. A Scheduler collects the facts that the planner
// needs and keeps the decisions in flight. For each one it asks every node that is to receive a replica for a
// reservation, and then sends an assignment to the range's leader, which takes the steps (meta/change). Both are
// renewed until the range's descriptor shows the change, or the decision is abandoned and the leader has stopped
// following it.
//
// A Scheduler is a state machine that sends nothing itself and reads no clock. It runs on the leader of the index range
// (node/placement) and stores nothing, so it may be lost at any time. Its successor starts empty.
//
// It is safe for two Schedulers to be active for one range at the same time. An assignment names a generation of the
// descriptor, and the range's leader accepts it only at that generation (change.Assignment). A node counts the
// reservations of all Schedulers against one limit (Reservations).
//
//	step.go          Step, and when to plan; start here
//	pass.go          calls allocator.Decide, and keeps its input for the flight recorder
//	known.go         the inputs: descriptors, nodes, policies, operations, reports
//	policy.go        converts stored policies; when a node is overloaded
//	weight.go        node weights from disks and cores
//	pools.go         the nodes' volumes and memory, and the needs of shards
//	shardload.go     holds back the loads of shards until they are steady
//	newgroups.go     holds back balancing until all shards of a new group are known
//	explain.go       why a range is where it is
//	verdicts.go      whether the ranges keep their promises
//	ledger.go        decisions in flight: reserve, assign, finish
//	debt.go          for how long copies, storages and nodes have failed
//	rebuild.go       decisions to rebuild a copy in place
//	withdraw.go      abandoned decisions
//	reservations.go  the receiving node's side; reservations_room.go checks its pools
//	throttle.go      slows a node's snapshots; pacer.go pauses its copying of shards
package scheduler

import (
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/calendar"
)

// Config configures a Scheduler.
type Config struct {
	Node base.NodeID
	// Instance orders the Schedulers that this node creates, across restarts: incarnation<<16 | count. It must be below
	// 1<<40. A Scheduler's assignments and reservations supersede those made with a lower Instance.
	Instance uint64
	// Seed breaks ties between equally good nodes.
	Seed uint64
	// Index is the keyspace of the index range, root or meta. Nodes report the ranges that it may list.
	Index base.KeyspaceID
	// KeepPasses makes the passes of the planner available to TakePass.
	KeepPasses bool
}

// Action is a message to send. Exactly one of Reserve, Assign, Report and Rebuild is set.
type Action struct {
	// Node is the receiver. For Assign it is only a hint: the presumed leader, or 0. node/placement finds the leader
	// through the router instead.
	Node  base.NodeID
	Range base.RangeID // not for Report
	Seq   uint64       // identifies the decision
	// Descriptor is the range as known here. It tells where an assignment can be sent.
	Descriptor *metapb.RangeDescriptor
	// Source is the leader of a shard for whose copy Reserve asks, or 0. The sender first asks that node for the
	// shard's present needs, and raises those of the request accordingly.
	Source base.NodeID

	Reserve *kvpb.ReserveRequest // answered through OnReserved, unless Release is set
	Assign  *kvpb.Assignment     // answered through OnAssigned
	Report  *kvpb.ReportRequest  // answered through OnReport
	Rebuild *RebuildOrder        // answered through OnRebuilt
}

// EventKind is the kind of an Event.
type EventKind uint8

// The kinds.
const (
	Decided   EventKind = iota // a decision was made
	Assigned                   // the range's leader accepted the decision
	Done                       // the descriptor shows the change
	Abandoned                  // the decision was abandoned; What has the reason
	// Withdrawn means that the leader has stopped following an abandoned decision. What names the node that confirmed
	// this, or says that the assignment expired.
	Withdrawn
	Blocked   // a goal has been blocked for long, or because many nodes fail; What has the reason
	Unblocked // a goal is no longer blocked
)

func (k EventKind) String() string {
	return [...]string{"decided", "assigned", "done", "abandoned", "withdrawn", "blocked", "unblocked"}[k]
}

// Event is a log record of a decision.
type Event struct {
	Kind       EventKind
	Range      base.RangeID            // for Blocked: set if it concerns a single range
	Descriptor *metapb.RangeDescriptor // of the range, if known; must not be modified
	Seq        uint64
	Generation base.Generation // the generation for which the decision was made
	Goal       allocator.Goal
	What       string // the change, or the reason for abandoning or blocking it
	Reason     string
	Scores     []allocator.Score // for Decided
	Took       time.Duration     // for Done, Abandoned and Withdrawn
	// Decision is nil for Blocked and Unblocked, and must not be modified. Operation is the operation that has
	// requested the decision, or 0.
	Decision  *allocator.Decision
	Operation uint64
}

// Entry describes a decision in flight.
type Entry struct {
	Range      base.RangeID
	Keyspace   base.KeyspaceID
	Seq        uint64
	Decision   allocator.Decision
	Since      base.Instant
	Reserved   []base.NodeID // nodes that granted a reservation
	Assigned   bool          // the range's leader accepted it
	Doing      string        // the last step taken
	Waiting    string        // what the next step waits for
	Sent, Size uint64        // bytes of a snapshot in flight
	Operation  uint64        // the operation that requested it, or 0
}

// Scheduler schedules changes for the ranges of one index range. It is not safe for concurrent use.
type Scheduler struct {
	cfg          Config
	rand         *base.Rand
	snap         *allocator.Snapshot
	nodes        map[base.NodeID]*node
	ranges       map[base.RangeID]*rangeInfo
	ledger       map[base.RangeID]*entry
	pauses       map[base.RangeID]pause // ranges to leave alone for a while
	shardLoads   shardLoads
	refusals     map[base.RangeID]refusals
	pendingLoads []pendingLoad // ordered by time
	settling     []settling    // likewise
	repairs      map[base.KeyspaceID]repair
	newGroups    map[base.KeyspaceID]*newGroup

	trials         *allocator.Trials
	faultyRanges   map[base.RangeID]struct{} // includes all ranges in which a copy has a fault or a debt
	nextDebtChange base.Instant              // when applyDebts has work

	policy         allocator.Policy
	policyRecords  []*metapb.PolicyRecord
	policyOutdated bool // a new shard may have inherited a placement that policy lacks
	window         calendar.Window
	wallMicros     int64 // Unix time, from SetWallClock
	busyThreshold  busyThreshold
	medianCapacity medianCapacity
	relocations    map[base.RangeID]*metapb.Operation // running relocations
	stopping       map[base.NodeID]uint64             // nodes that an operator is about to stop, with the operation

	now              base.Instant // the time of the last call
	seq              uint64
	haveNodes        bool         // SetNodes was called
	started          bool         // Step was called
	startedAt        base.Instant // the time of that first call
	balanceFrom      base.Instant // balancing waits until then, because the first pass was early
	hasPlanned       bool         // a first pass was made
	due              bool         // Step has something to do
	nextPass         base.Instant // time of the next pass
	lastPass         base.Instant // time of the last pass
	idleSince        base.Instant // when the last decision ended; 0 while there is work
	lastBlockedGoals []allocator.BlockedGoal
	blocked          map[allocator.Goal]blockedGoal
	queue            []Action // returned by the next Step
	events           []Event
	pass             *allocator.Pass // returned by TakePass
	nextRecordAt     base.Instant    // no pass is recorded before this time
}

// New returns an empty Scheduler. It decides nothing before SetNodes was called and DecideGrace has passed since the
// first Step. In a new cluster, it starts as soon as every node has reported.
func New(cfg Config) *Scheduler {
	s := &Scheduler{
		cfg:         cfg,
		rand:        base.NewRand(cfg.Seed),
		snap:        allocator.NewSnapshot(),
		seq:         cfg.Instance << seqBits,
		nodes:       make(map[base.NodeID]*node),
		ranges:      make(map[base.RangeID]*rangeInfo),
		ledger:      make(map[base.RangeID]*entry),
		refusals:    make(map[base.RangeID]refusals),
		pauses:      make(map[base.RangeID]pause),
		relocations: make(map[base.RangeID]*metapb.Operation),
		stopping:    make(map[base.NodeID]uint64),
		repairs:     make(map[base.KeyspaceID]repair),
		newGroups:   make(map[base.KeyspaceID]*newGroup),
		blocked:     make(map[allocator.Goal]blockedGoal),
	}
	s.trials, s.faultyRanges = allocator.NewTrials(s.snap), make(map[base.RangeID]struct{})
	s.SetPolicies(nil)
	return s
}

// seqBits is the number of low bits of a sequence number that count a Scheduler's decisions. Sixteen million decisions
// last for months.
const seqBits = 24
