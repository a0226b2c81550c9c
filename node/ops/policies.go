package ops

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/node/systable"
)

// keyspace resolves a keyspace name. An empty name stands for the cluster and returns 0.
func (m *Manager) keyspace(ctx context.Context, name string) (base.KeyspaceID, error) {
	if name == "" {
		return 0, nil
	}
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		if ks.String() == name {
			return ks, nil
		}
	}
	all, err := systable.Keyspaces(ctx, m.cfg.Cluster)
	if err != nil {
		return 0, err
	}
	for _, k := range all {
		if k.Name == name {
			return base.KeyspaceID(k.KeyspaceId), nil
		}
	}
	return 0, &base.NoKeyspace{Name: name}
}

// Policy returns the stored policy of a keyspace, or of the cluster for an empty name, and the effective one with all defaults.
func (m *Manager) Policy(ctx context.Context, keyspace string) (stored, effective *metapb.PolicyRecord, err error) {
	ks, err := m.keyspace(ctx, keyspace)
	if err != nil {
		return nil, nil, err
	}
	all, err := systable.Policies(ctx, m.cfg.Cluster)
	if err != nil {
		return nil, nil, err
	}
	stored = policy.Of(all, ks)
	if stored == nil {
		stored = &metapb.PolicyRecord{KeyspaceId: uint64(ks)}
	}
	if ks == 0 {
		return stored, policy.Cluster(stored), nil
	}
	return stored, policy.Keyspace(ks, stored, policy.Of(all, 0)), nil
}

// SetPolicy replaces a policy if its generation is still that of p. It rejects a policy that the present nodes cannot satisfy, and returns warnings for
// one that they can satisfy only in part.
func (m *Manager) SetPolicy(ctx context.Context, keyspace string, p *metapb.PolicyRecord, dryRun bool) (set *metapb.PolicyRecord, warnings []string, err error) {
	if p == nil {
		return nil, nil, &base.Refused{For: base.RefusedMalformed, Reason: "missing policy"}
	}
	ks, err := m.keyspace(ctx, keyspace)
	if err != nil {
		return nil, nil, err
	}
	set = proto.CloneOf(p)
	set.KeyspaceId = uint64(ks)
	if err := policy.Check(set); err != nil {
		return nil, nil, err
	}
	err = m.change(ctx, func(r *records, t *systable.Txn) (bool, error) {
		kv, err := systable.Get(ctx, m.cfg.Cluster, systable.PolicyKey(ks))
		if err != nil {
			return false, err
		}
		old := &metapb.PolicyRecord{KeyspaceId: uint64(ks)}
		if err := systable.Decode(kv, old); err != nil {
			return false, err
		}
		set.Generation, set.ShardGroup = old.Generation, old.ShardGroup
		if proto.Equal(set, old) {
			return false, nil // already set, possibly by an earlier attempt with an ambiguous result
		}
		if p.Generation != old.Generation {
			return false, &base.Refused{For: base.RefusedChanged, Reason: fmt.Sprintf("the policy has changed: it is at generation %d, but the request is based on generation %d", old.Generation, p.Generation),
				Instead: "check it with cairn policy show, and set it again"}
		}
		state, err := m.survey(ctx, r)
		if err != nil {
			return false, err
		}
		if warnings, err = state.checkPolicy(ks, set); err != nil {
			return false, err
		}
		set.Generation = old.Generation + 1
		t.At(systable.PolicyKey(ks), kv.ModRevision)
		t.PutMessage(systable.PolicyKey(ks), set)
		return !dryRun, nil
	})
	if err != nil {
		return nil, nil, err
	}
	m.cfg.Logger.Info("policy set", "keyspace", keyspace, "policy", describe(set), "dry_run", dryRun)
	return set, warnings, nil
}

// describe formats the fields of a policy that are set.
func describe(p *metapb.PolicyRecord) string {
	var parts []string
	for _, k := range policy.Keys() {
		if v := k.Get(p); v != k.Get(&metapb.PolicyRecord{}) {
			parts = append(parts, k.Name+"="+v)
		}
	}
	return strings.Join(parts, " ")
}
