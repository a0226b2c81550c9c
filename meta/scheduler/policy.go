package scheduler

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Policies returns the effective policy: the stored records, with all defaults filled in. A keyspace inherits from the
// cluster's record. The number of replicas of Cairn's own keyspaces is not inherited.
//
// The policy of a single shard of a partitioned group applies to a span, and is resolved only for the given ranges.
func Policies(records []*metapb.PolicyRecord, ranges ...*metapb.RangeDescriptor) allocator.Policy {
	var cluster *metapb.PolicyRecord
	stored := make(map[base.KeyspaceID]*metapb.PolicyRecord, len(records))
	for _, r := range records {
		if r.GetKeyspaceId() == 0 {
			cluster = r
		} else {
			stored[base.KeyspaceID(r.KeyspaceId)] = r
		}
	}
	c := cluster.GetCluster()
	p := allocator.Policy{
		MovesPerNode: int(c.GetMovesPerNode()),
		Moves:        int(c.GetMoves()),
		Imbalance:    float64(c.GetImbalancePermille()) / 1000,
		NoBalance:    c.GetNoBalance(),
		FailedShare:  float64(c.GetFailedSharePermille()) / 1000,
		FailedTier:   c.GetFailedTier(),
		Keyspaces:    make(map[base.KeyspaceID]allocator.Placement),
	}
	p.ScatterWidth = int(cmp.Or(c.GetScatterWidth(), defaultScatterWidth))
	p.Default.FailedAfter = millis(c.GetFailedAfterMillis())
	overridePlacement(&p.Default, cluster.GetPlacement())
	for id := base.KeyspaceRoot; id <= base.KeyspaceSys; id++ {
		own := allocator.Placement{
			Constraints: p.Default.Constraints,
			Leaders:     p.Default.Leaders,
		}
		p.Keyspaces[id] = own
	}
	for id, r := range stored {
		placement, own := p.Keyspaces[id]
		if !own {
			placement = p.Default
		}
		overridePlacement(&placement, r.Placement)
		setRoles(&placement, r)
		placement.Group, placement.Dataless = r.ShardGroup, r.Dataless
		if r.Dataless && r.Placement.GetReplicas() == 0 { // a replica costs little, so use as many nodes as there are
			placement.Replicas, placement.AtLeast = base.MaxVoters, 1
		}
		p.Keyspaces[id] = withAgent(placement, r.ShardGroup)
	}
	p.Default.Reached = cluster.GetDefaultPromises()[0]
	for id, placement := range p.Keyspaces {
		placement.Reached = cluster.GetDefaultPromises()[uint64(id)]
		p.Keyspaces[id] = placement
	}
	p.EnsureDefaults()
	observeKeyspaces(&p)
	override := func(group *metapb.PolicyRecord, id uint64, own *metapb.PlacementPolicy) {
		placement := p.Keyspaces[base.KeyspaceID(group.KeyspaceId)]
		overridePlacement(&placement, own)
		if len(own.GetConstraints()) > 0 {
			placement = withAgent(placement, group.ShardGroup)
		}
		if p.Ranges == nil {
			p.Ranges = make(map[base.RangeID]allocator.Placement)
		}
		p.Ranges[base.RangeID(id)] = placement
	}
	for _, group := range stored {
		for _, shard := range group.Shards {
			if shard.Span == nil {
				override(group, shard.RangeId, shard.Placement)
			}
		}
	}
	for _, d := range ranges {
		if !desc.Partitioned(d) {
			continue
		}
		group := stored[base.KeyspaceID(d.KeyspaceId)]
		if own := desc.OwnPlacement(group, d); own != nil {
			override(group, d.RangeId, own)
		}
	}
	return p
}

// withAgent restricts a placement to the nodes with a storage agent for a shard group. Without a group it returns p.
func withAgent(p allocator.Placement, group string) allocator.Placement {
	if group != "" {
		p.Constraints = append(slices.Clip(p.Constraints), requireAgent(group))
	}
	return p
}

