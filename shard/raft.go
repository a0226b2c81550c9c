package shard

import "context"

// Raft is implemented instead of Storage by a database that replicates each shard with Raft, and so elects and fences
// its own leaders. Each copy of a shard is one member of a Raft cluster. Cairn decides where the members are, orders
// the changes of the configuration, and publishes the leader. docs/tutorials/raft.md builds such a database.
//
// To move a copy, Cairn makes these calls:
//
//	on the new node   Start, with the mode Join
//	on the leader     AddLearner
//	on the leader     Promote, once Status shows that the learner has caught up
//	on the leader     Transfer, if the copy that moves is the leader
//	on the leader     Remove
//	on the old node   Delete
//
// Cairn promises the following:
//
//   - It changes one member at a time (Ongaro 2014, section 4.1), and only if a majority of the next voters has caught
//     up. It never asks a leader to remove itself.
//   - A member that has lost its data never starts again under the same ID, because it has forgotten its votes.
//   - It calls Delete only after the member's removal has committed, or when the whole group has been dropped.
//
// The database must keep these rules:
//
//  1. Store the Identity with the member's data. After a restart, run all members without waiting for Start, because a
//     quorum may need a member that Cairn has already given up. Only a Stamper waits, for up to StartPatience.
//  2. Ignore each message that is meant for another Identity. A node may have had an earlier member of the same shard,
//     and members from before a recovery may still run.
//  3. Return from AddLearner, Promote and Remove only when the change has committed, and fail on a member that does not
//     lead. Cairn repeats calls, so succeed if a committed configuration has the change already.
//  4. Call RaftMember.Notify whenever the term, the leader, the members, their CaughtUp or the kinds of the conditions
//     change. Cairn reads the status of an idle shard only rarely.
//
// Cairn may call the methods concurrently. It cancels Status after 2 seconds, Delete after 5 minutes without progress,
// and the other calls after 10 seconds. It then repeats the call.
//
// A Raft may also be a Describer, Keeper, Stamper, Archiver, Configurable, Monitored, Checker or Throttler. Without
// Keeper, Cairn cannot rebuild a copy in place, and deletes the copies that a recovery has not chosen. Without Stamper,
// a member that returns with an older disk can lose acknowledged writes. The shards of a Raft cannot split.
// docs/reference/modes.md lists the features of each mode, and package shardtest checks this contract.
type Raft interface {
	// Start runs a member of a shard on this node. If the node has that member already, Start ignores m.Mode, restarts
	// the member if it has failed, and adopts m.Peers, m.Paused and m.Notify. Cairn repeats Start whenever a peer
	// or the pause changes.
	//
	// Otherwise Start creates the member as m.Mode demands, and returns when Status would report it even after a crash.
	// It waits for neither a leader nor the data. It fails if the node has another member of the shard, unless the mode
	// is Recover. If Start keeps failing for a new copy, Cairn chooses another node.
	Start(ctx context.Context, m RaftMember) error
	// AddLearner adds a member that receives the log, but does not vote. That member may not have started yet.
	AddLearner(ctx context.Context, id ID, p Peer) error
	// Promote makes a learner a voter.
	Promote(ctx context.Context, id ID, p Peer) error
	// Remove removes a voter or a learner. Cairn also calls it for a member that Status no longer lists, and relies on
	// its success as the proof that the removal has committed. So do not answer from the local configuration alone.
	Remove(ctx context.Context, id ID, member uint64) error
	// Transfer passes the leadership to a voter that has caught up. It need not wait for the election.
	Transfer(ctx context.Context, id ID, to Peer) error
	// Delete stops the node's member of a shard, and deletes its data and its Identity. It does nothing if there is no
	// such member.
	Delete(ctx context.Context, id ID) error
	// Status describes the members of the given shards, or all members on this node. It leaves out a shard of which the
	// node has no member, and Cairn then replaces the member that it has started. So report a member that merely does
	// not run with a condition instead. Status should answer from memory.
	Status(ctx context.Context, ids ...ID) ([]RaftStatus, error)
}

