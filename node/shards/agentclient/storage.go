package agentclient

import (
	"context"
	"errors"
	"slices"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

// This file sends the calls of shard.Storage to an agent.

// ErrDetached is the error of a call while the agent has no session.
var ErrDetached = errors.New("the storage agent is not attached")

// Fence implements shard.Storage.
func (a *Client) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	resp, err := a.client.Fence(ctx, &agentpb.FenceRequest{Shard: uint32(id), Epoch: uint64(e)})
	return agentwire.DecodeHeld(resp.GetHeld()), err
}

// Follow implements shard.Storage.
func (a *Client) Follow(ctx context.Context, c shard.Copy) error {
	_, err := a.client.Follow(ctx, &agentpb.FollowRequest{Copy: agentwire.EncodeCopy(c)})
	return err
}

// Lead implements shard.Storage.
func (a *Client) Lead(ctx context.Context, c shard.Copy) error {
	_, err := a.client.Lead(ctx, &agentpb.LeadRequest{Copy: agentwire.EncodeCopy(c)})
	return err
}

// Confirm implements shard.Storage.
func (a *Client) Confirm(ctx context.Context, c shard.Copy) error {
	_, err := a.client.Confirm(ctx, &agentpb.ConfirmRequest{Copy: agentwire.EncodeCopy(c)})
	return err
}

// Yield implements shard.Storage. The caller has revoked the loan of the range's lease to the agent. Yield first waits
// until a call of Lend has told the agent so, because a lent lease blocks the transfer of leadership.
func (a *Client) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	a.AwaitLend(ctx)
	resp, err := a.client.Yield(ctx, &agentpb.YieldRequest{
		Shard: uint32(id),
		Epoch: uint64(e),
		To:    agentwire.EncodeMember(to),
	})
	return agentwire.DecodePosition(resp.GetPosition()), err
}

// Drop implements shard.Storage.
func (a *Client) Drop(ctx context.Context, id shard.ID) error {
	_, err := a.client.Drop(ctx, &agentpb.DropRequest{Shard: uint32(id)})
	return err
}

// Status implements shard.Storage.
func (a *Client) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	resp, err := a.client.Status(ctx, &agentpb.StatusRequest{Shards: agentwire.EncodeIDs(ids)})
	return agentwire.ConvertAll(resp.GetCopies(), agentwire.DecodeStatus), err
}

// Vitals implements shard.Monitored. It returns errors.ErrUnsupported if the agent lacks the feature.
func (a *Client) Vitals(ctx context.Context) (shard.Vitals, error) {
	if a.LacksFeature(agentwire.FeatureVitals) {
		return shard.Vitals{}, errors.ErrUnsupported
	}
	resp, err := a.client.Vitals(ctx, &agentpb.VitalsRequest{})
	return agentwire.DecodeVitals(resp.GetVitals()), err
}

// Check implements shard.Checker. It finds nothing if the agent lacks the feature.
func (a *Client) Check(ctx context.Context, id shard.ID) (shard.Conditions, error) {
	if a.LacksFeature(agentwire.FeatureCheck) {
		return nil, nil
	}
	resp, err := a.client.Check(ctx, &agentpb.CheckRequest{Shard: uint32(id)})
	return agentwire.DecodeConditions(resp.GetConditions()), err
}

// LimitCopying implements shard.Throttler.
func (a *Client) LimitCopying(ctx context.Context, rates shard.CopyRates) error {
	if a.LacksFeature(agentwire.FeatureThrottle) {
		return errors.ErrUnsupported
	}
	_, err := a.client.LimitCopying(ctx, &agentpb.LimitCopyingRequest{
		SendBytesPerSecond:    rates.Send,
		ReceiveBytesPerSecond: rates.Receive,
	})
	return err
}

// PrepareYield implements shard.Supervisor.
func (a *Client) PrepareYield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) error {
	if a.LacksFeature(agentwire.FeatureSupervise) {
		return nil
	}
	_, err := a.client.PrepareYield(ctx, &agentpb.PrepareYieldRequest{
		Shard: uint32(id),
		Epoch: uint64(e),
		To:    agentwire.EncodeMember(to),
	})
	return err
}

// SetPaused implements shard.Supervisor.
func (a *Client) SetPaused(ctx context.Context, id shard.ID, paused bool) error {
	if a.LacksFeature(agentwire.FeatureSupervise) {
		return nil
	}
	_, err := a.client.SetPaused(ctx, &agentpb.SetPausedRequest{Shard: uint32(id), Paused: paused})
	return err
}

// BackUp implements shard.Archiver.
func (a *Client) BackUp(ctx context.Context, id shard.ID, e shard.Epoch, incremental bool) error {
	_, err := a.client.BackUp(ctx, &agentpb.BackUpRequest{
		Shard:       uint32(id),
		Epoch:       uint64(e),
		Incremental: incremental,
	})
	return err
}

// ListBackups implements shard.Archiver.
func (a *Client) ListBackups(ctx context.Context, id shard.ID) ([]shard.Backup, error) {
	resp, err := a.client.ListBackups(ctx, &agentpb.ListBackupsRequest{Shard: uint32(id)})
	return agentwire.ConvertAll(resp.GetBackups(), agentwire.DecodeBackup), err
}

