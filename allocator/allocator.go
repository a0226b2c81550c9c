// Package allocator decides where replicas and leaders should be. It is a planner without I/O, clocks or goroutines. A
// Snapshot holds the facts about nodes and ranges, and Decide turns them into decisions. Each decision has a reason,
// lists the nodes that were compared, and is valid for one generation of its range.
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
	// Suspected is how long the node has been suspect, plus the debt of its earlier absences. 0 if it is not suspect.
	Suspected time.Duration
	// StateSince is when a Suspect or Failed node entered that state, as the time since an epoch that all nodes share.
	StateSince time.Duration `json:",omitzero"`
	// Slow is the reason why the node is far slower than the other nodes (meta/liveness), or empty. Its leaders move
	// away, and later its replicas.
	Slow string
	// SlowFor is how long the node has been slow.
	SlowFor time.Duration
	// Overloaded is the reason why the node should receive nothing for now, such as writes that take longer than usual.
	// It is empty for a healthy node. An overloaded node keeps its replicas and leaders. Urgent repairs (isUrgent)
	// still use it if no other node is as good for constraints and diversity.
	Overloaded string
	// PersistentlyOverloaded is set when the overload has lasted so long that the scheduler no longer waits for its
	// end. The node then accepts, one at a time, those replicas of a leaving node that no other node can take. The JSON
	// name is the one that flight recordings use (see State).
	PersistentlyOverloaded bool `json:"OverloadLasts"`
	// Unsteady is set if the node has recently lost the leadership of its ranges. The planner transfers a leadership to
	// such a node only if the present leader has to move.
	Unsteady bool `json:",omitzero"`
	// Distances holds the round-trip times to other nodes. A node that is missing counts as near. The Snapshot does not
	// copy the map, so the caller must not change it.
	Distances map[base.NodeID]time.Duration `json:",omitzero"`
	// DistancesChanging is set if Distances has just changed. No leader of the node's ranges then moves for distance.
	DistancesChanging bool `json:",omitzero"`
	// Weight is the node's share of replicas and bytes, relative to other nodes, and depends on its disk. It defaults
	// to 1. LeadWeight is its share of leaders and their load, and depends on its CPU. It defaults to Weight.
	Weight, LeadWeight float64
	// Pools has the node's volumes and memory. A use without a pool is not measured, and limits nothing. The Snapshot
	// does not copy the slice, so the caller must not change it.
	Pools []Pool `json:",omitzero"`
	// Faults has the faults of the node's storages, by shard group. Each applies to all of that group's copies on the
	// node. The Snapshot does not copy the map, so the caller must not change it.
	Faults map[string]Fault `json:",omitzero"`
	// Debts has the debts of the node's storages, by shard group. The caller must not change this map either.
	Debts map[string]Debt `json:",omitzero"`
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

// Kind is what a replica is for.
type Kind uint8

// The kinds correspond to metapb.ReplicaKind.
const (
	Copy     Kind = iota // has data, and votes or is about to
	Witness              // votes, but has no data and never leads
	Observer             // has data, and remains a Learner
	numKinds
)

func (k Kind) String() string { return [numKinds]string{"copy", "witness", "observer"}[k] }

// Sync is the relation of a copy to the in-sync set of its shard.
type Sync uint8

// In a range without an in-sync set, all replicas are SyncComplete.
const (
	SyncComplete Sync = iota // the copy has every acknowledged write
	SyncJoining              // writes wait for the copy, but it may lack earlier ones
	SyncOut                  // writes do not wait for the copy
)

// Replica is one node's member of a range.
type Replica struct {
	Node       base.NodeID
	Role       Role
	Kind       Kind `json:",omitzero"`
	Sync       Sync `json:",omitzero"`
	NeverLeads bool `json:",omitzero"`
}

