package operations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/meta/scheduler"
)

// assumptions are those of a what-if request, or of the dry run of a command.
type assumptions struct {
	*clusterpb.WhatIfRequest
	policy     *metapb.PolicyRecord // replaces a whole record; takes precedence over the request's placement
	removed    uint64               // a node that is removed, or 0
	relocation *metapb.Operation
	noBalance  bool
}

// WhatIf runs the planner on a copy of the cluster in which the request's assumptions hold. Concurrent requests run one
// at a time.
func (m *Manager) WhatIf(ctx context.Context, req *clusterpb.WhatIfRequest) (*clusterpb.WhatIfResponse, error) {
	return m.whatIf(ctx, assumptions{WhatIfRequest: req})
}

func (m *Manager) whatIf(ctx context.Context, req assumptions) (*clusterpb.WhatIfResponse, error) {
	select {
	case m.forecasting <- struct{}{}:
		defer func() { <-m.forecasting }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	r, err := m.ledger.readRecords(ctx)
	if err != nil {
		return nil, err
	}
	for _, id := range slices.Concat(req.Stopped, req.Drained, req.Decommissioned) {
		if _, err := r.node(id); err != nil {
			return nil, err
		}
	}
	c, err := m.surveyor.survey(ctx, r)
	if err != nil {
		return nil, err
	}
	// The promises must not fall with the assumed nodes, even if the leader of `sys` has not stored them yet.
	c.policies = replacePolicy(c.policies, withDefaultPromises(c.nodes, c.policies, c.policies))
	policy, err := m.assumedPolicy(ctx, c, req)
	if err != nil {
		return nil, err
	}
	s := c.assume(req, policy, r.ops)
	if req.RangeId == 0 {
		resp := c.forecast(s, forecastLimit(ctx))
		present := assumptions{WhatIfRequest: &clusterpb.WhatIfRequest{}, noBalance: true}
		baseline := c.assume(present, scheduler.Policies(c.policies, c.descriptors()...), r.ops)
		allocator.Forecast(baseline, forecastLimit(ctx))
		after := c.judged(s)
		resp.Promises, resp.Weakened = diagnosis.Promises(after), diagnosis.Weakened(c.judged(baseline), after)
		return resp, nil
	}
	i := slices.IndexFunc(c.ranges, func(r rangeState) bool { return r.RangeId == req.RangeId })
	if i < 0 {
		return nil, noRange(base.RangeID(req.RangeId))
	}
	return &clusterpb.WhatIfResponse{
		Explanation: scheduler.Explain(s, c.ranges[i].RangeDescriptor, base.NodeID(req.FromNode)),
	}, nil
}

// assumedPolicy returns the effective policy with the request's placement. Unlike SetPolicy, it accepts a placement
// that the nodes cannot satisfy.
func (m *Manager) assumedPolicy(ctx context.Context, c *cluster, req assumptions) (allocator.Policy, error) {
	updated := req.policy
	if updated == nil && req.Placement == nil {
		return scheduler.Policies(c.policies, c.descriptors()...), nil
	}
	if updated == nil {
		scope, err := m.scope(ctx, req.Keyspace, req.Shard)
		if err != nil {
			return allocator.Policy{}, err
		}
		old := scope.stored(c.policies)
		updated, err = scope.replace(old, &metapb.PolicyRecord{Placement: req.Placement, Cluster: old.Cluster})
		if err != nil {
			return allocator.Policy{}, err
		}
	}
	policies := replacePolicy(c.policies, updated)
	policies = replacePolicy(policies, withDefaultPromises(c.nodes, c.policies, policies))
	policy := scheduler.Policies(policies, c.descriptors()...)
	if err := policy.Validate(); err != nil {
		if invalid, ok := errors.AsType[*allocator.KeyspaceError](err); ok {
			err = fmt.Errorf("keyspace %s: %w", c.keyspaceName(invalid.Keyspace), invalid.Err)
		}
		return policy, &base.Refused{
			For:     base.RefusedMalformed,
			Reason:  err.Error(),
			Instead: "see cairn policy set --help",
		}
	}
	return policy, nil
}

// assume returns the cluster as the planner would see it if the request's assumptions held.
func (c *cluster) assume(req assumptions, policy allocator.Policy, ops []*metapb.Operation) *allocator.Snapshot {
	s := allocator.NewSnapshot()
	policy.NoBalance = policy.NoBalance || req.noBalance
	s.SetPolicy(policy)
	for _, n := range scheduler.PlannerNodes(c.nodes, slices.Collect(maps.Values(c.health)), ops) {
		id := uint64(n.ID)
		n.Overloaded, n.Draining = "", n.Draining || slices.Contains(req.Drained, id) // an overload only delays moves
		if id == req.removed {
			n.State = allocator.Left
		} else if slices.Contains(req.Stopped, id) {
			n.State = allocator.Failed
		} else if slices.Contains(req.Decommissioned, id) && n.State == allocator.Active {
			n.State = allocator.Leaving
		}
		s.SetNode(n)
	}
	for i := range c.ranges {
		from := &c.ranges[i]
		r := from.forPlanner()
		if slices.Contains(req.Stopped, from.leader) || from.leader == req.removed {
			r.Leader = 0
		}
		if op := req.relocation; op.GetRangeId() == from.RangeId && len(op.Voters) > 0 {
			r.Wanted = nodeIDs(op.Voters)
		}
		if r.MinCopies > 0 && req.Placement != nil && req.Shard == nil && req.Keyspace == from.Shard.Group {
			r.MinCopies = max(1, int(req.Placement.MinCopies))
		}
		if from.Shard.GetPaused() {
			r.Busy = desc.ShardPaused
		}
		if from.Shard != nil && r.Bytes < scheduler.ReserveSmallBytes {
			r.Bytes = 0 // the scheduler also ignores the size of small shards
		}
		s.Put(r)
	}
	return s
}

func (c *cluster) forecast(s *allocator.Snapshot, keepGoing func() bool) *clusterpb.WhatIfResponse {
	outcomes, finished := allocator.Forecast(s, keepGoing)
	resp := &clusterpb.WhatIfResponse{Incomplete: !finished}
	descriptors := map[base.RangeID]*metapb.RangeDescriptor{}
	replicas, leaders := map[uint64]uint64{}, map[uint64]uint64{}
	for _, r := range c.ranges {
		descriptors[base.RangeID(r.RangeId)] = r.RangeDescriptor
		leaders[r.leader]++
		for _, p := range r.Replicas {
			replicas[p.NodeId]++
		}
	}
	for _, n := range s.Nodes() {
		if id, after := uint64(n.ID), s.Holding(n.ID); n.State != allocator.Left {
			resp.Nodes = append(resp.Nodes, &clusterpb.NodeForecast{
				NodeId:         id,
				ReplicasBefore: replicas[id],
				ReplicasAfter:  uint64(after.Replicas),
				LeadersBefore:  leaders[id],
				LeadersAfter:   uint64(after.Leaders),
			})
		}
	}
	for _, o := range outcomes {
		f := &clusterpb.RangeForecast{
			RangeId:     uint64(o.After.ID),
			Keyspace:    c.keyspaceName(o.After.Keyspace),
			Leader:      uint64(o.After.Leader),
			Adds:        onlyIn(o.After, o.Before),
			Removes:     onlyIn(o.Before, o.After),
			Unavailable: o.Unavailable,
			Blocked:     o.Blocked,
		}
		if d := descriptors[o.After.ID]; d.Shard != nil {
			f.Shard = proto.Uint32(desc.ShardNumber(d))
		}
		if o.Unavailable {
			resp.Unavailable++
		} else if o.Blocked != "" {
			resp.Blocked++
		}
		resp.Moves, resp.Bytes = resp.Moves+uint64(len(f.Adds)), resp.Bytes+uint64(o.BytesCopied())
		resp.Ranges = append(resp.Ranges, f)
	}
	slices.SortStableFunc(resp.Ranges, func(a, b *clusterpb.RangeForecast) int {
		return cmp.Compare(severity(b), severity(a))
	})
	resp.Ranges = resp.Ranges[:min(len(resp.Ranges), forecastRanges)]
	return resp
}

func severity(f *clusterpb.RangeForecast) int {
	if f.Unavailable {
		return 2
	}
	return min(len(f.Blocked), 1)
}

// onlyIn returns the nodes that have a replica in a, but none of the same kind in b.
func onlyIn(a, b allocator.Range) (nodes []uint64) {
	for _, p := range a.Replicas {
		same := func(q allocator.Replica) bool { return q.Node == p.Node && q.Kind == p.Kind }
		if !slices.ContainsFunc(b.Replicas, same) {
			nodes = append(nodes, uint64(p.Node))
		}
	}
	return nodes
}
