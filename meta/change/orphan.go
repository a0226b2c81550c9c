package change

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Orphaned reports whether a replica without a leader was removed from its range: the index lists a newer descriptor
// without it. Replicas on its node with ids below `below` are then dead. The index may be outdated, so a negative
// answer proves nothing.
//
// A replica needs this if it was removed while it was down and all replicas that it knew have moved since. Otherwise
// one of those, or their successors, tells it.
func Orphaned(
	own *metapb.RangeDescriptor, replica base.ReplicaID, node base.NodeID, indexed *metapb.RangeDescriptor,
) (below base.ReplicaID, ok bool) {
	if indexed.GetRangeId() != own.GetRangeId() || indexed.GetGeneration() <= own.GetGeneration() ||
		desc.Replica(indexed, replica) != nil {
		return 0, false
	}
	if r := desc.ReplicaOn(indexed, node); r != nil {
		return base.ReplicaID(r.ReplicaId), true // its successor on this node does not know of it
	}
	return base.ReplicaID(indexed.NextReplicaId), true
}

// IsSubsumed reports whether a replica without a leader is a leftover of a range that was merged into its neighbour.
// Then its first key belongs to another range, which happens in no other way. left is this node's replica of the range
// that it is frozen for, or nil. While that one may still apply the merge, this one is needed.
func IsSubsumed(own, left, indexed *metapb.RangeDescriptor) bool {
	if indexed == nil || indexed.RangeId == own.GetRangeId() || indexed.Generation <= own.GetGeneration() ||
		!desc.Contains(indexed, base.KeyspaceID(own.KeyspaceId), own.Start) {
		return false
	}
	f := own.GetFrozen()
	return f == nil || left == nil || left.RangeId != f.IntoRangeId || left.Generation > f.IntoGeneration
}
