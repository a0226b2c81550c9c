package ranges

import (
	"cmp"
	"context"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/sysrecords"
)

// candidates returns the nodes that could hold the first replicas of a new keyspace (KeyspacesConfig.Nodes). It prefers
// the nodes with the fewest replicas. The planner would correct a poor initial placement later, but at the cost of
// copying the data again.
func (c *Controller) candidates(ctx context.Context) (up, down []*metapb.NodeRecord) {
	unreachable, load := c.unreachable(), c.store.Replicas()
	records := slices.DeleteFunc(slices.Clone(c.nodeRecords(ctx)), func(r *metapb.NodeRecord) bool {
		return r.State == metapb.NodeState_NODE_STATE_JOINING || r.State == metapb.NodeState_NODE_STATE_LEAVING ||
			liveness.IsFinal(r.State)
	})
	slices.SortFunc(records, func(a, b *metapb.NodeRecord) int {
		return cmp.Or(cmp.Compare(load[base.NodeID(a.NodeId)], load[base.NodeID(b.NodeId)]),
			cmp.Compare(a.NodeId, b.NodeId))
	})
	for _, r := range records {
		if r.State == metapb.NodeState_NODE_STATE_ACTIVE && !slices.Contains(unreachable, base.NodeID(r.NodeId)) {
			up = append(up, r)
		} else {
			down = append(down, r)
		}
	}
	return up, down
}

// nodeRecords reads the records of all nodes. If that fails, it returns the cached ones, which may be seconds old.
func (c *Controller) nodeRecords(ctx context.Context) []*metapb.NodeRecord {
	records, err := sysrecords.Nodes(ctx, c.router)
	if err != nil {
		return c.nodes.Nodes()
	}
	return records
}

// withAgent returns the nodes with a storage agent for a keyspace.
func withAgent(nodes []*metapb.NodeRecord, keyspace string) []*metapb.NodeRecord {
	return slices.DeleteFunc(slices.Clone(nodes), func(r *metapb.NodeRecord) bool {
		return !slices.ContainsFunc(r.Agents, func(a *metapb.StorageAgent) bool { return a.Group == keyspace })
	})
}
