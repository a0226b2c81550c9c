package desc

import "github.com/cairndb/cairn/api/metapb"

// The kinds of replicas.
const (
	Copy     = metapb.ReplicaKind_REPLICA_KIND_UNSPECIFIED
	Witness  = metapb.ReplicaKind_REPLICA_KIND_WITNESS
	Observer = metapb.ReplicaKind_REPLICA_KIND_OBSERVER
)

// The states of a copy in a shard that has an in-sync set.
const (
	Out     = metapb.SyncState_SYNC_STATE_UNSPECIFIED
	Joining = metapb.SyncState_SYNC_STATE_JOINING
	InSync  = metapb.SyncState_SYNC_STATE_IN_SYNC
)

// HasInSyncSet reports whether a write to the range's shard needs all copies that are not Out, instead of a majority.
func HasInSyncSet(d *metapb.RangeDescriptor) bool {
	return d.GetShard().GetAcks() == metapb.ShardAcks_SHARD_ACKS_IN_SYNC
}

// Acknowledges reports whether the acknowledgements of a replica's copy count for a write to the shard.
func Acknowledges(d *metapb.RangeDescriptor, r *metapb.Replica) bool {
	if HasInSyncSet(d) {
		return r.Sync != Out
	}
	return r.Role != learner
}

// CanLead reports whether a replica is a voter whose kind and state let it lead. In a shard with an in-sync set, that
// takes a copy that is in sync, except before the first leader.
func CanLead(d *metapb.RangeDescriptor, r *metapb.Replica) bool {
	return r.Role != learner && r.Kind == Copy && (!HasInSyncSet(d) || d.ShardLeader == nil || r.Sync == InSync)
}
