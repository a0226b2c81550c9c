package desc

import "github.com/cairndb/cairn/api/metapb"

// NodesOfKind returns the nodes with a replica of the given kind, in the order of the replicas.
func NodesOfKind(d *metapb.RangeDescriptor, kind metapb.ReplicaKind) (nodes []uint64) {
	for _, r := range d.GetReplicas() {
		if r.Kind == kind {
			nodes = append(nodes, r.NodeId)
		}
	}
	return nodes
}

// InSyncNodes returns the nodes whose copies are in sync. It returns nil unless the shard has an in-sync set.
func InSyncNodes(d *metapb.RangeDescriptor) (nodes []uint64) {
	for _, r := range d.GetReplicas() {
		if HasInSyncSet(d) && r.Sync == InSync {
			nodes = append(nodes, r.NodeId)
		}
	}
	return nodes
}

// OutOfSync reports whether a replica is a voting copy that should be in sync, but is not. A shard has no such copies
// before its first leader.
func OutOfSync(d *metapb.RangeDescriptor, r *metapb.Replica) bool {
	return HasInSyncSet(d) && d.ShardLeader != nil && r.Kind == Copy && r.Role != learner && r.Sync != InSync
}

// Alone reports whether only one copy of a shard is in sync, although the shard has other voters.
func Alone(d *metapb.RangeDescriptor) bool {
	return len(InSyncNodes(d)) == 1 && len(d.Replicas)-len(NodesOfKind(d, Observer)) > 1
}
