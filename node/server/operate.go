package server

import (
	"context"
	"errors"
	"io"
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// This file serves operators. Every node can answer most requests. Those that need a replica of a certain range are
// forwarded to a node that has one.

// status returns the status of all nodes and ranges.
func (s *clusterService) status(ctx context.Context) *clusterpb.StatusResponse {
	return s.services.collectStatus(ctx, true /* withRanges */)
}

// StartOperation starts an operation.
func (s *clusterService) StartOperation(
	ctx context.Context, req *clusterpb.StartOperationRequest,
) (*clusterpb.StartOperationResponse, error) {
	m := s.services.node().Operations
	op, steps, err := m.Begin(ctx, req.Operation, req.DryRun)
	return &clusterpb.StartOperationResponse{Operation: op, Steps: steps}, err
}

// ReplaceShardData starts a restore or an upgrade.
func (s *clusterService) ReplaceShardData(
	ctx context.Context, req *clusterpb.ReplaceShardDataRequest,
) (*clusterpb.ReplaceShardDataResponse, error) {
	op, steps, err := s.services.node().Operations.BeginReplacement(ctx, req)
	return &clusterpb.ReplaceShardDataResponse{Operation: op, Steps: steps}, err
}

// ListOperations lists the active operations, all of them, or a single one.
func (s *clusterService) ListOperations(
	ctx context.Context, req *clusterpb.ListOperationsRequest,
) (*clusterpb.ListOperationsResponse, error) {
	m := s.services.node().Operations
	if req.OpId != 0 {
		op, err := m.Operation(ctx, req.OpId)
		return &clusterpb.ListOperationsResponse{Operations: []*metapb.Operation{op}}, err
	}
	ops, err := m.List(ctx, req.Ended)
	return &clusterpb.ListOperationsResponse{Operations: ops}, err
}

// ChangeOperation cancels, pauses or resumes an operation.
func (s *clusterService) ChangeOperation(
	ctx context.Context, req *clusterpb.ChangeOperationRequest,
) (*clusterpb.ChangeOperationResponse, error) {
	m := s.services.node().Operations
	op, err := m.Change(ctx, req.OpId, req.Change, req.DryRun)
	return &clusterpb.ChangeOperationResponse{Operation: op}, err
}

// WatchOperation sends an operation after each change. Only nodes with a replica of `sys` see the changes, so others
// forward the call.
func (s *clusterService) WatchOperation(
	req *clusterpb.WatchOperationRequest, out grpc.ServerStreamingServer[clusterpb.WatchOperationResponse],
) error {
	m := s.services.node().Operations
	if s.hasReplica(base.KeyspaceSys) {
		return m.Watch(out.Context(), req.OpId, func(op *metapb.Operation) error {
			return out.Send(&clusterpb.WatchOperationResponse{Operation: op})
		})
	}
	return s.forward(out.Context(), base.KeyspaceSys, nil, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		in, err := cl.WatchOperation(ctx, req)
		if err != nil {
			return err
		}
		for {
			resp, err := in.Recv()
			if errors.Is(err, io.EOF) {
				return nil
			}
			if err == nil {
				err = out.Send(resp)
			}
			if err != nil {
				return err
			}
		}
	})
}

// ChangeNode changes a node's record on behalf of an operator.
func (s *clusterService) ChangeNode(
	ctx context.Context, req *clusterpb.ChangeNodeRequest,
) (*clusterpb.ChangeNodeResponse, error) {
	m := s.services.node().Operations
	rec, err := m.ChangeNode(ctx, req)
	return &clusterpb.ChangeNodeResponse{Record: rec}, err
}

// GetPolicy returns the stored and the effective policy.
func (s *clusterService) GetPolicy(
	ctx context.Context, req *clusterpb.GetPolicyRequest,
) (*clusterpb.GetPolicyResponse, error) {
	m := s.services.node().Operations
	stored, effective, err := m.Policy(ctx, req)
	return &clusterpb.GetPolicyResponse{Stored: stored, Effective: effective}, err
}

// SetPolicy replaces a policy.
func (s *clusterService) SetPolicy(
	ctx context.Context, req *clusterpb.SetPolicyRequest,
) (*clusterpb.SetPolicyResponse, error) {
	m := s.services.node().Operations
	p, warnings, err := m.SetPolicy(ctx, req)
	return &clusterpb.SetPolicyResponse{Policy: p, Warnings: warnings}, err
}

// SafeToStop reports whether nodes can be stopped at the same time.
func (s *clusterService) SafeToStop(
	ctx context.Context, req *clusterpb.SafeToStopRequest,
) (*clusterpb.SafeToStopResponse, error) {
	m := s.services.node().Operations
	return m.SafeToStop(ctx, req.NodeIds, time.Duration(min(req.HoldMicros, maxHoldMicros))*time.Microsecond)
}