// Replace implements shard.Replacer.
func (a *Client) Replace(ctx context.Context, r shard.Replacement) (shard.Progress, error) {
	resp, err := a.client.Replace(ctx, agentwire.EncodeReplacement(r))
	return agentwire.DecodeProgress(resp.GetProgress()), err
}

// Discard implements shard.Replacer.
func (a *Client) Discard(ctx context.Context, id shard.ID, replacement uint64) error {
	_, err := a.client.Discard(ctx, &agentpb.DiscardRequest{Shard: uint32(id), Replacement: replacement})
	return err
}

// Switch implements shard.Replacer.
func (a *Client) Switch(ctx context.Context, id shard.ID, e shard.Epoch, l shard.Lineage) error {
	req := &agentpb.SwitchRequest{Shard: uint32(id), Epoch: uint64(e), Lineage: l.ID, Prepared: l.Prepared}
	_, err := a.client.Switch(ctx, req)
	return err
}

// SplitKey implements shard.Splitter.
func (a *Client) SplitKey(ctx context.Context, id shard.ID, byLoad bool) ([]byte, error) {
	resp, err := a.client.SplitKey(ctx, &agentpb.SplitKeyRequest{Shard: uint32(id), ByLoad: byLoad})
	return resp.GetKey(), err
}

// PrepareCut implements shard.Splitter.
func (a *Client) PrepareCut(ctx context.Context, c shard.Cut) error {
	_, err := a.client.PrepareCut(ctx, &agentpb.PrepareCutRequest{Cut: agentwire.EncodeCut(c)})
	return err
}

// Cut implements shard.Splitter.
func (a *Client) Cut(ctx context.Context, c shard.Cut) error {
	_, err := a.client.Cut(ctx, &agentpb.CutRequest{Cut: agentwire.EncodeCut(c)})
	return err
}

// AdvanceStamps implements shard.Stamper.
func (a *Client) AdvanceStamps(ctx context.Context) (map[shard.ID]shard.Stamp, error) {
	if a.LacksFeature(agentwire.FeatureStamp) {
		return nil, errors.ErrUnsupported
	}
	resp, err := a.client.AdvanceStamps(ctx, &agentpb.AdvanceStampsRequest{})
	return agentwire.DecodeStamps(resp), err
}

// SetAside implements shard.Keeper.
func (a *Client) SetAside(ctx context.Context, id shard.ID, note []byte) error {
	_, err := a.client.SetAside(ctx, &agentpb.SetAsideRequest{Shard: uint32(id), Note: note})
	return err
}

// ListKept implements shard.Keeper.
func (a *Client) ListKept(ctx context.Context) ([]shard.Kept, error) {
	resp, err := a.client.ListKept(ctx, &agentpb.ListKeptRequest{})
	return agentwire.ConvertAll(resp.GetKept(), agentwire.DecodeKept), err
}

// DeleteKept implements shard.Keeper.
func (a *Client) DeleteKept(ctx context.Context, name string) error {
	_, err := a.client.DeleteKept(ctx, &agentpb.DeleteKeptRequest{Name: name})
	return err
}

// Salvage implements shard.Salvager.
func (a *Client) Salvage(ctx context.Context, to shard.Part, from []shard.KeptSpan) error {
	_, err := a.client.Salvage(ctx, agentwire.EncodeSalvage(to, from))
	return err
}

// Supports implements shard.Capable. It answers for the attached agent, and returns false if there is none.
func (a *Client) Supports(c shard.Capability) bool {
	s := a.session.Load()
	return s != nil && slices.Contains(s.features, string(c))
}

// Describe implements shard.Describer. It returns the zero value if no agent is attached, or if it declares nothing.
func (a *Client) Describe() shard.Description {
	if s := a.session.Load(); s != nil {
		return s.description
	}
	return shard.Description{}
}

// LacksFeature reports whether the agent is attached, and does not support a feature.
func (a *Client) LacksFeature(feature string) bool {
	s := a.session.Load()
	return s != nil && !slices.Contains(s.features, feature)
}

// inSession is a gRPC interceptor that makes a call in the current session, and cancels it when the session ends.
func (a *Client) inSession(
	ctx context.Context,
	method string,
	req, resp any,
	conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	if method == agentpb.Agent_Attach_FullMethodName || slices.Contains(opts, grpc.CallOption(beforeSession{})) {
		return invoke(ctx, method, req, resp, conn, opts...)
	}
	s := a.session.Load()
	if s == nil {
		return ErrDetached
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.ctx, cancel)()
	return invoke(s.outgoing(ctx), method, req, resp, conn, opts...)
}

// outgoing adds the session's header to the metadata of a call.
func (s *session) outgoing(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, agentwire.SessionHeader, strconv.FormatUint(s.id, 10))
}

// Drill implements shard.Driller.
func (a *Client) Drill(ctx context.Context, call shard.DrillCall) (shard.DrillAnswer, error) {
	resp, err := a.client.Drill(ctx, &agentpb.DrillRequest{Call: agentwire.EncodeDrillCall(call)})
	return agentwire.DecodeDrillAnswer(resp.GetAnswer()), withoutCode(err)
}
