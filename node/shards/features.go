package shards

import (
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/shard"
)

// lacks returns the features of policy.Feature that the storage is known to lack. Nothing is known about an agent that
// is not attached. A storage without data lacks nothing, because policy.CheckGroup refuses the keys that need data.
func (g *localGroup) lacks() (features []string) {
	if g.IsDataless() || g.isDetached() {
		return nil
	}
	add := func(feature policy.Feature, has bool) {
		if !has {
			features = append(features, string(feature))
		}
	}
	offers := func(feature string) bool { return g.agent == nil || !g.agent.LacksFeature(feature) }
	_, throttles := g.database().(shard.Throttler)
	_, archives := g.database().(shard.Archiver)
	_, splits := g.Storage.(shard.Splitter)
	_, isMonitored := g.database().(shard.Monitored)
	vitals := g.vitals.latest()
	add(policy.Throttle, throttles && offers(agentwire.FeatureThrottle))
	add(policy.Traffic, isMonitored && offers(agentwire.FeatureVitals) && (!vitals.Measured || vitals.Traffic != nil))
	add(policy.Backup, archives && offers(agentwire.FeatureBackup))
	add(policy.InSync, shard.Supports(g.Storage, shard.InSync))
	add(policy.Split, splits && offers(agentwire.FeatureSplit))
	add(policy.Failover, g.raft() == nil)
	add(policy.Learners, !g.declaration().SingleLearner)
	return features
}

// ignoredPolicies returns a sentence for each key that is set, and that a group's storage does not obey. Such a key
// applies to the whole cluster, or was set before the storage attached.
func (h *host) ignoredPolicies(group string, lacks []string) []string {
	all := *h.policies.Load()
	var own *metapb.PolicyRecord
	if i := slices.IndexFunc(all, func(p *metapb.PolicyRecord) bool { return p.ShardGroup == group }); i >= 0 {
		own = all[i]
	}
	return policy.Ignored(group, lacks, own, policy.Of(all, 0 /* ks: the whole cluster */))
}
