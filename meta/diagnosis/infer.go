package diagnosis

import (
	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/scheduler"
)

// Infer returns the cluster as it follows from heartbeats and records alone, for a caller that must not ask the nodes.
// isDown reports whether a node counts as unreachable. The result lacks what only the nodes know, such as warnings and
// failed backups. So it can show that the cluster has problems, but not that it is well. judge returns the verdict on
// one of its ranges.
func Infer(
	members *clusterpb.ListNodesResponse, records Records, isDown func(node uint64) bool,
) (cluster *Cluster, judge func(base.RangeID) allocator.Verdict) {
	cluster = &Cluster{Status: &clusterpb.StatusResponse{}, Members: members, Records: records}
	for _, n := range members.Nodes {
		e := &clusterpb.NodeEntry{Node: n.Record}
		cluster.Status.Nodes = append(cluster.Status.Nodes, e)
		if liveness.IsFinal(n.Record.State) || isDown(n.Record.NodeId) {
			e.Error = "no recent heartbeat"
			continue
		}
		e.Reachable = true
		for _, peer := range n.Health.GetHears() {
			if !peer.Supports {
				e.Supports = append(e.Supports, &clusterpb.SupportEntry{Node: peer.NodeId})
			}
		}
	}
	cluster.inferred = true
	snap, descriptors := cluster.snapshot()
	descriptor := func(id base.RangeID) *metapb.RangeDescriptor { return descriptors[id] }
	cluster.Verdicts = scheduler.Verdicts(snap, descriptor)
	return cluster, func(id base.RangeID) allocator.Verdict { return allocator.Judge(snap, id) }
}
