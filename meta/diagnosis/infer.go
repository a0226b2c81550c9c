package diagnosis

import (
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/policy"
)

// Infer returns the cluster as it follows from heartbeats and records alone, for a caller that must not ask the nodes.
// isDown reports whether a node counts as unreachable. The result lacks what only the nodes know, such as warnings and
// failed backups. So it can show that the cluster has problems, but not that it is well.
func Infer(members *clusterpb.ListNodesResponse, records Records, isDown func(node uint64) bool) *Cluster {
	cluster := &Cluster{Status: &clusterpb.StatusResponse{}, Members: members, Records: records}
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
	for _, k := range records.Keyspaces {
		if k.ShardGroup != nil {
			cluster.Status.ShardGroups = append(cluster.Status.ShardGroups, inferGroup(cluster, k))
		}
	}
	return cluster
}

// inferGroup returns the status of a group as if one agent had counted all its shards.
func inferGroup(cluster *Cluster, group *metapb.KeyspaceRecord) *clusterpb.ShardGroupStatus {
	total, shards := classifyShards(cluster, group)
	count := func(kind clusterpb.ProblemKind) uint32 { return uint32(len(shards[kind])) }
	counts := &clusterpb.AgentStatus{
		Leaders:    total - count(noLeader),
		Blocked:    count(writesBlocked),
		Alone:      count(singleCopy),
		OutOfSync:  count(singleCopy) + count(copyOutOfSync),
		SharedZone: count(witnessSharesZone),
	}
	return &clusterpb.ShardGroupStatus{Record: group, Shards: total, Agents: []*clusterpb.AgentStatus{counts}}
}

// classifyShards returns the number of a group's shards in the index, and those whose descriptors show a problem.
func classifyShards(
	cluster *Cluster, group *metapb.KeyspaceRecord,
) (total uint32, byKind map[clusterpb.ProblemKind][]uint32) {
	byKind = map[clusterpb.ProblemKind][]uint32{}
	reachable := reachableNodes(cluster.Status)
	var nodes []*metapb.NodeRecord
	for _, n := range cluster.Status.Nodes {
		nodes = append(nodes, n.Node)
	}
	for _, d := range cluster.Records.Ranges {
		if d.KeyspaceId == group.GetKeyspaceId() {
			total++
			for _, kind := range classifyShard(d, nodes, reachable) {
				byKind[kind] = append(byKind[kind], desc.ShardNumber(d))
			}
		}
	}
	return total, byKind
}

func classifyShard(
	d *metapb.RangeDescriptor, nodes []*metapb.NodeRecord, reachable map[uint64]bool,
) (kinds []clusterpb.ProblemKind) {
	if d.Shard.GetUpstream() == "" && !reachable[d.ShardLeader.GetNodeId()] || missingQuorum(d, reachable) != nil {
		return []clusterpb.ProblemKind{noLeader}
	}
	acknowledging := slices.DeleteFunc(desc.InSyncNodes(d), func(node uint64) bool { return !reachable[node] })
	if desc.HasInSyncSet(d) && uint32(len(acknowledging)) < d.Shard.GetMinCopies() {
		kinds = append(kinds, writesBlocked)
	}
	if desc.Alone(d) {
		kinds = append(kinds, singleCopy)
	} else if slices.ContainsFunc(d.Replicas, func(r *metapb.Replica) bool { return desc.OutOfSync(d, r) }) {
		kinds = append(kinds, copyOutOfSync)
	}
	if witness, _ := policy.MisplacedWitness(d, nodes); witness != 0 {
		kinds = append(kinds, witnessSharesZone)
	}
	return kinds
}