// Range describes a range. The Snapshot copies its slices.
type Range struct {
	ID         base.RangeID
	Keyspace   base.KeyspaceID
	Converted  bool // the range may split, because its single keyspace was converted to a sharded one
	Generation base.Generation
	Replicas   []Replica
	Leader     base.NodeID // 0 if unknown
	Bytes      int64
	Load       float64 // requests per second that the leader serves
	// Small reports that the range is known to be so small that a new replica arrives within milliseconds. Its move
	// counts as 1/SmallMoves of a move towards Policy.MovesPerNode, and so does that of a range without data.
	Small bool `json:",omitzero"`
	// Needs is the space that another copy of a shard takes. If it is empty, a copy takes Bytes for UseData. The
	// Snapshot does not copy the slice.
	Needs []Need `json:",omitzero"`
	// MinCopies is the smallest size of the shard's in-sync set, or 0 if the range has no such set.
	MinCopies int `json:",omitzero"`
	// Mode, Paused and Service matter only for the verdict. No other copy takes over from the leader of a paused shard.
	Mode    Mode    `json:",omitzero"`
	Paused  bool    `json:",omitzero"`
	Service Service `json:",omitzero"`
	// CopyTime is the database's estimate of the time to build another copy of a shard. 0 if there is none.
	CopyTime time.Duration
	// Refused lists the nodes whose storage has refused a copy, with their reasons.
	Refused map[base.NodeID]string
	// Behind lists the nodes whose replica is down or has not caught up, as reported by the leader.
	Behind []base.NodeID
	// Faults has the faults of single copies of a shard, by node. Those of whole storages are in Node.Faults.
	Faults map[base.NodeID]Fault `json:",omitzero"`
	// Declined lists the nodes to which the leader would not hand over now, for example because they have just lost
	// their leaders in a failover. Their copies may work. Balancing does not move such a range.
	Declined []base.NodeID `json:",omitzero"`
	// Upstream is set if all copies follow a foreign primary. The copy of Leader is then an ordinary standby.
	Upstream bool `json:",omitzero"`
	// Debts has the debts of single copies, by node. Those of whole storages are in Node.Debts.
	Debts map[base.NodeID]Debt `json:",omitzero"`
	// BackingUp reports that the leader is taking a backup, which a hand-over would end. Balancing and the preferences
	// for leaders wait for the backup. Repairs, drains and requested moves do not.
	BackingUp bool `json:",omitzero"`
	// Partitioned marks a shard that can split and merge. Permanent means that no automatic merge removes its start.
	Partitioned, Permanent bool `json:",omitzero"`
	// Unmeasured reports that Load is outdated, because the shard is new or its load has just jumped. Only balancing
	// waits for such a shard.
	Unmeasured bool `json:",omitzero"`
	// Busy is the reason why the range must not change now, such as a merge. It is empty if the range may change.
	Busy string
	// Wanted and WantedLeader are the voters and the leader that an operation has requested. Their zero values leave
	// the choice to the planner.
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
	// Strict marks a constraint without which a replica cannot work at all. The planner may exchange the violation of
	// one ordinary constraint for that of another, but it never places a replica against a strict one.
	Strict bool `json:",omitzero"`
}

// Placement is the policy for the ranges of a keyspace.
type Placement struct {
	Replicas int // voters with data
	// AtLeast is the number of voters that suffices if there are too few nodes for Replicas. 0 means Replicas.
	AtLeast     int
	Constraints []Constraint
	// Leaders lists the preferred places of the leader, best first. If it is empty, the planner prefers a voter with
	// short round trips to a majority.
	Leaders []Constraint
	// Group is the name of the shard group, and is empty for Cairn's own ranges and the keyspaces of users.
	Group string `json:",omitzero"`
	// Dataless is set if the replicas have no data to copy.
	Dataless bool
	// FailedAfter is how long a node is suspect, or a copy does not work, before the replica is replaced.
	FailedAfter time.Duration

	// Survive is the loss that the ranges must survive: SurviveNone, SurviveNode or the key of a tier. If it is empty,
	// they must survive what the nodes allow, and at least Reached (promise.go).
	Survive, Reached string `json:",omitzero"`
	// MinCopies is the value that the shards get as Range.MinCopies, or 0.
	MinCopies int `json:",omitzero"`

	// Witnesses and Observers are in addition to Replicas. Constraints does not apply to them.
	Witnesses, Observers                    int          `json:",omitzero"`
	WitnessConstraints, ObserverConstraints []Constraint `json:",omitzero"`
	// VotersObserve lets voters satisfy ObserverConstraints, which must all have a count. A range then gets observers
	// only for the constraints that remain, and Observers is an upper limit.
	VotersObserve bool `json:",omitzero"`
	// NeverLead keeps the copies on nodes that satisfy one of these constraints from leading.
	NeverLead []Constraint `json:",omitzero"`
}

