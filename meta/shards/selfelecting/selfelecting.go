// Package selfelecting decides how Cairn manages a shard whose database runs Raft itself (see shard.Raft).
//
// Such a shard has two Raft groups on the same nodes. Its range records where the copies should be, and the database's
// cluster holds the data. The range changes as for any shard, and the database's configuration follows it:
//
//  1. The member that the database has elected is published in the descriptor, and the leadership of the range moves to
//     the same node (publish.go). So one node can change both groups.
//  2. Each node starts the member that the descriptor lists for it (local.go).
//  3. The leader compares the database's configuration with the descriptor, and changes one member at a time
//     (reconcile.go).
//  4. A node deletes a member only after that leader has confirmed the removal (retire.go).
//
// The safety of the data does not depend on the order of these steps. Raft stays safe under any sequence of changes of
// one member (Ongaro 2014, section 4.1), provided that no member forgets its log or its vote. A member that has lost
// them therefore gets a new ID, and only step 4 deletes data. The order matters for the quorum.
//
// A recovery gives up that safety: it founds a new cluster from the log of one survivor (recover.go).
//
// A Member derives the next step from the facts, so a lost step is derived again. It does no I/O: node/shards carries
// out the steps. Start reading at Member.Next.
package selfelecting

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Facts are the inputs from which a Member derives its next step.
type Facts struct {
	Descriptor *metapb.RangeDescriptor // as the local replica has applied it
	Replica    base.ReplicaID          // the local replica
	Leads      bool                    // it leads the range, and has applied all earlier terms
	// HasLease reports that the replica has held the lease of the range after Local was read. So no later leader of the
	// range can have added a member that Local lists and Descriptor lacks.
	HasLease  bool
	Down      []base.ReplicaID          // if Leads is set: the replicas whose node does not support this one
	Endpoints map[base.ReplicaID]string // of the databases, as far as they are known
	Now       base.Instant

	Local         *Status // the member that the local storage has; nil if it has none, or has not answered
	StorageError  string  // why the storage has not answered, or ""
	SingleLearner bool    // the database allows only one learner at a time
	Claim         Claim
	// Running reports that the storage has neither failed nor restarted since the last call of OnStarted.
	Running bool

	Successor  base.ReplicaID // the replica that should take over; 0: none
	Impairment string         // why the local member fails requests that another leader could serve, or ""
}

// Status is what a storage reports about its member. See shard.RaftStatus.
type Status struct {
	Cluster, Member uint64
	Leader, Term    uint64
	Lost            bool
	RolledBack      bool       // the cause of Lost is that the data is older than its stamp
	Members         []Progress // only on the leader
}

// Progress is a member in the configuration of the leader.
type Progress struct {
	Member          uint64
	Voter, CaughtUp bool
}

// Claim is what the node remembers about the last member that it has asked its storage to start.
type Claim struct {
	Member uint64 // 0: none
	Exists bool   // the storage has confirmed that member
	// Creating reports that the storage has not restarted since the first request. So it cannot have created the
	// member, and then lost it in a crash.
	Creating bool
}

// Action is what a Step asks for.
type Action uint8

// Actions.
const (
	Idle         Action = iota // nothing; if the step has a Reason, look again after a pause
	Publish                    // propose Leader
	MoveRange                  // transfer the leadership of the range to To
	ChangeRange                // propose Descriptor
	Start                      // call the storage with Start, then OnStarted
	Rejoin                     // ask the leader to retire Member, which is lost, then call OnRejoining
	Discard                    // dispose of the member in the storage, once the leader has retired it
	AddLearner                 // add Peer to the database's configuration
	Promote                    // make Peer a voter
	Remove                     // remove Member from the database's configuration
	Renew                      // propose a new ID for Member
	TransferRaft               // transfer the database's leadership to Peer, whose replica is To
	Resign                     // make any replica the Successor that could take over
)

// Step is the next step of a member. Each Action names the fields that it uses.
type Step struct {
	Action     Action
	Reason     string // what an Idle step waits for, or why another step is taken
	Member     uint64
	Peer       Peer
	To         base.ReplicaID
	Leader     *metapb.ShardLeader
	Descriptor *metapb.RangeDescriptor
	Start      StartArgs
}