// Identity names a member of a Raft cluster. It is comparable.
type Identity struct {
	Shard ID
	// Cluster is the same for all members of the shard that may talk to each other. It changes if the shard is
	// recovered, or if its group is created again.
	Cluster uint64
	// Member is the member's ID in Raft. It is above 0, and a shard never uses it for a second member.
	Member uint64
}

// Peer is a member as the others reach it.
type Peer struct {
	Member   uint64 // see Identity.Member
	Endpoint string // HOST:PORT at which the database listens on the member's node
}

// RaftMember is the argument of Raft.Start.
type RaftMember struct {
	Identity
	Mode StartMode
	// Voters is the first configuration of a new cluster. It is empty if the mode is Join.
	Voters []Peer
	// Peers has the present endpoints of the shard's members, including this one. Prefer them to the addresses in
	// Raft's log, which cannot be corrected while a majority is unreachable. Peers may lack a member that is still in
	// the configuration, so fall back to its last known address.
	Peers []Peer
	// Paused reports that an operator has paused the shard. If the member is a separate server, neither start nor
	// repair that server until the pause ends, despite rule 1. A member that runs inside your process ignores Paused.
	Paused bool
	// Stamp is the latest stamp that AdvanceStamps has returned for this member, or 0. See Stamper.
	Stamp Stamp
	// Notify makes Cairn read the member's status soon. It does not block, and may be called at any time.
	Notify func()
}

// StartMode tells Raft.Start how to create a member.
type StartMode int

// The ways to create a member.
const (
	// Join creates a member without a log and without a configuration. It waits until a leader sends it both.
	Join StartMode = iota
	// Bootstrap creates one of the first members of a new shard. Its log starts with the configuration Voters.
	Bootstrap
	// Recover continues a shard that has lost its majority. It stops the member that the node has, keeps all of its
	// log, gives it the new Identity, and replaces its configuration by Voters, which lists only this member. If the
	// node has no log of the shard, Recover is like Bootstrap.
	Recover
)

// String returns the mode's name in lower case.
func (m StartMode) String() string {
	switch m {
	case Join:
		return "join"
	case Bootstrap:
		return "bootstrap"
	case Recover:
		return "recover"
	}
	return "unknown"
}

// RaftStatus is the state of a member.
type RaftStatus struct {
	Identity
	// Leader is the member that leads in Term, or 0 if this member knows none. Both must describe the same moment. The
	// epoch that Cairn publishes is Term, plus 2^40 for each recovery. So Term must stay below 2^40.
	Leader, Term uint64
	// LastIndex and LastTerm describe the last entry of the log, or of its snapshot. A recovery chooses the member with
	// the highest LastTerm, and then the highest LastIndex. If the library does not reveal that term, leave it 0.
	LastIndex, LastTerm uint64
	// Members is set on the leader. It is the latest configuration, including the leader itself.
	Members []MemberProgress
	// Bytes is the size of the member's data.
	Bytes int64

	// Every database needs the fields above. The following are optional.

	// Lost reports that the member can never take part under its ID again, for example because its log is damaged.
	// Cairn then replaces it by a new member on the same node, and a Keeper sets its data aside.
	Lost bool
	// RolledBack reports that the member's data lacks RaftMember.Stamp. It implies Lost.
	RolledBack bool
	// Conditions describe what is wrong with the member. Cairn repeats Start for one that is Down, and moves the
	// leadership away from one that is Degraded. It replaces a member that stays Unfit or Down for replace_after.
	Conditions Conditions
	// Usage, Archive and Connection are as in Status. Cairn knows of no load unless Usage.Requests counts it.
	Usage      Usage
	Archive    *Archive
	Connection string
}

// MemberProgress is a member as its leader sees it.
type MemberProgress struct {
	Member uint64
	Voter  bool
	// CaughtUp reports that the member answers the leader, and acknowledges entries as fast as they come. Do not
	// require the end of the log, which a follower may never reach under load. It is ignored for the leader itself.
	CaughtUp bool
	// BytesLeft estimates the data that the member still lacks. It is optional, and shows the progress of a move.
	BytesLeft int64
}
