package change

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Orphaned reports whether a replica without a leader was removed from its range, which is the case if the index lists
// a newer descriptor without the replica. All replicas of the range on that node with an id less than minLiveID are
// then removed too. The index may be outdated, so a negative answer proves nothing.
//
// A removed replica normally learns of its removal from the nodes of the other replicas. The index is needed only if
// the replica was down when it was removed, and all of its former peers have moved since.
func Orphaned(
	own *metapb.RangeDescriptor, replica base.ReplicaID, node base.NodeID, indexed *metapb.RangeDescriptor,
) (minLiveID base.ReplicaID, ok bool) {
	if indexed.GetRangeId() != own.GetRangeId() || indexed.GetGeneration() <= own.GetGeneration() ||
		desc.Replica(indexed, replica) != nil {
		return 0, false
	}
	if r := desc.ReplicaOn(indexed, node); r != nil {
		return base.ReplicaID(r.ReplicaId), true // the range has a newer replica on the same node
	}
	return base.ReplicaID(indexed.NextReplicaId), true
}

// IsSubsumed reports whether a replica without a leader is a leftover of a range that was merged into its neighbour.
// The index then assigns the replica's first key to another range, which only a merge can cause. left is the descriptor
// of this node's replica of the left neighbour, or nil. The result is false while that replica may still apply the
// merge, because it needs the right range's data to do so.
func IsSubsumed(own, left, indexed *metapb.RangeDescriptor) bool {
	if indexed == nil || indexed.RangeId == own.GetRangeId() || indexed.Generation <= own.GetGeneration() ||
		!desc.Contains(indexed, base.KeyspaceID(own.KeyspaceId), own.Start) {
		return false
	}
	f := own.GetFrozen()
	return f == nil || left == nil || left.RangeId != f.IntoRangeId || left.Generation > f.IntoGeneration
}