// Peer is a member together with its endpoint.
type Peer struct {
	Member   uint64
	Endpoint string
}

// Member is the state machine of the local member of one shard. The zero value is ready for use. It is not safe for
// concurrent use. Its state only saves calls and paces steps, so losing it does no harm.
type Member struct {
	started StartArgs // of the last successful Start
	rejoins rejoins
	swap    wait // for a promotion that should precede a removal
	slot    slot // of the only learner
}

// wait measures how long a condition has lasted.
type wait struct {
	since   base.Instant
	running bool
}

// Next returns the next step. The first two rules work without the local storage, because they lead away from a storage
// that has failed.
func (m *Member) Next(f Facts) Step {
	if !f.Serves() {
		m.swap, m.slot = wait{}, slot{}
	}
	if step := publish(f); step.Action != Idle {
		return step
	}
	if step := followLeader(f); step.Action != Idle {
		return step
	}
	if f.StorageError != "" {
		return Step{Reason: f.StorageError}
	}
	if step := m.runLocalMember(f); step.Action != Idle || step.Reason != "" {
		return step
	}
	switch {
	case !f.Leads:
		return Step{}
	case !f.Serves():
		return Step{Reason: whyLeaderless(f)}
	case f.Descriptor.Shard.Paused:
		return Step{}
	}
	return m.lead(f)
}

// lead returns the step of a leader. A hand-over comes first, because the successor may succeed with a change that
// keeps failing here.
func (m *Member) lead(f Facts) Step {
	if r := desc.Replica(f.Descriptor, f.Successor); r != nil && f.Successor != f.Replica {
		if p := f.Local.progressOf(desc.MemberID(r)); p.Voter && p.CaughtUp {
			return Step{Action: TransferRaft, To: f.Successor, Peer: f.peer(r)}
		}
	}
	step := m.reconcile(f)
	if step.Action != Idle && !f.HasLease {
		return Step{Reason: "the leader of the range has no lease"}
	}
	if step.Action == Idle && f.Impairment != "" {
		return Step{Action: Resign, Reason: f.Impairment + ", but no other copy can take over yet"}
	}
	return step
}

// isListed reports whether the descriptor lists the local replica.
func (f *Facts) isListed() bool { return desc.Replica(f.Descriptor, f.Replica) != nil }

// memberID returns the ID that the local member should have, or 0 if the replica is not listed.
func (f *Facts) memberID() uint64 { return desc.MemberID(desc.Replica(f.Descriptor, f.Replica)) }

// hasOwnMember reports whether the storage has the member that the descriptor lists for this node.
func (f *Facts) hasOwnMember() bool { return f.inCluster() && f.Local.Member == f.memberID() }

// inCluster reports whether the storage has any member of the shard's present cluster.
func (f *Facts) inCluster() bool {
	return f.Local != nil && f.Local.Cluster == desc.RaftCluster(f.Descriptor)
}

func (f *Facts) peer(r *metapb.Replica) Peer {
	return Peer{Member: desc.MemberID(r), Endpoint: f.Endpoints[base.ReplicaID(r.ReplicaId)]}
}

// SameLeader reports whether two statuses agree on the member, its leader and its term. Both may be nil.
func (s *Status) SameLeader(other *Status) bool {
	if s == nil || other == nil {
		return s == other
	}
	return s.Cluster == other.Cluster && s.Member == other.Member && s.Leader == other.Leader && s.Term == other.Term
}

// Equal reports whether two statuses lead to the same steps. Both may be nil.
func (s *Status) Equal(other *Status) bool {
	return s.SameLeader(other) &&
		(s == nil || s.Lost == other.Lost && s.RolledBack == other.RolledBack && slices.Equal(s.Members, other.Members))
}

// progressOf returns a member of the leader's configuration. It returns the zero value for any other member.
func (s *Status) progressOf(member uint64) Progress {
	for _, p := range s.Members {
		if p.Member == member {
			return p
		}
	}
	return Progress{}
}
