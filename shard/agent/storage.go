package agent

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

// This file passes the node's calls to the storage.

var errShardNumber = status.Errorf(codes.InvalidArgument, "the slot of a shard must be below %d", maxShards)

// Fence implements agentpb.AgentServer.
func (a *server) Fence(ctx context.Context, req *agentpb.FenceRequest) (*agentpb.FenceResponse, error) {
	held, err := a.storage.Fence(ctx, shard.ID(req.Shard), shard.Epoch(req.Epoch))
	return &agentpb.FenceResponse{Held: agentwire.EncodeHeld(held)}, err
}

// Follow implements agentpb.AgentServer.
func (a *server) Follow(ctx context.Context, req *agentpb.FollowRequest) (*agentpb.FollowResponse, error) {
	return &agentpb.FollowResponse{}, a.storage.Follow(ctx, a.decode(req.Copy))
}

// Lead implements agentpb.AgentServer. The copy serves once Lend has granted it the right to do so.
func (a *server) Lead(ctx context.Context, req *agentpb.LeadRequest) (*agentpb.LeadResponse, error) {
	c := a.decode(req.Copy)
	if c.Server.Slot >= maxShards {
		return nil, errShardNumber
	}
	return &agentpb.LeadResponse{}, a.storage.Lead(ctx, c)
}

// Confirm implements agentpb.AgentServer.
func (a *server) Confirm(ctx context.Context, req *agentpb.ConfirmRequest) (*agentpb.ConfirmResponse, error) {
	return &agentpb.ConfirmResponse{}, a.storage.Confirm(ctx, a.decode(req.Copy))
}

// Yield implements agentpb.AgentServer.
func (a *server) Yield(ctx context.Context, req *agentpb.YieldRequest) (*agentpb.YieldResponse, error) {
	p, err := a.storage.Yield(ctx, shard.ID(req.Shard), shard.Epoch(req.Epoch), agentwire.DecodeMember(req.To))
	return &agentpb.YieldResponse{Position: agentwire.EncodePosition(p)}, err
}

// Drop implements agentpb.AgentServer.
func (a *server) Drop(ctx context.Context, req *agentpb.DropRequest) (*agentpb.DropResponse, error) {
	return &agentpb.DropResponse{}, a.storage.Drop(ctx, shard.ID(req.Shard))
}

// Status implements agentpb.AgentServer.
func (a *server) Status(ctx context.Context, req *agentpb.StatusRequest) (*agentpb.StatusResponse, error) {
	all, err := a.storage.Status(ctx, agentwire.DecodeIDs(req.Shards)...)
	return &agentpb.StatusResponse{Copies: agentwire.ConvertAll(all, agentwire.EncodeStatus)}, err
}

// Vitals implements agentpb.AgentServer.
func (a *server) Vitals(ctx context.Context, req *agentpb.VitalsRequest) (*agentpb.VitalsResponse, error) {
	m, ok := a.database.(shard.Monitored)
	if !ok {
		return a.UnimplementedAgentServer.Vitals(ctx, req)
	}
	v, err := m.Vitals(ctx)
	return &agentpb.VitalsResponse{Vitals: agentwire.EncodeVitals(v)}, err
}

// Check implements agentpb.AgentServer.
func (a *server) Check(ctx context.Context, req *agentpb.CheckRequest) (*agentpb.CheckResponse, error) {
	c, ok := a.database.(shard.Checker)
	if !ok {
		return a.UnimplementedAgentServer.Check(ctx, req)
	}
	found, err := c.Check(ctx, shard.ID(req.Shard))
	return &agentpb.CheckResponse{Conditions: agentwire.EncodeConditions(found)}, err
}

// LimitCopying implements agentpb.AgentServer.
func (a *server) LimitCopying(
	ctx context.Context, req *agentpb.LimitCopyingRequest,
) (*agentpb.LimitCopyingResponse, error) {
	t, ok := a.database.(shard.Throttler)
	if !ok {
		return a.UnimplementedAgentServer.LimitCopying(ctx, req)
	}
	rates := shard.CopyRates{Send: req.SendBytesPerSecond, Receive: req.ReceiveBytesPerSecond}
	return &agentpb.LimitCopyingResponse{}, t.LimitCopying(ctx, rates)
}

// PrepareYield implements agentpb.AgentServer.
func (a *server) PrepareYield(
	ctx context.Context, req *agentpb.PrepareYieldRequest,
) (*agentpb.PrepareYieldResponse, error) {
	s, ok := a.database.(shard.Supervisor)
	if !ok {
		return a.UnimplementedAgentServer.PrepareYield(ctx, req)
	}
	err := s.PrepareYield(ctx, shard.ID(req.Shard), shard.Epoch(req.Epoch), agentwire.DecodeMember(req.To))
	return &agentpb.PrepareYieldResponse{}, err
}

