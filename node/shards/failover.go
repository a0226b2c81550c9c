package shards

import (
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/shard"
)

// SetPolicies applies the stored policies: the limits of copying, and failover_after. The default of failover_after
// depends on the kind of storage, so this package computes the setting for all keyspaces. The records must not be
// modified afterwards.
func (s *Shards) SetPolicies(records []*metapb.PolicyRecord) {
	s.policies.Store(&records)
	s.applyFailoverAfter()
}

// applyFailoverAfter tells the store how long each keyspace waits for an unresponsive leader before it fails over.
func (s *Shards) applyFailoverAfter() {
	// Read the inputs under the lock, so that a concurrent call cannot overwrite the result with an outdated one.
	s.mu.Lock()
	defer s.mu.Unlock()
	records := *s.policies.Load()
	cluster := policy.Of(records, 0 /* ks: the whole cluster */)
	limits := map[base.KeyspaceID]time.Duration{0: policy.FailoverAfter(nil, cluster, false /* runsServers */)}
	for _, r := range records {
		limits[base.KeyspaceID(r.KeyspaceId)] = policy.FailoverAfter(r, cluster, s.isSupervised(r.ShardGroup))
	}
	s.store.SetFailoverAfter(limits)
}

// isSupervised reports whether the storage of a group is a shard.Supervisor, as far as this node knows.
func (s *Shards) isSupervised(group string) bool {
	return slices.ContainsFunc(s.cfg.Groups, func(g Group) bool {
		_, supervises := g.Storage.(shard.Supervisor)
		if a, ok := g.Storage.(*agent); ok {
			supervises = a.supervises.Load()
		}
		return g.Name == group && supervises
	})
}

// failoverAfter returns the setting that is in force for a group.
func (s *Shards) failoverAfter(g *Group) time.Duration {
	for _, r := range *s.policies.Load() {
		if r.ShardGroup == g.Name {
			return s.store.FailoverAfter(base.KeyspaceID(r.KeyspaceId))
		}
	}
	return s.store.FailoverAfter(0 /* ks: the whole cluster */)
}
