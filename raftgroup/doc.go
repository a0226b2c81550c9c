// Package raftgroup runs the Raft groups of a node as a deterministic state machine: events in, effects out.
//
// A Loop owns many groups, each a raft.RawNode. Step delivers events (messages, proposals, reads, completed writes,
// applied entries, the time), processes the Ready of each affected group, and merges the results into one Effects
// value: one batch of log appends for all groups, entries to apply, and messages to send. A Loop uses no goroutine,
// lock, clock, disk or global random source. Equal events give equal effects, byte for byte, so the simulator and a
// real node drive the same code.
//
// The Loop tracks which Raft responses wait for which batch to be durable, and for which entries to be applied. The
// caller of Step is called the driver. Its duties are listed in the documentation of Effects.
//
// Elections. Only leaders are ticked. A follower fortifies its leader by promising not to vote for other replicas while
// its node supports the leader's node (see package support). Such a follower has no election timer: it campaigns after
// its node has withdrawn the support, or the leader has stepped down (fortify.go). For other followers, the Loop keeps
// election timers and draws their timeouts from its own seed; Raft's random numbers are never used. A replica that
// campaigns first forgets its leader, which lets it grant votes. PreVote and CheckQuorum are on.
//
// Reads. A leader publishes its lease, and readers use it without the Loop (LeaseView). Other linearizable reads use
// ReadIndex. All reads of a step share one request, and the number of outstanding requests per group is bounded. A read
// completes when the local replica has applied the read index. A new leader answers reads, by lease or ReadIndex, only
// after it has applied an entry of its own term, because until then it does not know the commit index.
//
// Replica lifecycle. A ReplicaID is never reused. Messages to a replica ID below that of the local replica, or below
// the tombstone, are dropped. Peers that have applied the removal of a replica notify it (StaleReplica). The removed
// replica then destroys itself and leaves a tombstone. Its node tells candidates that still ask for its vote what is
// committed (commit.go).
package raftgroup
