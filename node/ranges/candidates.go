package ranges

import (
	"cmp"
	"context"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/policy"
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

// withAgent returns the nodes with a storage agent for a keyspace, or all nodes if none has one.
func withAgent(nodes []*metapb.NodeRecord, keyspace string) []*metapb.NodeRecord {
	lacksAgent := func(r *metapb.NodeRecord) bool {
		return !slices.ContainsFunc(r.Agents, func(a *metapb.StorageAgent) bool { return a.Group == keyspace })
	}
	if rest := slices.DeleteFunc(slices.Clone(nodes), lacksAgent); len(rest) > 0 {
		return rest
	}
	return nodes
}

// placementOrder returns the nodes for the initial replicas of a keyspace. It leaves out cordoned and draining nodes,
// unless too few nodes would remain for the requested number of copies. It keeps the order of the nodes, except that
// adjacent nodes of the result are in different localities where possible.
func placementOrder(nodes []*metapb.NodeRecord, copies int) (out []base.NodeID) {
	nodes = avoid(nodes, copies, func(r *metapb.NodeRecord) bool { return r.Cordoned || r.Draining })
	var chosen []*metapb.NodeRecord
	closeness := func(r *metapb.NodeRecord) (tiers int) {
		for _, neighbor := range chosen[max(0, len(chosen)-min(copies, defaultReplicas)+1):] {
			tiers += policy.SharedTiers(r, neighbor)
		}
		return tiers
	}
	for len(nodes) > 0 {
		next := slices.MinFunc(nodes, func(a, b *metapb.NodeRecord) int {
			return cmp.Compare(closeness(a), closeness(b))
		})
		nodes = slices.DeleteFunc(nodes, func(r *metapb.NodeRecord) bool { return r == next })
		chosen, out = append(chosen, next), append(out, base.NodeID(next.NodeId))
	}
	return out
}
