package diagnosis

import (
	"maps"
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/scheduler"
)

// This file judges the ranges without the schedulers. It applies the same function to other facts, and takes time in
// proportion to the number of ranges.

// SchedulersInDoubt reports whether the schedulers may rely on outdated states of the nodes, because there is no recent
// health data.
func SchedulersInDoubt(members *clusterpb.ListNodesResponse) bool { return members.GetToldBy() == 0 }

// ReliesOnSilentNode reports whether the verdicts count a node as working that has not answered for the status. The
// state of the node in the status does not tell, because a scheduler can learn of a failure some seconds later.
func ReliesOnSilentNode(verdicts *kvpb.Verdicts, status *clusterpb.StatusResponse) bool {
	return slices.ContainsFunc(status.GetNodes(), func(n *clusterpb.NodeEntry) bool {
		return !n.Reachable && slices.Contains(verdicts.LiveNodes, n.Node.NodeId)
	})
}

// JudgeReplicas returns the verdicts that follow from Cluster.Ranges. Only the index in Cluster.Records knows the
// ranges of which no replica has answered. Without the records, the policies are unknown, and so are the verdicts on
// all ranges that serve.
func JudgeReplicas(cluster *Cluster) *kvpb.Verdicts {
	snap, descriptors := cluster.snapshot()
	verdicts := scheduler.Verdicts(snap, func(id base.RangeID) *metapb.RangeDescriptor { return descriptors[id] })
	for i, t := range verdicts.Totals {
		if !cluster.Records.Read && t.Outage == uint32(allocator.NoOutage) {
			verdicts.Totals[i] = &kvpb.VerdictTotal{
				KeyspaceId: t.KeyspaceId,
				Count:      t.Count,
				Ranges:     t.Ranges,
				Shards:     t.Shards,
				Survives:   allocator.SurviveNone,
				Unknown:    true,
			}
		}
	}
	return verdicts
}

// snapshot returns the cluster in the form that the planner takes, and the descriptors of its ranges.
func (c *Cluster) snapshot() (*allocator.Snapshot, map[base.RangeID]*metapb.RangeDescriptor) {
	descriptors, reports := map[base.RangeID]*metapb.RangeDescriptor{}, map[uint64]*clusterpb.RangeEntry{}
	for _, d := range c.Records.Ranges {
		if base.RangeID(d.RangeId) != base.RangeRoot { // no index lists it, so d is from a cache that may be very old
			descriptors[base.RangeID(d.RangeId)] = d
		}
	}
	for _, e := range c.Ranges {
		id := base.RangeID(e.Descriptor_.RangeId)
		indexed := descriptors[id]
		if indexed == nil && len(c.Records.Ranges) > 0 && id != base.RangeRoot && e.LeaderNode == 0 {
			continue // a leftover replica of a range that was merged
		}
		reports[uint64(id)] = e
		if e.Descriptor_.Generation >= indexed.GetGeneration() {
			descriptors[id] = e.Descriptor_
		}
	}
	snap := allocator.NewSnapshot()
	snap.SetPolicy(scheduler.Policies(c.Records.Policies, slices.Collect(maps.Values(descriptors))...))
	for _, n := range c.plannerNodes() {
		snap.SetNode(n)
	}
	reachable := reachableNodes(c.Status)
	for _, id := range slices.Sorted(maps.Keys(descriptors)) {
		d, report := descriptors[id], reports[uint64(id)]
		r := scheduler.PlannerRange(d)
		if report != nil {
			r = scheduler.ReportedRange(d, report)
		}
		switch leader := d.ShardLeader; {
		case d.Shard != nil && d.Shard.Upstream == "" && !reachable[leader.GetNodeId()]:
			r.Service = allocator.Leaderless
		case c.inferred:
			r.Leader = base.NodeID(leader.GetNodeId())
		case report == nil:
			r.Service = allocator.Unreported
		case !reachable[report.LeaderNode], d.Shard != nil && !leadsShard(d, report.LeaderNode):
			r.Service = allocator.Leaderless
		}
		snap.Put(r)
	}
	return snap, descriptors
}

// leadsShard reports whether the descriptor shows that the leader of a range has taken over its shard.
func leadsShard(d *metapb.RangeDescriptor, node uint64) bool {
	return d.Shard.Upstream != "" || desc.ModeOf(d) == desc.ModeSelfElecting ||
		d.ShardLeader.GetNodeId() == node && !d.ShardLeader.GetClosed()
}

// plannerNodes returns the nodes as the planner takes them. What the inspection has seen overrides their records.
func (c *Cluster) plannerNodes() []allocator.Node {
	var records []*metapb.NodeRecord
	for _, n := range c.Status.Nodes {
		records = append(records, n.Node)
	}
	var health []*metapb.NodeHealth
	for _, n := range c.Members.GetNodes() {
		health = append(health, n.Health)
	}
	detached := map[uint64][]*clusterpb.AgentStatus{}
	for _, g := range c.Status.ShardGroups {
		for _, a := range g.Agents {
			if a.Problem != "" {
				detached[a.NodeId] = append(detached[a.NodeId], a)
			}
		}
	}
	nodes, reachable := scheduler.PlannerNodes(records, health, nil /* ops */), reachableNodes(c.Status)
	for i := range nodes {
		n := &nodes[i]
		isDown := n.State == allocator.Suspect || n.State == allocator.Failed
		switch answers := reachable[uint64(n.ID)]; {
		case !answers && !isDown && n.State != allocator.Left:
			n.State = allocator.Suspect
		case answers && isDown && c.Members.GetToldBy() == 0: // no leader of `sys` updates the record
			n.State = allocator.Active
		}
		for _, a := range detached[uint64(n.ID)] {
			if n.Faults == nil {
				n.Faults = map[string]allocator.Fault{}
			}
			n.Faults[a.Group] = allocator.Fault{Effect: allocator.Down, Reason: a.Problem}
		}
	}
	return nodes
}
