package selfelecting

import (
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// This file ends the life of a member. Its node asks the leader, because only a leader can show that the cluster works
// without that member. Until then the member keeps its ID and its data. So if the volumes of a majority were merely not
// mounted yet, their members form a quorum again. A leader may grant new IDs in the moment before it notices such a
// loss. The former members then remain in its configuration, so they still form that quorum.

// Retirement is the request of a node that wants to give up a member.
type Retirement struct {
	Cluster, Member uint64
	// Lost asks for a new ID. Otherwise the node believes that the descriptor no longer lists the member, and wants to
	// dispose of its data.
	Lost bool
}

// Retire returns what the leader must do before it grants a request. The step is Renew, Remove, or Idle. An Idle step
// with a Reason refuses the request for now.
//
// The configuration in the leader's status need not be committed. So Retire returns Remove for a member that this
// configuration already lacks, and the success of that call proves the removal.
func Retire(f Facts, r Retirement) Step {
	if !f.Serves() || !f.HasLease || f.Local.progressOf(f.Local.Member).Member == 0 {
		return Step{Reason: "the shard has no leader"}
	}
	replica := desc.ReplicaOfMember(f.Descriptor, r.Member)
	isListed := replica != nil && !f.isDisplaced(replica)
	switch {
	case f.Descriptor.Shard.Paused:
		return Step{Reason: desc.ShardPaused}
	case r.Cluster != f.Local.Cluster, r.Lost && !isListed:
		return Step{}
	case isListed && (!r.Lost || r.Member == f.Local.Member):
		return Step{Reason: fmt.Sprintf("the shard still has member %d", r.Member)}
	case isListed:
		if reason := f.Local.checkQuorumWithout(r.Member); reason != "" {
			return Step{Reason: reason}
		}
		return Step{Action: Renew, Member: r.Member, Reason: LostMember}
	case f.Local.progressOf(r.Member).Member != 0:
		return Step{Reason: fmt.Sprintf("the leader has not removed member %d yet", r.Member)}
	}
	return Step{Action: Remove, Member: r.Member}
}

// Heir returns the replica to which a member without a replica should pass the leadership, or nil. The database can
// elect such a member until it has removed it. But its node can then neither publish it nor change the members.
func Heir(d *metapb.RangeDescriptor, s *Status) *metapb.Replica {
	if s.Cluster != desc.RaftCluster(d) || s.Leader != s.Member {
		return nil
	}
	for _, r := range d.Replicas {
		if p := s.progressOf(desc.MemberID(r)); p.Member != s.Member && p.Voter && p.CaughtUp {
			return r
		}
	}
	return nil
}

// Disposal is what happens to the data of a retired member.
type Disposal uint8

// The disposals.
const (
	Delete   Disposal = iota
	SetAside          // see shard.Keeper
	Leave             // only an operator may move the data away
)

// Dispose decides about the data of a member that the leader has retired. d is the present descriptor, or nil if the
// group was dropped. claimed is the member that the node has started last. canKeep is set for a shard.Keeper.
func Dispose(d *metapb.RangeDescriptor, s *Status, claimed uint64, canKeep bool) (_ Disposal, reason string) {
	isKnown, inCluster := s.Member == claimed, d != nil && s.Cluster == desc.RaftCluster(d)
	switch {
	case !isKnown:
		reason = fmt.Sprintf("this node has not started member %d", s.Member)
	case d != nil && !inCluster:
		reason = "the shard was recovered from another copy"
	case d != nil && s.RolledBack:
		reason = leadership.RolledBack
	case d != nil && s.Lost:
		reason = LostMember
	default:
		return Delete, ""
	}
	switch {
	case canKeep:
		return SetAside, reason
	case !isKnown && !inCluster:
		return Leave, reason
	}
	return Delete, reason
}
