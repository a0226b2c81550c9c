package shards

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/shard"
)

// policyOf returns the policy of a shard's group, or nil if this node has not read it yet.
func (h *host) policyOf(d *metapb.RangeDescriptor) *metapb.PlacementPolicy {
	r := policy.Of(*h.policies.Load(), base.KeyspaceID(d.KeyspaceId))
	if r != nil && r.Placement == nil {
		return &metapb.PlacementPolicy{}
	}
	return r.GetPlacement()
}

// neverLeads returns leadership.Facts.NeverLeads.
func (h *host) neverLeads(d *metapb.RangeDescriptor) map[base.ReplicaID]bool {
	p := h.policyOf(d)
	if p == nil || len(p.NeverLead) == 0 && !hasBans(d) {
		return nil
	}
	excluded := map[base.ReplicaID]bool{}
	for _, n := range h.nodes.Nodes() {
		if r := desc.ReplicaOn(d, base.NodeID(n.NodeId)); r != nil {
			excluded[base.ReplicaID(r.ReplicaId)] = policy.NeverLeads(p, n)
		}
	}
	return excluded
}

func hasBans(d *metapb.RangeDescriptor) bool {
	return slices.ContainsFunc(d.Replicas, (*metapb.Replica).GetNeverLeads)
}

// applyFailoverAfter tells the store how long each keyspace waits for an unresponsive leader before it fails over.
func (h *host) applyFailoverAfter() {
	// Read the inputs under the lock, so that a concurrent call cannot overwrite the result with an outdated one.
	h.mu.Lock()
	defer h.mu.Unlock()
	records := *h.policies.Load()
	cluster := policy.Of(records, 0 /* ks: the whole cluster */)
	limits := map[base.KeyspaceID]time.Duration{0: policy.FailoverAfter(nil, cluster, 0 /* least */)}
	for _, r := range records {
		limits[base.KeyspaceID(r.KeyspaceId)] = policy.FailoverAfter(r, cluster, h.leastFailoverAfter(r.ShardGroup))
	}
	h.store.SetFailoverAfter(limits)
}

// leastFailoverAfter returns shard.Description.FailoverAfter of a group's storage, as far as this node knows it.
func (h *host) leastFailoverAfter(group string) time.Duration {
	for _, g := range h.groups {
		switch describer, describes := g.database().(shard.Describer); {
		case g.Name != group:
		case g.agent != nil:
			return g.agent.LeastFailoverAfter()
		case describes:
			return describer.Describe().FailoverAfter
		}
	}
	return 0
}

// failoverAfter returns the setting that is in force for a group.
func (h *host) failoverAfter(g *localGroup) time.Duration {
	for _, r := range *h.policies.Load() {
		if r.ShardGroup == g.Name {
			return h.store.FailoverAfter(base.KeyspaceID(r.KeyspaceId))
		}
	}
	return h.store.FailoverAfter(0 /* ks: the whole cluster */)
}
