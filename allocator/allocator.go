// Package allocator decides where replicas and leaders should be. It is one pure planner. Snapshot holds the facts
// about nodes and ranges. Decide returns decisions, each with its reason, the nodes that were compared, and the range
// generation that it is valid for.
//
// The package imports only internal/base and the standard library. The same planner serves a live cluster
// (meta/scheduler), what-if questions, and simulated clusters (allocator/simulate). Start reading at doc.go, which has
// the algorithm and a map of the files.
package allocator

import (
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Tier is one level of a node's locality, outermost first: region=eu, zone=a.
type Tier struct{ Key, Value string }

// NodeState is the state of a node as the planner sees it.
type NodeState uint8

// The states correspond to metapb.NodeState. Only Active nodes receive replicas or leaders.
const (
	Joining NodeState = iota
	Active
	Suspect // may have failed; its replicas are replaced after their Placement.FailedAfter
	Failed  // its replicas are replaced
	Leaving // its replicas are moved away
	Left    // holds nothing; replicas that are still listed there are removed
)

// Node describes a node.
type Node struct {
	ID         base.NodeID
	Locality   []Tier
	Attributes []string
	State      NodeState
	Cordoned   bool // receives nothing new
	Draining   bool // leads nothing and receives nothing new, but keeps its replicas
	// Suspected is how long the node has been suspect. 0 if it is not.
	Suspected time.Duration
	// Slow is the reason why the node is far slower than the other nodes (meta/liveness), or empty. Its leaders move
	// away, and later its replicas.
	Slow string
	// SlowFor is how long it has been slow.
	SlowFor time.Duration
	// Overloaded is the reason why moves avoid the node now, such as writes that take longer than usual, or empty.
	// Nothing moves away because of it. Urgent repairs (isUrgent) use the node if they find no other of equal cost
	// (topology.go).
	Overloaded string
	// OverloadLasts reports that waiting has not helped. The node then takes the replicas of a leaving node that no
	// other can take, one at a time.
	OverloadLasts bool
	// Unsteady reports that the node has lost its leaders recently. It gets one only if the present leader must go.
	Unsteady bool `json:",omitzero"`
	// Distances has the round trips to other nodes. Those that are missing count as near. The Snapshot keeps the map.
	Distances map[base.NodeID]time.Duration `json:",omitzero"`
	// Weight is the node's share of replicas and bytes, relative to other nodes. 0 means 1. LeadWeight is its share of
	// leaders and of their load. 0 means Weight. The first depends on the disk, the second on the CPU.
	Weight, LeadWeight float64
	// DiskBytes is the size of the disk, DiskUsed the part in use. 0 if unknown.
	DiskBytes, DiskUsed int64
}

// Role is the role of a replica.
type Role uint8

// The roles correspond to metapb.ReplicaRole.
const (
	Voter Role = iota
	Learner
	Incoming
	Outgoing
)

// Replica is one range's copy on one node.
type Replica struct {
	Node base.NodeID
	Role Role
}

// Range describes a range. The Snapshot copies its slices.
type Range struct {
	ID         base.RangeID
	Keyspace   base.KeyspaceID
	Converted  bool // the range may split, although its keyspace was created as a single one
	Generation base.Generation
	Replicas   []Replica
	Leader     base.NodeID // 0 if unknown
	Bytes      int64
	Load       float64 // requests per second that the leader serves
	// CopyTime is the database's estimate of the time to build another copy of a shard. 0 if there is none.
	CopyTime time.Duration
	// Refused lists the nodes whose storage has refused a copy, with their reasons.
	Refused map[base.NodeID]string
	// Behind lists the nodes whose replica is down or has not caught up, as reported by the leader.
	Behind []base.NodeID
	// Unfit lists the nodes whose copy of a shard could not take over now. They count for quorums under the present
	// leader. A shard with such a copy is not balanced.
	Unfit []base.NodeID
	// Busy is the reason why the range must not change now, such as a merge. Empty if it may.
	Busy string
	// Wanted lists the nodes that an operation requested. nil leaves the choice to the planner. The same holds for
	// WantedLeader.
	Wanted       []base.NodeID
	WantedLeader base.NodeID
}

// ConstraintKind is the kind of a constraint.
type ConstraintKind uint8

// The kinds, with the sign that each has in text.
const (
	Required  ConstraintKind = iota // +
	Forbidden                       // -
	Preferred                       // ~
)

// Constraint restricts the nodes of replicas or leaders. Key is a locality tier; if it is empty, Value is an attribute.
// Replicas is the number of replicas that it applies to. 0 means all.
type Constraint struct {
	Kind       ConstraintKind
	Key, Value string
	Replicas   int
}

// Placement is the policy for the ranges of a keyspace.
type Placement struct {
	Replicas int // voters
	// AtLeast is the number of voters that suffices if there are too few nodes for Replicas. 0 means Replicas.
	AtLeast     int
	Constraints []Constraint
	Leaders     []Constraint // preferences: the first that a voter meets counts; without any, distance does
	// FailedAfter is how long a node is suspect before its replicas of this keyspace are replaced.
	FailedAfter time.Duration
}

// Policy configures Decide. Default applies to keyspaces that are not in Keyspaces.
type Policy struct {
	Default   Placement
	Keyspaces map[base.KeyspaceID]Placement
	Ranges    map[base.RangeID]Placement // replace the placements of their keyspaces, and inherit nothing

	MovesPerNode int     // replicas that may arrive at or leave one node at once
	Moves        int     // concurrent moves of this scheduler
	Imbalance    float64 // allowed deviation from the fair share before anything is moved for balance: 0.05
	NoBalance    bool
	// ScatterWidth is the number of nodes with which a node should share ranges at most (goal_scatter.go). 0: any.
	ScatterWidth int `json:",omitzero"`
	// FailedShare is the share of nodes that may be suspect or failed at once. Above it nothing is replaced, and above
	// half of it replacements are slow. Within one value of the locality tier FailedTier, both limits only slow
	// replacements (guard.go): a zone that disappears as a whole usually means a network fault. A tier that no node has
	// turns this off.
	FailedShare float64
	FailedTier  string
	// SlowAfter is how long a node may be slow before its replicas leave. If more than SlowShare of the nodes are slow,
	// the cause is not the nodes, and they stay.
	SlowAfter time.Duration
	SlowShare float64
}

// Goal is the reason for a decision. Goals are served in this order.
type Goal uint8

// The goals.
const (
	GoalNone       Goal = iota
	GoalJoint           // leave a joint configuration, promote or remove a leftover learner
	GoalQuorum          // repair ranges with two or more voters down and no margin left
	GoalRequested       // do what an operation requested
	GoalReplace         // replace replicas on nodes that failed or left
	GoalDrain           // empty nodes that leave or stay slow, move leaders off draining ones
	GoalFactor          // have the number of replicas that the policy wants
	GoalConstraint      // meet the policy's constraints
	GoalDiversity       // spread voters over localities
	GoalBalance         // balance replicas and bytes over nodes
	GoalLeader          // lead where the policy prefers it, and balance leaders over nodes
	GoalSplit           // lead a hot range from the least loaded voter, until meta/load splits it
)

// Score shows operators how a node compares as a place for a replica. Lower is better. It only explains the choice,
// which place.go makes.
type Score struct {
	Node base.NodeID
	// Against is the reason why the node is not eligible. Empty if it is.
	Against string
	Score   float64
	Parts   string // the parts of the score, as text
}

// Decision is a change to one range.
type Decision struct {
	Range      base.RangeID
	Generation base.Generation // that the decision is valid for
	Goal       Goal
	// Voters lists the wanted voters, ascending. nil keeps the present ones. Adds and Removes are the difference.
	Voters        []base.NodeID
	Adds, Removes []base.NodeID
	Leader        base.NodeID // 0 if any voter may lead
	Bytes         int64       // that a new replica copies to its node
	Reason        string
	Scores        []Score
}

// Withheld is the reason why a goal is not served.
type Withheld struct {
	Range  base.RangeID // 0 if it concerns no single range
	Goal   Goal
	Reason string
	Count  int  // of ranges, if it concerns several
	Guard  bool // too many nodes fail together
}