// SetPaused implements agentpb.AgentServer.
func (a *server) SetPaused(ctx context.Context, req *agentpb.SetPausedRequest) (*agentpb.SetPausedResponse, error) {
	s, ok := a.database.(shard.Supervisor)
	if !ok {
		return a.UnimplementedAgentServer.SetPaused(ctx, req)
	}
	return &agentpb.SetPausedResponse{}, s.SetPaused(ctx, shard.ID(req.Shard), req.Paused)
}

// BackUp implements agentpb.AgentServer.
func (a *server) BackUp(ctx context.Context, req *agentpb.BackUpRequest) (*agentpb.BackUpResponse, error) {
	s, ok := a.database.(shard.Archiver)
	if !ok {
		return a.UnimplementedAgentServer.BackUp(ctx, req)
	}
	return &agentpb.BackUpResponse{}, s.BackUp(ctx, shard.ID(req.Shard), shard.Epoch(req.Epoch), req.Incremental)
}

// ListBackups implements agentpb.AgentServer.
func (a *server) ListBackups(
	ctx context.Context, req *agentpb.ListBackupsRequest,
) (*agentpb.ListBackupsResponse, error) {
	s, ok := a.database.(shard.Archiver)
	if !ok {
		return a.UnimplementedAgentServer.ListBackups(ctx, req)
	}
	all, err := s.ListBackups(ctx, shard.ID(req.Shard))
	return &agentpb.ListBackupsResponse{Backups: agentwire.ConvertAll(all, agentwire.EncodeBackup)}, err
}

// Replace implements agentpb.AgentServer.
func (a *server) Replace(ctx context.Context, req *agentpb.ReplaceRequest) (*agentpb.ReplaceResponse, error) {
	r, ok := a.database.(shard.Replacer)
	if !ok {
		return a.UnimplementedAgentServer.Replace(ctx, req)
	}
	p, err := r.Replace(ctx, agentwire.DecodeReplacement(req))
	return &agentpb.ReplaceResponse{Progress: agentwire.EncodeProgress(p)}, err
}

// Discard implements agentpb.AgentServer.
func (a *server) Discard(ctx context.Context, req *agentpb.DiscardRequest) (*agentpb.DiscardResponse, error) {
	r, ok := a.database.(shard.Replacer)
	if !ok {
		return a.UnimplementedAgentServer.Discard(ctx, req)
	}
	return &agentpb.DiscardResponse{}, r.Discard(ctx, shard.ID(req.Shard), req.Replacement)
}

// Switch implements agentpb.AgentServer.
func (a *server) Switch(ctx context.Context, req *agentpb.SwitchRequest) (*agentpb.SwitchResponse, error) {
	r, ok := a.database.(shard.Replacer)
	if !ok {
		return a.UnimplementedAgentServer.Switch(ctx, req)
	}
	lineage := shard.Lineage{ID: req.Lineage, Prepared: req.Prepared}
	return &agentpb.SwitchResponse{}, r.Switch(ctx, shard.ID(req.Shard), shard.Epoch(req.Epoch), lineage)
}

// SplitKey implements agentpb.AgentServer.
func (a *server) SplitKey(ctx context.Context, req *agentpb.SplitKeyRequest) (*agentpb.SplitKeyResponse, error) {
	s, ok := a.database.(shard.Splitter)
	if !ok {
		return a.UnimplementedAgentServer.SplitKey(ctx, req)
	}
	key, err := s.SplitKey(ctx, shard.ID(req.Shard), req.ByLoad)
	return &agentpb.SplitKeyResponse{Key: key}, err
}

// PrepareCut implements agentpb.AgentServer.
func (a *server) PrepareCut(ctx context.Context, req *agentpb.PrepareCutRequest) (*agentpb.PrepareCutResponse, error) {
	s, ok := a.database.(shard.Splitter)
	if !ok {
		return a.UnimplementedAgentServer.PrepareCut(ctx, req)
	}
	return &agentpb.PrepareCutResponse{}, s.PrepareCut(ctx, agentwire.DecodeCut(req.Cut))
}

// Cut implements agentpb.AgentServer.
func (a *server) Cut(ctx context.Context, req *agentpb.CutRequest) (*agentpb.CutResponse, error) {
	s, ok := a.database.(shard.Splitter)
	if !ok {
		return a.UnimplementedAgentServer.Cut(ctx, req)
	}
	return &agentpb.CutResponse{}, s.Cut(ctx, agentwire.DecodeCut(req.Cut))
}

// AdvanceStamps implements agentpb.AgentServer.
func (a *server) AdvanceStamps(
	ctx context.Context, req *agentpb.AdvanceStampsRequest,
) (*agentpb.AdvanceStampsResponse, error) {
	s, ok := a.database.(shard.Stamper)
	if !ok {
		return a.UnimplementedAgentServer.AdvanceStamps(ctx, req)
	}
	stamps, err := s.AdvanceStamps(ctx)
	return agentwire.EncodeStamps(stamps), err
}

