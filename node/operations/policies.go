package operations

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/node/sysrecords"
)

// policyScope is what a policy applies to: the cluster, a keyspace, or one shard of it.
type policyScope struct {
	keyspace    base.KeyspaceID    // 0: the cluster
	group       *metapb.ShardGroup // set if the keyspace is a shard group
	shard       *uint32
	rangeID     base.RangeID            // the shard's range, if shard is set
	partitioned *metapb.RangeDescriptor // that range, if the group is partitioned
}

// scope resolves the name of a keyspace, and optionally one of its shards. An empty name stands for the cluster.
func (m *Manager) scope(ctx context.Context, keyspace string, shard *uint32) (policyScope, error) {
	if keyspace == "" && shard == nil {
		return policyScope{}, nil
	}
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		if ks.String() == keyspace && shard == nil {
			return policyScope{keyspace: ks}, nil
		}
	}
	all, err := sysrecords.Keyspaces(ctx, m.cfg.Cluster)
	if err != nil {
		return policyScope{}, err
	}
	for _, k := range all {
		s := policyScope{keyspace: base.KeyspaceID(k.KeyspaceId), group: k.ShardGroup, shard: shard}
		switch {
		case k.Name != keyspace:
		case shard == nil:
			return s, nil
		case desc.PartitionedGroup(k.ShardGroup):
			s.partitioned, err = sysrecords.FindShard(ctx, m.cfg.Cluster, keyspace, *shard)
			s.rangeID = base.RangeID(s.partitioned.GetRangeId())
			return s, err
		case *shard < k.ShardGroup.GetShards():
			s.rangeID = base.RangeID(k.First.GetRangeId() + uint64(*shard))
			return s, nil
		}
	}
	if shard == nil {
		return policyScope{}, &base.NoKeyspace{Name: keyspace}
	}
	return policyScope{}, status.Errorf(codes.NotFound, "no shard %s/%d: list the groups with cairn shard-group ls",
		keyspace, *shard)
}

// replace returns the record that results from setting p in this scope. The result keeps the old record's generation.
func (s policyScope) replace(old, p *metapb.PolicyRecord) (*metapb.PolicyRecord, error) {
	updated := proto.CloneOf(p)
	updated.KeyspaceId = uint64(s.keyspace)
	updated.Generation, updated.ShardGroup, updated.Shards = old.Generation, old.ShardGroup, old.Shards
	updated.Dataless, updated.DefaultPromises = old.Dataless, old.DefaultPromises
	err := cmp.Or(policy.Check(updated), policy.CheckGroup(updated.Placement, s.group))
	if err != nil || s.shard == nil {
		return updated, err
	}
	own := &metapb.ShardPolicy{Shard: *s.shard, RangeId: uint64(s.rangeID), Placement: updated.Placement}
	updated.Placement, updated.Cluster = old.Placement, nil
	if d := s.partitioned; d != nil {
		own.RangeId, own.Span = 0, &metapb.ShardPart{Start: d.Start, End: d.End}
		updated = policy.Isolate(updated, d)
	}
	return policy.WithShard(updated, own)
}

// stored returns the scope's record, which is empty if there is none.
func (s policyScope) stored(all []*metapb.PolicyRecord) *metapb.PolicyRecord {
	return cmp.Or(policy.Of(all, s.keyspace), &metapb.PolicyRecord{KeyspaceId: uint64(s.keyspace)})
}

// Policy returns the stored policy of the cluster, a keyspace or a shard, and the effective one with all defaults.
func (m *Manager) Policy(
	ctx context.Context, req *clusterpb.GetPolicyRequest,
) (stored, effective *metapb.PolicyRecord, err error) {
	s, err := m.scope(ctx, req.Keyspace, req.Shard)
	if err != nil {
		return nil, nil, err
	}
	all, err := sysrecords.Policies(ctx, m.cfg.Cluster)
	if err != nil {
		return nil, nil, err
	}
	stored = s.stored(all)
	if s.keyspace == 0 {
		return stored, policy.Cluster(stored), nil
	}
	effective = policy.Keyspace(s.keyspace, stored, policy.Of(all, 0 /* ks: the whole cluster */))
	if s.group.GetPartition() != metapb.ShardPartition_SHARD_PARTITION_UNSPECIFIED {
		policy.FillSplitDefaults(effective.Placement)
	}
	if desc.GroupMode(s.group) == desc.ModeAsync {
		policy.FillLossDefault(effective.Placement)
	}
	if s.shard == nil { // the default for a single shard depends on its constraints, and is not stored
		effective.Placement.Survive = cmp.Or(effective.Placement.Survive, policy.Promised(all, s.keyspace))
		return stored, effective, nil
	}
	if s.partitioned != nil {
		stored = policy.Isolate(stored, s.partitioned)
	}
	return policy.Shard(stored, *s.shard, nil /* inherited */), policy.Shard(stored, *s.shard, effective.Placement), nil
}

