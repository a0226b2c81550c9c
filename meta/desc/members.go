package desc

import (
	"cmp"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// In ModeSelfElecting, each replica stands for a member of the database's own Raft cluster. A member has the ID of its
// replica, until its data is lost or the shard is recovered. It then gets a new ID from the same counter, so a range
// never uses an ID twice.

// MembersChanging is the reason why the replicas of a shard wait although the shard serves.
const MembersChanging = "the database is changing its members"

// MemberID returns the ID that the copy of a replica has in the database's Raft cluster. It returns 0 for nil.
func MemberID(r *metapb.Replica) uint64 { return cmp.Or(r.GetMemberId(), r.GetReplicaId()) }

// ReplicaOfMember returns the replica that stands for a member, or nil.
func ReplicaOfMember(d *metapb.RangeDescriptor, member uint64) *metapb.Replica {
	for _, r := range d.GetReplicas() {
		if MemberID(r) == member {
			return r
		}
	}
	return nil
}

// GroupID returns the number that tells a shard's group from earlier groups with the same name.
func GroupID(d *metapb.RangeDescriptor) uint64 {
	return cmp.Or(d.GetShard().GetGroupId(), d.GetKeyspaceId())
}

// RaftCluster returns the ID of the database's Raft cluster. Each recovery founds a new cluster.
func RaftCluster(d *metapb.RangeDescriptor) uint64 {
	return cmp.Or(d.GetShard().GetRaft().GetCluster(), GroupID(d))
}

// RenewMember gives the replica of a member a new member ID. It returns d itself if no replica stands for that member.
func RenewMember(d *metapb.RangeDescriptor, member uint64) *metapb.RangeDescriptor {
	if ReplicaOfMember(d, member) == nil {
		return d
	}
	next := successor(d)
	renew(next, ReplicaOfMember(next, member))
	return next
}

// RecoverMembers founds a new Raft cluster for a shard whose range has kept its quorum. The copy of the survivor
// continues alone, and all other copies join it as new members.
func RecoverMembers(d *metapb.RangeDescriptor, survivor base.ReplicaID) (*metapb.RangeDescriptor, error) {
	if Replica(d, survivor) == nil {
		return nil, fmt.Errorf("replica %d does not exist", survivor)
	}
	next := successor(d)
	next.Recovery++
	next.NextReplicaId = firstIDAfterRecovery(d)
	for _, r := range next.Replicas {
		renew(next, r)
	}
	continueAlone(next, Replica(next, survivor))
	return next, nil
}

// AllowEmptySurvivor modifies the result of a recovery, so that its survivor may continue without a log. It does
// nothing unless the shard's database elects its own leaders.
func AllowEmptySurvivor(d *metapb.RangeDescriptor) {
	if origin := d.Shard.GetRaft(); origin != nil {
		origin.Empty = true
	}
}

// renew gives a replica of d a new member ID. It modifies both.
func renew(d *metapb.RangeDescriptor, r *metapb.Replica) {
	r.MemberId = d.NextReplicaId
	d.NextReplicaId++
}

// continueAlone modifies d, so that a replica with a new member ID founds a cluster from its data.
func continueAlone(d *metapb.RangeDescriptor, survivor *metapb.Replica) {
	d.Shard.Raft = &metapb.ShardRaft{Cluster: GroupID(d) + MemberID(survivor), Survivor: MemberID(survivor)}
}