// maxHoldMicros prevents overflows. Holds that are too long are rejected by the manager.
const maxHoldMicros = uint64(365 * 24 * time.Hour / time.Microsecond)

// ExplainRange explains what the scheduler would decide for a range.
func (s *clusterService) ExplainRange(
	ctx context.Context, req *clusterpb.ExplainRangeRequest,
) (*clusterpb.ExplainRangeResponse, error) {
	m := s.services.node().Operations
	e, by, err := m.Explain(ctx, base.RangeID(req.RangeId), base.NodeID(req.FromNode))
	return &clusterpb.ExplainRangeResponse{Explanation: e, Scheduler: uint64(by)}, err
}

// WhatIf returns what the planner would do under the request's assumptions.
func (s *clusterService) WhatIf(ctx context.Context, req *clusterpb.WhatIfRequest) (*clusterpb.WhatIfResponse, error) {
	return s.services.node().Operations.WhatIf(ctx, req)
}

// TransferRange transfers the leadership of a range. Only the leader's node can do it, so others forward the call.
func (s *clusterService) TransferRange(
	ctx context.Context, req *clusterpb.TransferRangeRequest,
) (*clusterpb.TransferRangeResponse, error) {
	m := s.services.node().Operations
	d, err := m.CheckTransfer(ctx, base.RangeID(req.RangeId), base.NodeID(req.ToNode))
	if err != nil {
		return nil, err
	}
	own := s.services.Identity().NodeID
	ks := base.KeyspaceID(d.KeyspaceId)
	w := s.services.node().Router.Where(ks, d.Start)
	resp := &clusterpb.TransferRangeResponse{FromNode: uint64(w.Leader), ToNode: req.ToNode}
	switch {
	case w.Leader == own && (own == base.NodeID(req.ToNode) || req.DryRun && req.Force):
		return resp, nil
	case w.Leader == own && req.DryRun:
		return resp, m.CheckSuccessor(ctx, base.RangeID(req.RangeId), base.NodeID(req.ToNode))
	case w.Leader == own:
		return resp, m.Transfer(ctx, base.RangeID(req.RangeId), base.NodeID(req.ToNode), req.Force)
	}
	err = s.forward(ctx, ks, d.Start, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		resp, err = cl.TransferRange(ctx, req)
		return err
	})
	return resp, err
}

// hasReplica reports whether this node has a replica of the first range of a keyspace.
func (s *clusterService) hasReplica(ks base.KeyspaceID) bool {
	return desc.ReplicaOn(s.services.node().Router.Where(ks, nil).Range, s.services.Identity().NodeID) != nil
}

// hopsHeader counts how often a request was forwarded. A request may need two hops: to a node with a replica, and to
// the leader known there. maxHops allows one more.
const (
	hopsHeader = "cairn-hops"
	maxHops    = 3
)

// forward sends a request to a node with a replica of the range that holds key: to the leader if it is known, else to
// the first reachable one. It returns that node's response unchanged.
func (s *clusterService) forward(
	ctx context.Context, ks base.KeyspaceID, key []byte, f func(context.Context, clusterpb.ClusterClient) error,
) error {
	hops := 0
	if h := metadata.ValueFromIncomingContext(ctx, hopsHeader); len(h) > 0 {
		hops, _ = strconv.Atoi(h[0]) // sent by a node; an invalid value counts as 0
	}
	w := s.services.node().Router.Where(ks, key)
	last := error(&base.NotLeader{Range: base.RangeID(w.Range.GetRangeId())})
	if hops >= maxHops {
		return last
	}
	ctx = metadata.AppendToOutgoingContext(ctx, hopsHeader, strconv.Itoa(hops+1))
	own := s.services.Identity().NodeID
	nodes := []base.NodeID{w.Leader}
	if w.Leader == 0 {
		nodes = nil
		for _, r := range w.Range.GetReplicas() {
			nodes = append(nodes, base.NodeID(r.NodeId))
		}
	}
	members := s.services.node().Members.Nodes()
	for _, n := range nodes {
		i := slices.IndexFunc(members, func(r *metapb.NodeRecord) bool { return base.NodeID(r.NodeId) == n })
		if n == own || i < 0 {
			continue
		}
		conn, err := s.services.Dial(members[i].Address)
		if err != nil {
			last = err
			continue
		}
		err = f(ctx, clusterpb.NewClusterClient(conn))
		_ = conn.Close()
		if !isUnavailable(err) {
			return err
		}
		last = err
	}
	return last
}
