package ranges

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// This file implements the gRPC service Ranges, which other nodes call.

var _ nodepb.RangesServer = (*Controller)(nil)

// CreateReplicas implements nodepb.RangesServer. It accepts only keyspaces that are being created.
func (c *Controller) CreateReplicas(
	ctx context.Context, req *nodepb.CreateReplicasRequest,
) (*nodepb.CreateReplicasResponse, error) {
	drainsThisNode := func(r *metapb.NodeRecord) bool { return base.NodeID(r.NodeId) == c.cfg.Node && r.Draining }
	// Read the node records first. That read may be slow, and after CheckCreating it would widen the window in which
	// the keyspace can be dropped unnoticed.
	draining := slices.ContainsFunc(c.nodeRecords(ctx), drainsThisNode)
	if err := c.keyspaces.CheckCreating(ctx, req.GetKeyspace()); err != nil {
		return nil, err
	}
	here := slices.DeleteFunc(initialRanges(req.Keyspace, int(req.FirstShard)), func(d *metapb.RangeDescriptor) bool {
		return desc.ReplicaOn(d, c.cfg.Node) == nil
	})
	if draining || req.AsFollowers {
		return &nodepb.CreateReplicasResponse{}, c.store.CreateFollowers(here...)
	}
	return &nodepb.CreateReplicasResponse{}, c.store.CreateReplicas(here...)
}

// RemoveReplica implements nodepb.RangesServer.
func (c *Controller) RemoveReplica(
	_ context.Context, req *nodepb.RemoveReplicaRequest,
) (*nodepb.RemoveReplicaResponse, error) {
	d := req.GetDescriptor_()
	if err := desc.Validate(d); err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if base.KeyspaceID(d.KeyspaceId) < base.FirstFreeID {
		return nil, status.Errorf(codes.FailedPrecondition, "cannot remove %s: every cluster needs it",
			base.RangeID(d.RangeId))
	}
	c.router.Forget(d)
	c.store.RemoveReplica(base.RangeID(d.RangeId))
	return &nodepb.RemoveReplicaResponse{}, nil
}

// AwaitGeneration implements nodepb.RangesServer.
func (c *Controller) AwaitGeneration(
	ctx context.Context, req *nodepb.AwaitGenerationRequest,
) (*nodepb.AwaitGenerationResponse, error) {
	id := base.RangeID(req.RangeId)
	if !c.store.Has(id) {
		return nil, c.router.Absent(id)
	}
	_, err := c.store.Wait(ctx, func(deadline base.Instant, done store.Done) {
		c.store.AwaitGeneration(id, base.Generation(req.Generation), deadline, done)
	})
	return &nodepb.AwaitGenerationResponse{}, err
}

// Align implements nodepb.RangesServer.
func (c *Controller) Align(_ context.Context, req *nodepb.AlignRequest) (*nodepb.AlignResponse, error) {
	if err := desc.Validate(req.GetWith()); err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	if err := c.router.CheckLeads(base.RangeID(req.RangeId)); err != nil {
		return nil, err
	}
	view := c.store.View(base.RangeID(req.RangeId))
	if view == nil {
		return nil, c.router.Absent(base.RangeID(req.RangeId))
	}
	if d := view.Descriptor; d.Shard.GetId() != req.Shard {
		return nil, sysrecords.NoShard(d.Shard.GetGroup(), req.Shard, d)
	}
	goal := change.GoalOf(req.With)
	goal.Leader = base.NodeID(req.Leader)
	c.align(view.Descriptor, goal)
	return &nodepb.AlignResponse{}, nil
}

// Assign implements nodepb.RangesServer.
func (c *Controller) Assign(_ context.Context, req *nodepb.AssignRequest) (*kvpb.AssignResponse, error) {
	id := base.RangeID(req.RangeId)
	if err := c.router.CheckLeads(id); err != nil {
		return nil, err
	}
	if req.Assignment == nil {
		return nil, status.Error(codes.InvalidArgument, "missing assignment")
	}
	return c.assign(id, req.Assignment), nil
}

// Report implements nodepb.RangesServer.
func (c *Controller) Report(_ context.Context, req *kvpb.ReportRequest) (*kvpb.ReportResponse, error) {
	return c.reports.Report(req), nil
}