// SetPolicy replaces a policy if its generation is still that of the request. It rejects a policy that the present
// nodes cannot satisfy, and returns warnings for one that they can satisfy only in part.
func (m *Manager) SetPolicy(
	ctx context.Context, req *clusterpb.SetPolicyRequest,
) (updated *metapb.PolicyRecord, warnings []string, err error) {
	if req.Policy == nil {
		return nil, nil, &base.Refused{For: base.RefusedMalformed, Reason: "missing policy"}
	}
	s, err := m.scope(ctx, req.Keyspace, req.Shard)
	if err != nil {
		return nil, nil, err
	}
	err = m.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		old := s.stored(r.policies)
		var err error
		if updated, err = s.replace(old, req.Policy); err != nil || proto.Equal(updated, old) {
			// An identical stored policy is a success: an earlier attempt with an ambiguous result may have written it.
			return false, err
		}
		if req.Policy.Generation != old.Generation {
			return false, &base.Refused{
				For: base.RefusedChanged,
				Reason: fmt.Sprintf(
					"the policy has changed: it is at generation %d, but the request is based on generation %d",
					old.Generation, req.Policy.Generation),
				Instead: "check it with cairn policy show, and set it again",
			}
		}
		if err := cmp.Or(checkNeverLead(updated, r.nodes), checkPromise(r.nodes, r.policies, updated)); err != nil {
			return false, err
		}
		if needsSurvey(old, updated) {
			state, err := m.surveyor.survey(ctx, r)
			if err != nil {
				return false, err
			}
			if warnings, err = state.checkPolicy(s, updated); err != nil {
				return false, err
			}
		}
		updated.Generation = old.Generation + 1
		assert.Debug(updated.KeyspaceId == uint64(s.keyspace) && updated.ShardGroup == old.ShardGroup,
			"a policy is stored for another keyspace")
		r.addPolicy(t, updated)
		return !req.DryRun, nil
	})
	if err != nil {
		return nil, nil, err
	}
	if s.shard != nil {
		updated = policy.Shard(updated, *s.shard, nil /* inherited */)
	}
	if !req.DryRun {
		m.cfg.Events.Record(&clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_OPERATION,
			Group:   req.Keyspace,
			Shard:   req.Shard,
			Message: "policy set: " + cmp.Or(describe(updated), "defaults"),
		})
	}
	m.cfg.Logger.Info("policy set", "keyspace", req.Keyspace, "policy", describe(updated), "dry_run", req.DryRun)
	return updated, warnings, nil
}

// needsSurvey reports whether a change of a policy must be checked against the state of the cluster. The keys that an
// operator changes to end an outage need no survey, which would fail while the index has no leader.
func needsSurvey(a, b *metapb.PolicyRecord) bool {
	differs := func(k policy.Key) bool {
		endsOutage := slices.Contains(
			[]string{"failover_after", "max_loss", "never_lead", "min_copies", "survive"}, k.Name)
		return !endsOutage && !k.PartitionedOnly && k.Get(a) != k.Get(b)
	}
	equal := func(x, y *metapb.ShardPolicy) bool { return proto.Equal(x, y) }
	return slices.ContainsFunc(policy.Keys(), differs) || !slices.EqualFunc(a.Shards, b.Shards, equal)
}

// checkNeverLead requires that some node remains that may lead the shards of a group.
func checkNeverLead(p *metapb.PolicyRecord, nodes []*metapb.NodeRecord) error {
	mayLead := func(n *metapb.NodeRecord) bool {
		return hasAgent(n, p.ShardGroup) && policy.Admits(p.Placement.Constraints, n) &&
			!policy.NeverLeads(p.Placement, n)
	}
	if len(p.Placement.GetNeverLead()) == 0 || slices.ContainsFunc(nodes, mayLead) {
		return nil
	}
	return refuse("never_lead excludes every node that can hold a copy of "+p.ShardGroup, "exclude fewer nodes")
}

// describe formats the fields of a policy that are set.
func describe(p *metapb.PolicyRecord) string {
	var parts []string
	for _, k := range policy.Keys() {
		if v := k.Get(p); v != k.Get(&metapb.PolicyRecord{}) {
			parts = append(parts, k.Name+"="+policy.Abbreviate(v))
		}
	}
	return strings.Join(parts, " ")
}
