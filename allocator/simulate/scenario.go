package simulate

import (
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// Scenario describes a cluster and the events of a run. Parse creates one.
type Scenario struct {
	Name string
	Seed uint64

	For          time.Duration // 0: until the cluster is idle after the last event
	Step         time.Duration // time step of the model
	PlanInterval time.Duration // interval of planner runs
	Sample       time.Duration // interval at which nodes report their load and disk usage
	Suspect      time.Duration // from a node's death until it is suspect
	CatchUp      time.Duration // from a node's recovery until its replicas have caught up
	Window       time.Duration // a replica that returns to a node within this time counts as ping-pong

	Schedulers int
	Rate       int64 // bytes per second that a node can send, and receive
	Slots      int   // replicas that a node receives at once
	Limit      int   // maximum number of decisions of one planner run

	Policy    allocator.Policy
	Nodes     []Node
	Keyspaces []Keyspace
	Events    []Event
	Expects   []Expect
}

// Node is a node of the scenario. Nodes are numbered from 1.
type Node struct {
	ID         base.NodeID
	Locality   []allocator.Tier
	Attributes []string
	Disk       int64
	Weight     float64 // defaults to 1
	State      allocator.NodeState
	Cordoned   bool
	Draining   bool
}

// Keyspace is a set of similar ranges.
type Keyspace struct {
	Name   string
	ID     base.KeyspaceID
	Ranges int
	Size   Distribution
	Load   Distribution
	Noise  float64       // relative amplitude of the random variation of reported load
	On     []base.NodeID // if set, all ranges start on these nodes
	// Placement starts as the default of the policy.
	Placement allocator.Placement
	line      int
}

// EventKind is the type of an event.
type EventKind uint8

// The kinds of events.
const (
	EventAdd EventKind = iota
	EventNodes
	EventRolling
	EventHot
	EventLoad
	EventKeyspace
	EventPolicy
)

// NodeVerb is an event that changes nodes.
type NodeVerb string

// The verbs, as written in scenarios.
const (
	VerbFail         NodeVerb = "fail"
	VerbRecover      NodeVerb = "recover"
	VerbDrain        NodeVerb = "drain"
	VerbUndrain      NodeVerb = "undrain"
	VerbCordon       NodeVerb = "cordon"
	VerbUncordon     NodeVerb = "uncordon"
	VerbDecommission NodeVerb = "decommission"
	VerbRecommission NodeVerb = "recommission"
	VerbSlow         NodeVerb = "slow"
	VerbWell         NodeVerb = "well"
)

// Event is an event of the run.
type Event struct {
	At   time.Duration
	Then bool   // the event waits until the cluster is idle, and At is not set
	Text string // as written, without the time
	Kind EventKind

	// Each of the following fields applies only to the kinds that its comment names.
	Add      []Node        // EventAdd: the new nodes
	Verb     NodeVerb      // EventNodes
	Nodes    []Selector    // EventNodes, EventRolling: the nodes affected; empty selects all
	Down     time.Duration // EventRolling: how long each node is stopped
	Keyspace string        // EventHot, EventLoad, EventKeyspace
	Every    time.Duration // EventHot: how often the hot spot moves
	For      time.Duration // EventHot: how long it lasts; 0 means until the run ends
	Share    float64       // EventHot: its extra load, relative to the load of the keyspace
	Factor   float64       // EventLoad: multiplies the load
	Set      []setting     // EventKeyspace, EventPolicy
	line     int
}

// Selector selects nodes, by id or by a tier of the locality.
type Selector struct {
	ID   base.NodeID // 0: select by tier
	Tier allocator.Tier
}

func (s Selector) selects(n *Node) bool {
	if s.ID != 0 {
		return n.ID == s.ID
	}
	return hasTier(n, s.Tier.Key, s.Tier.Value)
}

func hasTier(n *Node, key, value string) bool {
	for _, t := range n.Locality {
		if t.Key == key && t.Value == value {
			return true
		}
	}
	return false
}

// setting is one key=value.
type setting struct{ key, value string }

// Expect is an assertion about a metric, such as "imbalance count <= 1.05".
type Expect struct {
	At     time.Duration // when to check; if negative and Then is not set, at the end of the run
	Then   bool          // check before Events[Before], or at the end if there is no such event
	Before int
	Text   string
	Scope  string // worst, total, or empty
	Metric string
	Arg    string  // the metric's argument, such as a dimension or a node
	Op     string  // the comparison, such as "<="
	Value  float64 // durations in seconds
	Bound  bool    // Value is a multiple of the lower bound
	line   int
}