// Policy configures Decide. Default applies to keyspaces that are not in Keyspaces.
type Policy struct {
	Default   Placement
	Keyspaces map[base.KeyspaceID]Placement
	Ranges    map[base.RangeID]Placement // overrides for single ranges; they inherit nothing from the keyspace

	MovesPerNode int     // replicas that may arrive at or leave one node at once
	Moves        int     // concurrent moves of this scheduler
	Imbalance    float64 // deviation from a node's fair share at which balancing starts; 0.05 is 5 %
	NoBalance    bool
	// WindowClosed is set while the maintenance window is closed. It is the reason with which voluntary changes wait
	// (window.go).
	WindowClosed string `json:",omitzero"`
	// ScatterWidth limits the number of other nodes with which a node should share ranges (goal_scatter.go). 0 means no
	// limit.
	ScatterWidth int `json:",omitzero"`
	// FailedShare is the fraction of all nodes that may be suspect or failed at once. Above FailedShare/2, their
	// replicas are replaced slowly, and above FailedShare only as far as trials succeed (guard.go).
	//
	// FailedTier names a locality tier, such as "zone". If more than FailedShare/2 of the nodes in one zone fail, their
	// replicas are also replaced slowly, because the cause is usually a network fault. To turn this rule off, name a
	// tier that no node has.
	FailedShare float64
	FailedTier  string
	// SlowAfter is how long a node may be slow before its replicas are moved away. If more than the fraction SlowShare
	// of all nodes is slow, the cause probably lies elsewhere, and the replicas stay.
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
	GoalReplace         // replace replicas on nodes that failed or left, and copies that do not work
	GoalDrain           // empty nodes that leave or stay slow, move leaders off draining ones
	GoalFactor          // have the number of replicas that the policy wants
	GoalConstraint      // meet the policy's constraints
	GoalDiversity       // spread voters over localities
	GoalBalance         // balance replicas and bytes over nodes
	GoalLeader          // lead where the policy prefers it, and balance leaders over nodes
	GoalSplit           // lead a hot range from the least loaded voter, until meta/load splits it
	GoalObserver        // have the observers that the policy wants
)

// Score shows operators how a node compares as a place for a replica. Lower is better. Scores are only for display: the
// planner chooses the node in place.go.
type Score struct {
	Node base.NodeID
	// RejectReason explains why the node is not eligible, and is empty for an eligible node. The JSON name is the one
	// that flight recordings use (see State).
	RejectReason string `json:"Against"`
	Score        float64
	Parts        string // the parts of the score, as text
}

// Decision is a change to one range.
type Decision struct {
	Range      base.RangeID
	Generation base.Generation // the decision is valid only while the range has this generation
	Goal       Goal
	// Voters lists the voters after the change in ascending order, or is nil if they do not change. Adds and Removes
	// are the nodes that gain and lose a replica of any kind. Adds also lists a replica that becomes a copy in place.
	Voters        []base.NodeID
	Adds, Removes []base.NodeID
	Leader        base.NodeID // 0 if any voter may lead
	Bytes         int64       // the amount of data to copy for each new replica that is not a witness
	Reason        string
	Scores        []Score
	// Witnesses lists those of Voters that are witnesses, and Observers the observers after the change. Both are
	// ascending, and count only if Voters is set.
	Witnesses, Observers []base.NodeID `json:",omitzero"`
	// Repairs is the node whose failed replica the decision replaces, or 0. The guard limits such decisions. If InPlace
	// is set, the replicas stay: that node sets its data aside, and copies the leader again. Adds then lists it.
	Repairs base.NodeID `json:",omitzero"`
	InPlace bool        `json:",omitzero"`
	// NeedsFit is set if the old copy still replicates. It then stays until the new copy could take over.
	NeedsFit bool `json:",omitzero"`
	// Source is the range's leader if the decision replaces a large, lost copy. That node usually sends the data. Small
	// is as in Range.
	Source base.NodeID `json:",omitzero"`
	Small  bool        `json:",omitzero"`
}

// BlockedGoal describes a goal that the planner cannot serve now, and gives the reason.
type BlockedGoal struct {
	Range  base.RangeID // 0 if it concerns no single range
	Goal   Goal
	Reason string
	Count  int  // number of ranges that are blocked for this reason
	Guard  bool // replacements wait for a trial, because too many nodes have failed at once (guard.go)
	Window bool // the changes are voluntary, and wait for the maintenance window (window.go)
}
