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
	limits := map[base.KeyspaceID]time.Duration{0: policy.FailoverAfter(nil, cluster, false /* runsServers */)}
	for _, r := range records {
		limits[base.KeyspaceID(r.KeyspaceId)] = policy.FailoverAfter(r, cluster, h.isSupervised(r.ShardGroup))
	}
	h.store.SetFailoverAfter(limits)
}

// isSupervised reports whether the storage of a group is a shard.Supervisor, as far as this node knows.
func (h *host) isSupervised(group string) bool {
	return slices.ContainsFunc(h.groups, func(g *localGroup) bool {
		_, supervises := g.Storage.(shard.Supervisor)
		if a := g.agent; a != nil {
			supervises = a.Supervises()
		}
		return g.Name == group && supervises
	})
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
