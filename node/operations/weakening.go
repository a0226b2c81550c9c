package operations

import (
	"context"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/meta/scheduler"
)

// This file tells a dry run which promises its command would weaken. It judges two forecasts, one with the command and
// one without, so that a command is not blamed for what is wrong already.

// WeakenedByOperation returns the promises that an operation would weaken. Only decommissions and relocations can.
func (m *Manager) WeakenedByOperation(ctx context.Context, op *metapb.Operation) ([]*clusterpb.Weakening, error) {
	a := assumptions{WhatIfRequest: &clusterpb.WhatIfRequest{}}
	switch op.GetKind() {
	case metapb.OperationKind_OPERATION_KIND_DECOMMISSION:
		a.Decommissioned = op.Nodes
	case metapb.OperationKind_OPERATION_KIND_RELOCATE:
		a.relocation = op
	default:
		return nil, nil
	}
	return m.weakened(ctx, a)
}

// WeakenedByRemoval returns the promises that the removal of a node would weaken.
func (m *Manager) WeakenedByRemoval(ctx context.Context, node uint64) ([]*clusterpb.Weakening, error) {
	return m.weakened(ctx, assumptions{WhatIfRequest: &clusterpb.WhatIfRequest{}, removed: node})
}

// WeakenedByPolicy returns the promises that a change of a policy would weaken. It does not forecast a change that an
// operator may need while the index has no leader (see needsSurvey).
func (m *Manager) WeakenedByPolicy(
	ctx context.Context, req *clusterpb.SetPolicyRequest,
) ([]*clusterpb.Weakening, error) {
	scope, err := m.scope(ctx, req.Keyspace, req.Shard)
	if err != nil {
		return nil, err
	}
	r, err := m.ledger.readRecords(ctx)
	if err != nil {
		return nil, err
	}
	old := scope.stored(r.policies)
	updated, err := scope.replace(old, req.Policy)
	if err != nil {
		return nil, err
	}
	if !needsSurvey(old, updated) {
		return loweredPromise(r, req.Keyspace, updated), nil
	}
	return m.weakened(ctx, assumptions{WhatIfRequest: &clusterpb.WhatIfRequest{
		Keyspace:  req.Keyspace,
		Shard:     req.Shard,
		Placement: updated.GetPlacement(),
	}, policy: updated})
}

// loweredPromise compares only what a keyspace promises before and after a change of its policy.
func loweredPromise(r *records, name string, updated *metapb.PolicyRecord) []*clusterpb.Weakening {
	k, policies := base.KeyspaceID(updated.KeyspaceId), replacePolicy(r.policies, updated)
	policies = replacePolicy(policies, withDefaultPromises(r.nodes, r.policies, policies))
	before := allocator.Promised(snapshotOfNodes(r.nodes, r.policies), k)
	after := allocator.Promised(snapshotOfNodes(r.nodes, policies), k)
	if after.Rank >= before.Rank {
		return nil
	}
	return []*clusterpb.Weakening{{
		Before: &clusterpb.Promise{Keyspace: name, KeyspaceId: uint64(k), Promised: before.Name},
		After:  &clusterpb.Promise{Keyspace: name, KeyspaceId: uint64(k), Promised: after.Name},
		What:   diagnosis.DescribeLowering(name, before.Name),
	}}
}

func (m *Manager) weakened(ctx context.Context, a assumptions) ([]*clusterpb.Weakening, error) {
	a.noBalance = true // balancing takes long, and changes no verdict
	resp, err := m.whatIf(ctx, a)
	if err != nil {
		return nil, err
	}
	if resp.Incomplete && len(resp.Weakened) == 0 {
		return []*clusterpb.Weakening{{What: "the forecast ran out of time, so a promise may be weakened"}}, nil
	}
	return resp.Weakened, nil
}

// forecastLimit returns the function that ends a forecast which starts now.
func forecastLimit(ctx context.Context) (keepGoing func() bool) {
	deadline := time.Now().Add(forecastTime)
	return func() bool { return ctx.Err() == nil && time.Now().Before(deadline) }
}

// judged returns a snapshot of the cluster's ranges in the form that package diagnosis takes.
func (c *cluster) judged(s *allocator.Snapshot) *diagnosis.Cluster {
	descriptors := make(map[base.RangeID]*metapb.RangeDescriptor, len(c.ranges))
	for _, r := range c.ranges {
		descriptors[base.RangeID(r.RangeId)] = r.RangeDescriptor
	}
	verdicts := scheduler.Verdicts(s, func(id base.RangeID) *metapb.RangeDescriptor { return descriptors[id] })
	for _, t := range verdicts.Totals {
		t.Leader = 0 // the descriptors show the present
	}
	return &diagnosis.Cluster{Records: diagnosis.Records{Read: true, Keyspaces: c.keyspaces}, Verdicts: verdicts}
}
