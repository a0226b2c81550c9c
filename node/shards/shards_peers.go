package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/shards/replacement"
	"github.com/cairndb/cairn/meta/shards/selfelecting"
	"github.com/cairndb/cairn/shard"
)

// This file passes the requests of other nodes to the local copy of their shard.

// Fence implements nodepb.ShardsServer.
func (s *Shards) Fence(ctx context.Context, req *nodepb.FenceRequest) (*nodepb.FenceResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil {
		return nil, fmt.Errorf("%s is not a shard of this node", base.RangeID(req.RangeId))
	}
	return c.fencer.answer(ctx, req)
}

// RequireCapability implements nodepb.ShardsServer.
func (s *Shards) RequireCapability(
	_ context.Context, req *nodepb.RequireCapabilityRequest,
) (*nodepb.RequireCapabilityResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil {
		return nil, fmt.Errorf("%s is not a shard of this node", base.RangeID(req.RangeId))
	}
	return &nodepb.RequireCapabilityResponse{}, c.require(shard.Capability(req.Capability))
}

// LeaveSet implements nodepb.ShardsServer.
func (s *Shards) LeaveSet(_ context.Context, req *nodepb.LeaveSetRequest) (*nodepb.LeaveSetResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil {
		return nil, fmt.Errorf("%s is not a shard of this node", base.RangeID(req.RangeId))
	}
	if id := base.ReplicaID(req.ReplicaId); req.SlowSyncMicros == 0 {
		c.inSync.onLeaveRequested(id, req.Reason)
	} else {
		theirs := time.Duration(req.SlowSyncMicros) * time.Microsecond
		c.inSync.onSlowDisk(id, theirs, s.stampers[c.group].usualSyncTime())
	}
	return &nodepb.LeaveSetResponse{}, nil
}

// RetireMember implements nodepb.ShardsServer.
func (s *Shards) RetireMember(
	ctx context.Context, req *nodepb.RetireMemberRequest,
) (*nodepb.RetireMemberResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil {
		return nil, fmt.Errorf("%s is not a shard of this node", base.RangeID(req.RangeId))
	}
	err := c.member.retire(ctx, selfelecting.Retirement{Cluster: req.Cluster, Member: req.Member, Lost: req.Lost})
	if err != nil {
		return nil, errors.New(reasonOf(err))
	}
	return &nodepb.RetireMemberResponse{}, nil
}

// ProbeCopies implements nodepb.ShardsServer.
func (s *Shards) ProbeCopies(ctx context.Context, req *nodepb.ProbeCopiesRequest) (*nodepb.ProbeCopiesResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil {
		return nil, fmt.Errorf("%s is not a shard of this node", base.RangeID(req.RangeId))
	}
	return &nodepb.ProbeCopiesResponse{Reached: c.prober.answer(ctx, req)}, nil
}

// CheckCopy implements nodepb.ShardsServer.
func (s *Shards) CheckCopy(ctx context.Context, req *nodepb.CheckCopyRequest) (*nodepb.CheckCopyResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil || c.shard != shard.ID(req.Shard) || c.group == nil {
		return nil, fmt.Errorf("shard %d has no copy on this node", req.Shard)
	}
	if req.BlockedEpoch != 0 {
		c.blockage.onPatienceExhausted(req.BlockedEpoch)
	}
	return c.answerCheck(ctx, req.ToLead), nil
}

// ReadPosition implements nodepb.ShardsServer. An outdated copy gives no answer, so two such copies never count on each
// other.
func (s *Shards) ReadPosition(
	ctx context.Context, req *nodepb.ReadPositionRequest,
) (*nodepb.ReadPositionResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil || c.shard != shard.ID(req.Shard) || c.group == nil || !s.host.store.Has(c.id) ||
		len(c.registration.overlapping()) > 0 {
		return nil, fmt.Errorf("shard %d has no copy on this node", req.Shard)
	}
	all, err := c.group.status(ctx, c.shard)
	if err != nil {
		return nil, err
	}
	if len(all) == 0 || all[0].Held.Missing || !all[0].Held.Whole || !c.registration.isOwner() {
		return nil, fmt.Errorf("the copy of %s is not whole", c.shardName)
	}
	resp := &nodepb.ReadPositionResponse{
		Position:        positionOf(all[0].Held.Position).Proto(),
		UpstreamRunning: all[0].Upstream.Running,
	}
	if right := c.serving.Load(); right != nil && all[0].Conditions.Reason(shard.Down) == "" {
		resp.ServingEpoch = right.epoch
	}
	return resp, nil
}

// Replace implements nodepb.ShardsServer.
func (s *Shards) Replace(ctx context.Context, req *nodepb.ReplaceRequest) (*nodepb.ReplaceResponse, error) {
	c := s.registry.find(base.RangeID(req.RangeId))
	if c == nil || req.Replacement == nil {
		return nil, errors.New("the node has no replica of the shard")
	}
	takeStep := c.replacement.takeStep
	if req.Replacement.Step == replacement.Finish {
		takeStep = c.replacement.finish
	}
	p, err := takeStep(ctx, req)
	if errors.Is(err, errNoReplacer) {
		p.Failure = err.Error()
	} else if err != nil {
		return nil, errors.New(reasonOf(err))
	}
	return &nodepb.ReplaceResponse{Progress: agentwire.EncodeProgress(p)}, nil
}

// ListUnclaimed implements nodepb.ShardsServer.
func (s *Shards) ListUnclaimed(
	ctx context.Context, req *nodepb.ListUnclaimedRequest,
) (*nodepb.ListUnclaimedResponse, error) {
	i := slices.IndexFunc(s.host.groups, func(g *localGroup) bool { return g.Name == req.Group })
	if i < 0 {
		return nil, errNoStorage
	}
	g := s.host.groups[i]
	all, err := g.status(ctx)
	var members map[shard.ID]uint64
	if err == nil && g.raft() != nil {
		members, err = g.members.listIDs(ctx)
	}
	if err != nil {
		return nil, errors.New(reasonOf(err))
	}
	resp := &nodepb.ListUnclaimedResponse{}
	for _, st := range all {
		if st.Held.Missing || s.registry.owner(shardName{req.Group, st.ID}) != nil {
			continue
		}
		resp.Copies = append(resp.Copies, &clusterpb.FoundCopy{
			NodeId:   uint64(s.host.node),
			Shard:    uint32(st.ID),
			Start:    []byte(st.Span.Start),
			End:      []byte(st.Span.End),
			Whole:    st.Held.Whole,
			Position: positionOf(st.Held.Position).Proto(),
			Accepted: uint64(st.Accepted),
			Lineage:  st.Lineage,
			Member:   members[st.ID],
		})
	}
	return resp, nil
}