func requireAgent(group string) allocator.Constraint {
	return allocator.Constraint{Kind: allocator.Required, Value: agentAttribute(group), Strict: true}
}

// agentAttribute returns the attribute of nodes with a storage agent for a shard group. It cannot collide with an
// attribute that an operator sets, because those contain no colon.
func agentAttribute(group string) string { return "agent:" + group }

// Attributes returns the attributes against which constraints are matched: the node's own, and one for each of its
// storage agents.
func Attributes(r *metapb.NodeRecord) []string {
	out := slices.Clip(r.GetAttributes())
	for _, a := range r.GetAgents() {
		out = append(out, agentAttribute(a.Group))
	}
	return out
}

// Locality returns the locality of a node in the planner's form.
func Locality(r *metapb.NodeRecord) (tiers []allocator.Tier) {
	for _, t := range r.GetLocality() {
		tiers = append(tiers, allocator.Tier{Key: t.Key, Value: t.Value})
	}
	return tiers
}

// override sets *to if v is set.
func override[T comparable](to *T, v T) {
	var unset T
	if v != unset {
		*to = v
	}
}

func millis(n uint64) time.Duration { return time.Duration(n) * time.Millisecond }

func overridePlacement(p *allocator.Placement, m *metapb.PlacementPolicy) {
	override(&p.Replicas, int(m.GetReplicas()))
	override(&p.Survive, m.GetSurvive())
	if cs := constraints(m.GetConstraints()); cs != nil {
		p.Constraints = cs
	}
	if cs := constraints(m.GetLeaders()); cs != nil {
		p.Leaders = cs
	}
}

func constraints(in []*metapb.Constraint) (out []allocator.Constraint) {
	for _, c := range in {
		kind := map[metapb.ConstraintKind]allocator.ConstraintKind{
			metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED:  allocator.Required,
			metapb.ConstraintKind_CONSTRAINT_KIND_FORBIDDEN: allocator.Forbidden,
			metapb.ConstraintKind_CONSTRAINT_KIND_PREFERRED: allocator.Preferred,
		}
		if k, ok := kind[c.GetKind()]; ok { // ignore kinds of newer versions
			out = append(out, allocator.Constraint{Kind: k, Key: c.Key, Value: c.Value, Replicas: int(c.Replicas)})
		}
	}
	return out
}

// busyThreshold is the write latency above which a node is overloaded, in thousandths of its normal latency.
type busyThreshold struct{ permille int64 }

func busyThresholdOf(records []*metapb.PolicyRecord) busyThreshold {
	s := busyThreshold{overloadedPutPermille}
	for _, r := range records {
		if r.GetKeyspaceId() == 0 {
			override(&s.permille, int64(r.GetCluster().GetPauseLatencyPermille()))
		}
	}
	return s
}

// Overloaded returns the reason why a node with this load is overloaded, or "". allocator.Node.Overloaded describes the
// consequences.
func Overloaded(records []*metapb.PolicyRecord, load *metapb.NodeLoad) string {
	return busyThresholdOf(records).overloadReason(load)
}

// overloadReason returns why a node with this load is overloaded, or "".
func (s busyThreshold) overloadReason(load *metapb.NodeLoad) string {
	micros := func(n int64) time.Duration {
		return (time.Duration(n) * time.Microsecond).Round(100 * time.Microsecond)
	}
	put, normal, sync := micros(load.GetPutMicros()), micros(load.GetPutNormalMicros()), micros(load.GetSyncMicros())
	switch {
	case normal > 0 && put > overloadedPutFloor &&
		int64(put/time.Microsecond)*1000 > int64(normal/time.Microsecond)*s.permille:
		return fmt.Sprintf("its writes take %s instead of %s", put, normal)
	case sync > overloadedSync:
		return fmt.Sprintf("disk syncs take %s", sync)
	}
	return load.GetCopyingSlowed()
}
