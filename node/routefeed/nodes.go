package routefeed

import (
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/liveness"
)

// routedNodes returns what this node knows about the endpoints of a group, and about their health. The health is a
// property of a node, and not of each route, so that the failure of a node does not change thousands of routes.
func routedNodes(members Members, group string) (nodes []*clusterpb.RoutedNode) {
	reports, _, _ := members.Health()
	reportOf := make(map[uint64]*metapb.NodeHealth, len(reports))
	for _, report := range reports {
		reportOf[report.NodeId] = report
	}
	for _, record := range members.Nodes() {
		n := &clusterpb.RoutedNode{NodeId: record.NodeId, Health: healthOf(record, reportOf[record.NodeId], group)}
		nodes = append(nodes, n)
		if liveness.IsFinal(record.State) {
			continue
		}
		n.Address = record.Address
		for _, storage := range reportOf[record.NodeId].GetLoad().GetStorages() {
			if storage.Group == group {
				n.UnhealthyShards = storage.UnhealthyShards
			}
		}
		for _, agent := range record.Agents {
			if agent.Group == group {
				n.Endpoint = agent.Endpoint
			}
		}
	}
	return nodes
}

// healthOf returns the health of a group's copies on a node. In a large cluster, only a node with a problem has a
// report.
func healthOf(record *metapb.NodeRecord, report *metapb.NodeHealth, group string) clusterpb.RoutedNodeHealth {
	runs := record.State == metapb.NodeState_NODE_STATE_ACTIVE || record.State == metapb.NodeState_NODE_STATE_LEAVING
	if !runs || report.GetSuspectedMicros() > 0 { // the record of a leaving node never becomes suspect
		return clusterpb.RoutedNodeHealth_ROUTED_NODE_HEALTH_DOWN
	}
	for _, storage := range report.GetLoad().GetStorages() {
		if storage.Group == group && liveness.ServesNothing(storage) {
			return clusterpb.RoutedNodeHealth_ROUTED_NODE_HEALTH_STORAGE_DOWN
		}
	}
	return clusterpb.RoutedNodeHealth_ROUTED_NODE_HEALTH_UP
}
