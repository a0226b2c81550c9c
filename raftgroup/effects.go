package raftgroup

import (
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// This file defines everything that passes between a Loop and its driver: a node or the simulator. The driver delivers
// Events and carries out Effects. Its duties are listed in the documentation of Effects.

// ProposalID identifies a proposal in the whole cluster. It is stored in the log entry, so that the applying node finds
// the waiting client, if any.
type ProposalID struct {
	Node base.NodeID
	Seq  uint64 // unique across restarts of the node
}

// ReadID identifies a pending linearizable read on this node.
type ReadID uint64

// Events are the inputs of a step. The Loop does not retain the slices, but retains what their elements point to
// (messages, data).
type Events struct {
	Messages  []Message
	Barriers  []Barrier
	Proposals []Proposal
	Reads     []Read
	Durable   []Durable
	Applied   []Applied
	Admin     []Admin
	// Promised lists changes of the support that this node promises to others. Supported lists the nodes whose support
	// for this node began, or began under a new token. SupportLost lists the nodes whose support expired, or counts
	// only for loans from now on (Supports.OnlyForLoans).
	Promised               []PromiseChange
	Supported, SupportLost []base.NodeID
	// Unreachable lists the nodes to which the transport currently cannot connect.
	Unreachable []base.NodeID
}

// Message is a message between two replicas of a range. It carries a Raft message unless Fortify or StaleReplica is
// set.
type Message struct {
	Range                  base.RangeID
	FromNode, ToNode       base.NodeID
	FromReplica, ToReplica base.ReplicaID
	Raft                   *raftpb.Message
	// StaleReplica, if not 0, is sent instead of a Raft message. It means that the range has removed all replicas on
	// the receiving node whose IDs are below this number. The receiver destroys itself and keeps the number as its
	// tombstone.
	StaleReplica base.ReplicaID
	// Commit may accompany StaleReplica. It is an entry at or after the removal (commit.go).
	Commit *KnownCommit
	// Fortify, if not nil, is sent instead of a Raft message. It concerns the leader's lease.
	Fortify *FortifyMessage
}

// Proposal is a command to append to a range's log.
type Proposal struct {
	Range base.RangeID
	ID    ProposalID
	Data  []byte // encoded command; the Loop prepends the ProposalID
	// Change, if set, makes this a membership change: a Raft conf change with Data as its context.
	Change *raftpb.ConfChangeV2
	// Barrier, if set, is the write barrier that this proposal passes and releases. The proposal fails if the barrier
	// no longer holds.
	Barrier *BarrierID
	// Term, if not 0, is the only term in which the proposal may be appended. It protects decisions that rest on a
	// leader's private state from being carried out by another leader, or by the same leader in a later term.
	Term uint64
}

// BarrierID identifies a write barrier in the whole cluster. If two readers block each other, the one that began
// earlier has priority. Correctness does not depend on the accuracy of Began. Try distinguishes several barriers of one
// reader.
type BarrierID struct {
	Began int64 // microseconds since the epoch, on the reader's wall clock
	Node  base.NodeID
	Seq   uint64 // identifies the reader on its node
	Try   uint64
}

// Barrier acquires or releases a write barrier on a range (see barrier.go).
type Barrier struct {
	Range base.RangeID
	ID    BarrierID
	// Waiter receives the result. If Release is set, a Waiter of 0 releases all barriers of the reader on this range.
	Waiter  ReadID
	Release bool // release the barrier instead of acquiring it
}

// Read is a linearizable read. It completes when the local replica is recent enough to answer it.
type Read struct {
	Range base.RangeID
	ID    ReadID
}

// Durable reports that all Appends of the batch with this sequence number are on disk.
type Durable struct{ Seq uint64 }

// Applied reports that a range's committed entries up to Index are applied and visible to readers.
type Applied struct {
	Range base.RangeID
	Index uint64
	// Descriptor is set if it changed, by a conf change or a snapshot.
	Descriptor *metapb.RangeDescriptor
	// Changes are the conf changes that took effect, in order. It excludes rejected ones (for example, with a stale
	// generation).
	Changes []*raftpb.ConfChangeV2
	// Removed is set if the descriptor no longer lists this replica.
	Removed bool
}

// Admin is a request of the local node to one range. Exactly one field besides Range is set, except that Campaign and
// Split may accompany Initialized.
type Admin struct {
	Range base.RangeID
	// Start loads a replica from the LogStore: when the node starts, and after bootstrap.
	Start bool
	// Initialized loads a replica that the store has just created. It replaces an uninitialized replica that a message
	// of the leader created earlier. If this node leads the range that was split, Campaign is set too, and the new
	// replica campaigns at once.
	Initialized bool
	// Split tells that a split has created the replica. The other nodes will create theirs by applying the same split.
	Split bool
	// Subsumed destroys a replica whose range was subsumed by a merge.
	Subsumed *Subsumed
	// Received is a MsgSnap whose data was received completely. Only now is the message passed to Raft. Its Token names
	// the staged data. The Loop returns the token in the Append that installs the snapshot, or in DropStaged if Raft
	// rejects the snapshot.
	Received *ReceivedSnapshot
	// Sent reports the result of a SendSnapshot effect.
	Sent *SnapshotSent
	// Transfer transfers leadership to the replica with this ID. If that is the leader itself, it steps down, so that a
	// new term begins. The request is dropped while the lease is lent (lent.go).
	Transfer base.ReplicaID
	// Campaign starts an election without waiting for the timer. Bootstrap uses it for the only replica of a range.
	Campaign bool
	// KeepAwake delays hibernation as if the replica had been used, without waking a quiescent leader. It wakes a
	// hibernated replica, so that state which only a leader has, such as its lease, can be queried.
	KeepAwake bool
	// Truncate truncates the log up to this index. It keeps unapplied entries and, on a leader, entries that a follower
	// still lacks. It wakes neither a quiescent nor a hibernated replica.
	Truncate uint64
}

// ReceivedSnapshot is a MsgSnap with the token of its staged data.
type ReceivedSnapshot struct {
	Message Message
	Token   string
}

// Subsumed describes a subsumed range: its last descriptor, and its tombstone.
type Subsumed struct {
	Descriptor *metapb.RangeDescriptor
	Tombstone  base.ReplicaID
}

// SnapshotSent is the result of a SendSnapshot effect.
type SnapshotSent struct {
	To base.ReplicaID
	OK bool
}

// Effects are the outputs of a step. The driver owns the slices and what they point to until the next Step. Its duties:
//
//  1. Write Appends, in order, as one batch, start the sync, and report Seq in Durable when the batch is on disk. A
//     crash may lose a batch's entries and keep its other writes, but not the reverse. A commit index must never be
//     durable without the entries that it covers.
//     Batches become durable in the order of Seq, and must be readable through the LogStore before the next Step.
//     Do not act on an Append with Snapshot or Destroy before it is durable, and finish the range's pending Applies
//     before writing one. After installing a snapshot, report Applied with its index and the new descriptor, before the
//     Durable of its batch. After a Destroy, report nothing more about the old replica: a new one may exist.
//  2. Send Messages without waiting for the Appends (but see duty 7). They never depend on anything that is not
//     durable.
//  3. Apply Applies in order, publish the effects of each atomically with the applied index, and report it in Applied.
//  4. Deliver ReadsReady, BarriersReady and Failed to the waiting clients.
//  5. Start each SendSnapshot, and report each result in Admin.Sent.
//  6. Call Step when there are events, and no later than Wake.
//  7. Publish Leases and Commits to readers before sending Messages, because a message may end a lease.
type Effects struct {
	Seq           uint64 // sequence number of the batch of Appends; 0 if there are none
	Appends       []Append
	Messages      []Message
	Applies       []Apply
	ReadsReady    []ReadReady
	BarriersReady []BarrierReady // answers to requests for write barriers
	Failed        []Failed
	SendSnapshot  []SendSnapshot
	DropStaged    []string // tokens of received snapshots that Raft rejected
	Changes       []StateChange
	Leases        []LeaseChange
	Hibernated    []base.RangeID // replicas that hibernated
	Commits       []Commit
	Wake          base.Instant
	// Leaders is the number of leaders in the loop. AwakeLeaders is the number of those that are not quiescent.
	Leaders, AwakeLeaders int
	// LeaseRegained reports that a leader which has refused proposals for lack of support accepts them again.
	LeaseRegained bool
}

// LeaseChange publishes a leader's lease to readers, or revokes it if Lease is nil.
type LeaseChange struct {
	Range base.RangeID
	Lease *LeaseView
}

// Commit publishes the commit index of a range with a published lease. A follower may apply up to this index and serve
// it to its readers as soon as it receives this step's messages. So a read may use the lease only after the leader has
// applied the index too.
type Commit struct {
	Range base.RangeID
	Index uint64
}

// Append is a write for one range. Its fields are written in this order.
type Append struct {
	Range     base.RangeID
	ReplicaID base.ReplicaID // set in the first write of a replica
	// Snapshot, if not nil, is installed atomically: the staged data named by Token, an empty log, the truncated state,
	// and HardState. Entries is empty in that case.
	Snapshot *raftpb.SnapshotMetadata
	Token    string
	// HardState, if not nil, has a new term or vote. A new commit index alone is not written (see ballot).
	HardState *raftpb.HardState
	// Entries are appended. Existing entries from Entries[0].Index to OldLast are deleted.
	Entries []*raftpb.Entry
	OldLast uint64
	// Truncate, if not nil, deletes the log up to and including Index, and stores the truncated state. The log began at
	// OldFirst.
	Truncate *TruncatedState
	OldFirst uint64
	// Destroy, if not 0, deletes all data of the replica and stores this tombstone: this node never again accepts a
	// replica of the range with a lower ID.
	Destroy base.ReplicaID
	// LastCommit, if not nil, is stored with the tombstone, and replaces an earlier one (see commit.go).
	LastCommit *KnownCommit
}

// TruncatedState is the index and term of the last truncated entry. The log begins at Index + 1.
type TruncatedState struct{ Index, Term uint64 }

// Apply passes consecutive committed entries of one range to the state machine.
type Apply struct {
	Range   base.RangeID
	Entries []*raftpb.Entry
}

// ReadReady completes a linearizable read. The local replica has applied all entries that the read must see, unless Err
// is set; then the client may retry, possibly on another node.
type ReadReady struct {
	ID  ReadID
	Err error
}

// BarrierReady answers a request for a write barrier. Unless Err is set, the barrier holds, and the local replica has
// applied all earlier writes.
type BarrierReady struct {
	Range  base.RangeID
	ID     BarrierID
	Waiter ReadID
	Err    error
}

// Failed reports a proposal that this Loop will not apply. With *base.NotLeader or *base.Throttled the proposal
// definitely has no effect; with *base.Ambiguous the outcome is unknown.
type Failed struct {
	ID  ProposalID
	Err error
}

// SendSnapshot sends the current state of the range. The driver takes an engine snapshot at or after the message's
// index, and updates the metadata of the message to match.
type SendSnapshot struct{ Message Message }

// StateChange reports a new role, term, leader or descriptor of a local replica.
type StateChange struct {
	Range   base.RangeID
	Replica base.ReplicaID
	Role    Role
	Term    uint64
	Leader  base.ReplicaID // 0 if unknown
	// LeaderNode is the node of Leader, or 0 if unknown.
	LeaderNode base.NodeID
	Descriptor *metapb.RangeDescriptor
	Destroyed  bool
	Woken      bool   // the replica woke from hibernation; its state is otherwise unchanged
	Reason     string // for the event log
	// Failover is set once, if this replica has given up on the previous leader, and has voted for Leader.
	Failover Failover
	// CampaignIndex is the last index of the log with which the replica has asked for votes in Term. It is 0 on a
	// follower and during a pre-vote, and may be 0 on a leader that has hibernated.
	CampaignIndex uint64
}

// Role is the Raft role of a replica.
type Role uint8

// Roles.
const (
	Follower Role = iota
	Candidate
	Leader
	Learner
)

// Status is the current state of a replica.
type Status struct {
	Range       base.RangeID
	Replica     base.ReplicaID
	Descriptor  *metapb.RangeDescriptor
	Role        Role
	Term        uint64
	Leader      base.ReplicaID
	Commit      uint64
	Applied     uint64
	First, Last uint64
	Progress    []Progress // on the leader only; sorted by replica
	Quiescent   bool       // a quiescent leader: not ticked, sends nothing
	// LeaseLeft is the remaining time of the leader's lease, or 0 if it has none. LeasePermanent is set if the leader
	// is the only voter. Supporters are the nodes whose replicas currently fortify the leader.
	LeaseLeft      time.Duration
	LeasePermanent bool
	Supporters     []base.NodeID
	// Fortified is, on a follower, the node of the leader that it fortifies, or 0.
	Fortified base.NodeID
}

// Progress is the leader's view of one replica.
type Progress struct {
	Replica base.ReplicaID
	Match   uint64
	State   string // probe, replicate, snapshot
	Recent  bool   // heard from within the last election timeout
}

// LogStore reads the state that earlier Appends wrote. It is only called from Step and Status.
type LogStore interface {
	// Load returns the stored state of this node's replica of a range, or the zero value if there is none.
	Load(base.RangeID) (StoredReplica, error)
	// Entries returns the entries [lo, hi), limited to a total size of maxBytes, but at least one. terms contains the
	// term of each index, so that a cache can be keyed by range, term and index.
	Entries(id base.RangeID, lo, hi, maxBytes uint64, terms Terms) ([]*raftpb.Entry, error)
	// Descriptor returns StoredReplica.Descriptor without the rest.
	Descriptor(base.RangeID) (*metapb.RangeDescriptor, error)
	// Term returns the term of an entry in the log. It is only called while a replica is loaded.
	Term(id base.RangeID, index uint64) (uint64, error)
}

// StoredReplica is the stored state of a replica.
type StoredReplica struct {
	ReplicaID  base.ReplicaID // 0 if this node has no replica
	Tombstone  base.ReplicaID // lower IDs are dead; 0 if there is no tombstone
	LastCommit KnownCommit    // see Append.LastCommit; only needed if this node has no replica
	HardState  *raftpb.HardState
	Truncated  TruncatedState
	LastIndex  uint64 // equals Truncated.Index if the log is empty
	Applied    uint64
	Descriptor *metapb.RangeDescriptor // nil until written by a snapshot or by bootstrap

	terms *Terms // set for a hibernated replica, whose terms are in memory
}
