package admin

import (
	"context"
	"errors"
	"io"
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// This file serves operators. Every node can answer most requests. Those that need a replica of a certain range are
// forwarded to a node that has one.

// StartOperation starts an operation.
func (s *Cluster) StartOperation(
	ctx context.Context, req *clusterpb.StartOperationRequest,
) (*clusterpb.StartOperationResponse, error) {
	m := s.node.Parts().Operations
	op, steps, err := m.Begin(ctx, req.Operation, req.DryRun)
	resp := &clusterpb.StartOperationResponse{Operation: op, Steps: steps}
	if err == nil && req.DryRun {
		resp.Weakened, err = m.WeakenedByOperation(ctx, op)
	}
	return resp, err
}

// ReplaceShardData starts a restore or an upgrade.
func (s *Cluster) ReplaceShardData(
	ctx context.Context, req *clusterpb.ReplaceShardDataRequest,
) (*clusterpb.ReplaceShardDataResponse, error) {
	op, steps, err := s.node.Parts().Operations.BeginReplacement(ctx, req)
	return &clusterpb.ReplaceShardDataResponse{Operation: op, Steps: steps}, err
}

// ListOperations lists the active operations, all of them, or a single one.
func (s *Cluster) ListOperations(
	ctx context.Context, req *clusterpb.ListOperationsRequest,
) (*clusterpb.ListOperationsResponse, error) {
	m := s.node.Parts().Operations
	if req.OpId != 0 {
		op, err := m.Operation(ctx, req.OpId)
		return &clusterpb.ListOperationsResponse{Operations: []*metapb.Operation{op}}, err
	}
	ops, err := m.List(ctx, req.Ended)
	return &clusterpb.ListOperationsResponse{Operations: ops}, err
}

// ChangeOperation cancels, pauses or resumes an operation.
func (s *Cluster) ChangeOperation(
	ctx context.Context, req *clusterpb.ChangeOperationRequest,
) (*clusterpb.ChangeOperationResponse, error) {
	m := s.node.Parts().Operations
	op, err := m.Change(ctx, req.OpId, req.Change, req.DryRun)
	return &clusterpb.ChangeOperationResponse{Operation: op}, err
}

// WatchOperation sends an operation after each change. Only nodes with a replica of `sys` see the changes, so others
// forward the call.
func (s *Cluster) WatchOperation(
	req *clusterpb.WatchOperationRequest, out grpc.ServerStreamingServer[clusterpb.WatchOperationResponse],
) error {
	m := s.node.Parts().Operations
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
func (s *Cluster) ChangeNode(
	ctx context.Context, req *clusterpb.ChangeNodeRequest,
) (*clusterpb.ChangeNodeResponse, error) {
	m := s.node.Parts().Operations
	rec, err := m.ChangeNode(ctx, req)
	resp := &clusterpb.ChangeNodeResponse{Record: rec}
	if err == nil && req.DryRun && req.Change == clusterpb.NodeChange_NODE_CHANGE_REMOVE {
		resp.Weakened, err = m.WeakenedByRemoval(ctx, req.NodeId)
	}
	return resp, err
}

// GetPolicy returns the stored and the effective policy.
func (s *Cluster) GetPolicy(
	ctx context.Context, req *clusterpb.GetPolicyRequest,
) (*clusterpb.GetPolicyResponse, error) {
	m := s.node.Parts().Operations
	stored, effective, err := m.Policy(ctx, req)
	return &clusterpb.GetPolicyResponse{Stored: stored, Effective: effective}, err
}

// SetPolicy replaces a policy.
func (s *Cluster) SetPolicy(
	ctx context.Context, req *clusterpb.SetPolicyRequest,
) (*clusterpb.SetPolicyResponse, error) {
	ignored, err := s.checkStorages(ctx, req)
	if err != nil {
		return nil, err
	}
	m := s.node.Parts().Operations
	p, warnings, err := m.SetPolicy(ctx, req)
	resp := &clusterpb.SetPolicyResponse{Policy: p, Warnings: append(warnings, ignored...)}
	if err == nil && req.DryRun {
		resp.Weakened, err = m.WeakenedByPolicy(ctx, req)
	}
	return resp, err
}

// SafeToStop reports whether nodes can be stopped at the same time.
func (s *Cluster) SafeToStop(
	ctx context.Context, req *clusterpb.SafeToStopRequest,
) (*clusterpb.SafeToStopResponse, error) {
	m := s.node.Parts().Operations
	return m.SafeToStop(ctx, req.NodeIds, time.Duration(min(req.HoldMicros, maxHoldMicros))*time.Microsecond)
}

// maxHoldMicros prevents overflows. Holds that are too long are rejected by the manager.
const maxHoldMicros = uint64(365 * 24 * time.Hour / time.Microsecond)

// ExplainRange explains what the scheduler would decide for a range.
func (s *Cluster) ExplainRange(
	ctx context.Context, req *clusterpb.ExplainRangeRequest,
) (*clusterpb.ExplainRangeResponse, error) {
	m := s.node.Parts().Operations
	e, by, err := m.Explain(ctx, base.RangeID(req.RangeId), base.NodeID(req.FromNode))
	return &clusterpb.ExplainRangeResponse{Explanation: e, Scheduler: uint64(by)}, err
}

// WhatIf returns what the planner would do under the request's assumptions.
func (s *Cluster) WhatIf(ctx context.Context, req *clusterpb.WhatIfRequest) (*clusterpb.WhatIfResponse, error) {
	return s.node.Parts().Operations.WhatIf(ctx, req)
}

// TransferRange transfers the leadership of a range. Only the leader's node can do it, so others forward the call.
func (s *Cluster) TransferRange(
	ctx context.Context, req *clusterpb.TransferRangeRequest,
) (*clusterpb.TransferRangeResponse, error) {
	m := s.node.Parts().Operations
	d, err := m.CheckTransfer(ctx, base.RangeID(req.RangeId), base.NodeID(req.ToNode))
	if err != nil {
		return nil, err
	}
	own := s.node.Identity().NodeID
	ks := base.KeyspaceID(d.KeyspaceId)
	w := s.node.Parts().Router.Where(ks, d.Start)
	resp := &clusterpb.TransferRangeResponse{FromNode: uint64(w.Leader), ToNode: req.ToNode}
	switch {
	case w.Leader == own && (own == base.NodeID(req.ToNode) || req.DryRun && req.Force):
		return resp, nil
	case w.Leader == own && req.DryRun:
		return resp, m.CheckSuccessor(ctx, base.RangeID(req.RangeId), base.NodeID(req.ToNode))
	case w.Leader == own:
		return resp, s.transfer(ctx, d, req)
	}
	err = s.forward(ctx, ks, d.Start, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		resp, err = cl.TransferRange(ctx, req)
		return err
	})
	return resp, err
}

// transfer hands over a range that this node leads, and records that an operator has asked for it.
func (s *Cluster) transfer(ctx context.Context, d *metapb.RangeDescriptor, req *clusterpb.TransferRangeRequest) error {
	parts, began := s.node.Parts(), time.Now()
	err := parts.Operations.Transfer(ctx, base.RangeID(req.RangeId), base.NodeID(req.ToNode), req.Force)
	if err != nil {
		return err
	}
	e := &clusterpb.Event{
		Kind:           clusterpb.Kind_KIND_OPERATION,
		Detail:         clusterpb.Detail_DETAIL_TRANSFERRED,
		RangeId:        req.RangeId,
		PeerNodeId:     req.ToNode,
		DurationMicros: time.Since(began).Microseconds(),
		Message:        "transferred to " + base.NodeID(req.ToNode).String() + " on request",
	}
	if d.Shard != nil {
		e.Group, e.Shard = d.Shard.Group, new(desc.ShardNumber(d))
	}
	parts.Events.Record(e)
	return nil
}

// hasReplica reports whether this node has a replica of the first range of a keyspace.
func (s *Cluster) hasReplica(ks base.KeyspaceID) bool {
	return desc.ReplicaOn(s.node.Parts().Router.Where(ks, nil).Range, s.node.Identity().NodeID) != nil
}

// hopsHeader counts how often a request was forwarded. A request may need two hops: to a node with a replica, and to
// the leader known there. maxHops allows one more.
const (
	hopsHeader = "cairn-hops"
	maxHops    = 3
)

// forward sends a request to a node with a replica of the range that holds key: to the leader if it is known, else to
// the first reachable one. It returns that node's response unchanged.
func (s *Cluster) forward(
	ctx context.Context, ks base.KeyspaceID, key []byte, f func(context.Context, clusterpb.ClusterClient) error,
) error {
	hops := 0
	if h := metadata.ValueFromIncomingContext(ctx, hopsHeader); len(h) > 0 {
		hops, _ = strconv.Atoi(h[0]) // sent by a node; an invalid value counts as 0
	}
	w := s.node.Parts().Router.Where(ks, key)
	last := error(&base.NotLeader{Range: base.RangeID(w.Range.GetRangeId())})
	if hops >= maxHops {
		return last
	}
	ctx = metadata.AppendToOutgoingContext(ctx, hopsHeader, strconv.Itoa(hops+1))
	own := s.node.Identity().NodeID
	nodes := []base.NodeID{w.Leader}
	if w.Leader == 0 {
		nodes = nil
		for _, r := range w.Range.GetReplicas() {
			nodes = append(nodes, base.NodeID(r.NodeId))
		}
	}
	members := s.node.Parts().Members.Nodes()
	for _, n := range nodes {
		i := slices.IndexFunc(members, func(r *metapb.NodeRecord) bool { return base.NodeID(r.NodeId) == n })
		if n == own || i < 0 {
			continue
		}
		conn, err := s.node.Dial(members[i].Address)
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

// isUnavailable reports whether the node could not be reached, so that the request can go to the next one.
func isUnavailable(err error) bool { return status.Code(err) == codes.Unavailable }