// SetAside implements agentpb.AgentServer.
func (a *server) SetAside(ctx context.Context, req *agentpb.SetAsideRequest) (*agentpb.SetAsideResponse, error) {
	k, ok := a.database.(shard.Keeper)
	if !ok {
		return a.UnimplementedAgentServer.SetAside(ctx, req)
	}
	return &agentpb.SetAsideResponse{}, k.SetAside(ctx, shard.ID(req.Shard), req.Note)
}

// ListKept implements agentpb.AgentServer.
func (a *server) ListKept(ctx context.Context, req *agentpb.ListKeptRequest) (*agentpb.ListKeptResponse, error) {
	k, ok := a.database.(shard.Keeper)
	if !ok {
		return a.UnimplementedAgentServer.ListKept(ctx, req)
	}
	all, err := k.ListKept(ctx)
	return &agentpb.ListKeptResponse{Kept: agentwire.ConvertAll(all, agentwire.EncodeKept)}, err
}

// DeleteKept implements agentpb.AgentServer.
func (a *server) DeleteKept(ctx context.Context, req *agentpb.DeleteKeptRequest) (*agentpb.DeleteKeptResponse, error) {
	k, ok := a.database.(shard.Keeper)
	if !ok {
		return a.UnimplementedAgentServer.DeleteKept(ctx, req)
	}
	return &agentpb.DeleteKeptResponse{}, k.DeleteKept(ctx, req.Name)
}

// Salvage implements agentpb.AgentServer.
func (a *server) Salvage(ctx context.Context, req *agentpb.SalvageRequest) (*agentpb.SalvageResponse, error) {
	s, ok := a.database.(shard.Salvager)
	if !ok {
		return a.UnimplementedAgentServer.Salvage(ctx, req)
	}
	to, from := agentwire.DecodeSalvage(req)
	return &agentpb.SalvageResponse{}, s.Salvage(ctx, to, from)
}

// decode decodes a copy and supplies its functions. Copy.Leads reads the lease file, and Copy.Notify reaches the node
// through the Watch stream.
func (a *server) decode(m *agentpb.Copy) shard.Copy {
	c := agentwire.DecodeCopy(m)
	var requests atomic.Uint64
	c.HasLease = func() bool { return c.Server.Slot < maxShards && a.file.holds(c.Server.Slot, uint64(c.Epoch)) }
	c.Server.HandingOver = func() bool {
		a.mu.Lock()
		defer a.mu.Unlock()
		return c.Epoch != 0 && a.session.ctx.Err() == nil && a.session.handingOver[c.Server.Slot] == uint64(c.Epoch)
	}
	c.FailoverAfter = func() time.Duration { return time.Duration(a.failoverAfter.Load()) }
	c.Leads = func() bool {
		leads := c.HasLease()
		if leads && requests.Add(1) == 1 {
			a.mu.Lock()
			a.requests[&requests] = c.ID
			a.mu.Unlock()
		}
		return leads
	}
	c.Notify = a.notifier(c.ID)
	return c
}

// notifier returns the function that sends a shard to the Watch stream.
func (a *server) notifier(id shard.ID) func() {
	return func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.notified[uint32(id)] = true
		select {
		case a.session.notify <- struct{}{}:
		default:
		}
	}
}

// RestartDeferrer is an optional interface of a storage whose restarts are not decided by its method Configure. The
// storage of package supervisor implements it, so the agents that embed that storage need not.
type RestartDeferrer interface {
	// DeferRestarts is called before each call of Configure, with the value of shard.Config.DeferRestarts.
	DeferRestarts(bool)
}

// Configure implements agentpb.AgentServer.
func (a *server) Configure(ctx context.Context, req *agentpb.ConfigureRequest) (*agentpb.ConfigureResponse, error) {
	c, ok := a.database.(shard.Configurable)
	if !ok {
		return a.UnimplementedAgentServer.Configure(ctx, req)
	}
	if d, ok := a.database.(RestartDeferrer); ok {
		d.DeferRestarts(req.Config.GetDeferRestarts())
	}
	err := c.Configure(ctx, agentwire.DecodeConfig(req.Config))
	if errors.Is(err, shard.ErrBusy) {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return &agentpb.ConfigureResponse{}, err
}

// Verify implements agentpb.AgentServer.
func (a *server) Verify(ctx context.Context, req *agentpb.VerifyRequest) (*agentpb.VerifyResponse, error) {
	c, ok := a.database.(shard.Configurable)
	if !ok {
		return a.UnimplementedAgentServer.Verify(ctx, req)
	}
	v, err := c.Verify(ctx, agentwire.DecodeConfig(req.Config))
	return agentwire.EncodeVerification(v), err
}

// Drill implements agentpb.AgentServer.
func (a *server) Drill(ctx context.Context, req *agentpb.DrillRequest) (*agentpb.DrillResponse, error) {
	d, ok := a.database.(shard.Driller)
	if !ok {
		return a.UnimplementedAgentServer.Drill(ctx, req)
	}
	answer, err := d.Drill(ctx, agentwire.DecodeDrillCall(req.Call))
	return &agentpb.DrillResponse{Answer: agentwire.EncodeDrillAnswer(answer)}, err
}
