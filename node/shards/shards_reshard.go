package shards

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/store"
)

// This file has both sides of the operators' requests for splits and merges, which any node passes to the leader.

var errMalformedCut = status.Error(codes.InvalidArgument,
	"invalid split or merge: want one shard that becomes two, or two that become one")

// RequestReshard asks for the split of one shard, or the merge of two, whose status the caller has just collected. The
// leader of the larger shard runs a merge, so that the smaller one moves.
func (s *Shards) RequestReshard(
	ctx context.Context, sources []*clusterpb.ShardStatus, key []byte, dryRun bool,
) (*clusterpb.Reshard, error) {
	r, home, homeBytes, busy := reshard.Request{Key: key}, sources[0].Descriptor_, uint64(0), false
	for _, st := range sources {
		r.Sources = append(r.Sources, st.Descriptor_)
		for _, c := range st.Copies {
			busy = busy || c.Reshard.GetState() == reshard.Running
			if c.Serves && c.Bytes > homeBytes {
				home, homeBytes = st.Descriptor_, c.Bytes
			}
		}
	}
	if busy {
		return nil, refuseReshard(r, errResharding)
	}
	if err := r.Check(); err != nil {
		return nil, refuseReshard(r, err)
	}
	req := &nodepb.StartReshardRequest{
		Id:      store.RandomID(),
		Sources: r.Sources,
		RangeId: home.RangeId,
		Key:     key,
		DryRun:  dryRun,
	}
	var resp *nodepb.StartReshardResponse
	s.host.router.Learn(home)
	start := func(ctx context.Context, l router.Leader) (err error) {
		resp, err = nodepb.NewShardsClient(l.Conn).StartReshard(ctx, req)
		return err
	}
	err := s.host.router.OnLeader(ctx, base.KeyspaceID(home.KeyspaceId), home.Start, start)
	return resp.GetReshard(), err
}

// StartReshard implements nodepb.ShardsServer. The attempt continues if the caller goes away.
func (s *Shards) StartReshard(
	ctx context.Context, req *nodepb.StartReshardRequest,
) (*nodepb.StartReshardResponse, error) {
	home := slices.IndexFunc(req.Sources, func(d *metapb.RangeDescriptor) bool { return d.RangeId == req.RangeId })
	if home < 0 || len(req.Sources) > 2 {
		return nil, errMalformedCut
	}
	r := reshard.Request{Sources: req.Sources, Key: req.Key, Reason: "requested by an operator"}
	a := s.resharder.attempts.withID(req.Id)
	if a == nil {
		err := s.host.router.CheckLeads(base.RangeID(req.RangeId))
		if err != nil {
			return nil, err
		}
		if a, err = s.resharder.startAttempt(ctx, req, r, req.Sources[home]); err != nil {
			return nil, refuseReshard(r, err)
		}
	}
	select {
	case <-a.planned:
	case <-a.ended:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	select {
	case <-a.planned:
		return &nodepb.StartReshardResponse{Reshard: a.snapshot()}, nil
	default:
		return nil, refuseReshard(r, errors.Unwrap(a.err))
	}
}

func refuseReshard(r reshard.Request, cause error) error {
	if errors.Is(cause, reshard.ErrNoKey) {
		cause = fmt.Errorf("%w: choose one with --key", cause)
	}
	return status.Errorf(codes.FailedPrecondition, "cannot %s: %v", r, cause)
}

// AwaitReshard returns the state of an attempt when it has ended, or else after a short time. It asks the node that
// runs the attempt, and then the ranges.
func (s *Shards) AwaitReshard(ctx context.Context, st *clusterpb.Reshard) (*clusterpb.Reshard, error) {
	if reshard.Halves(st.GetCut()) == nil || !base.KeyspaceID(st.KeyspaceId).Managed() {
		return nil, errMalformedCut
	}
	// The caller may name any node, and the transport keeps state for each one that it was asked to reach.
	isRunner := func(n *metapb.NodeRecord) bool { return n.NodeId == st.NodeId }
	if st.State == reshard.Running && slices.ContainsFunc(s.host.nodes.Nodes(), isRunner) {
		node := nodepb.NewShardsClient(s.host.router.Conn(base.NodeID(st.NodeId)))
		resp, err := node.PollReshard(ctx, &nodepb.PollReshardRequest{Id: st.Id})
		if err == nil && resp.Reshard != nil {
			st = resp.Reshard
			if st.State == reshard.Running {
				return st, nil
			}
		}
	}
	ctx, cancel := context.WithTimeout(ctx, reshardLongPoll)
	defer cancel()
	for (st.State == reshard.Running || st.State == reshard.Committed) && sleep(ctx, reshardPoll) {
		switch next, err := s.host.readOutcome(ctx, st); {
		case err == nil:
			st = next
		case errors.Is(err, reshard.ErrForgotten), status.Code(err) == codes.NotFound:
			return nil, status.Error(codes.NotFound, reasonOf(err))
		}
	}
	return st, nil
}

// PollReshard implements nodepb.ShardsServer.
func (s *Shards) PollReshard(ctx context.Context, req *nodepb.PollReshardRequest) (*nodepb.PollReshardResponse, error) {
	if a := s.resharder.attempts.withID(req.Id); a != nil {
		select {
		case <-a.ended:
		case <-time.After(reshardLongPoll):
		case <-ctx.Done():
		}
	}
	return &nodepb.PollReshardResponse{Reshard: s.resharder.attempts.withID(req.Id).snapshot()}, nil
}

// PrepareCut implements nodepb.ShardsServer.
func (s *Shards) PrepareCut(ctx context.Context, req *nodepb.PrepareCutRequest) (*nodepb.PrepareCutResponse, error) {
	if reshard.Halves(req.Cut) == nil || len(req.RangeIds) != len(req.Cut.From) {
		return nil, errMalformedCut
	}
	var c *localCopy
	for i, id := range req.RangeIds {
		var err error
		if c, err = s.awaitSource(ctx, base.RangeID(id), req.Cut.From[i].Id); err != nil {
			return nil, err
		}
	}
	p := c.cutter.prepare(req)
	select {
	case <-p.done:
		resp := &nodepb.PrepareCutResponse{Done: true}
		if p.err != nil {
			resp.Refusal = cmp.Or(reasonOf(p.err), "it gives no reason")
		}
		return resp, nil
	case <-time.After(reshardLongPoll):
		return &nodepb.PrepareCutResponse{}, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// awaitSource returns the local copy of a shard. A majority suffices to settle a shard, so this node may still be busy
// with the cut that has created it.
func (s *Shards) awaitSource(ctx context.Context, id base.RangeID, shardID uint32) (*localCopy, error) {
	for deadline := time.Now().Add(reshardLongPoll); ; {
		if c := s.registry.find(id); c != nil && uint32(c.shard) == shardID {
			return c, c.cleanup.awaitCut(ctx)
		}
		if time.Now().After(deadline) || !sleep(ctx, reshardPoll) {
			return nil, fmt.Errorf("shard %d is not on this node", shardID)
		}
	}
}

// OfferMerge implements nodepb.ShardsServer.
func (s *Shards) OfferMerge(ctx context.Context, req *nodepb.OfferMergeRequest) (*nodepb.OfferMergeResponse, error) {
	for _, g := range s.host.groups {
		if g.Name == req.Group {
			return s.monitors[g].resizer.answerOffer(ctx, req)
		}
	}
	return nil, status.Error(codes.FailedPrecondition, reasonOf(errLeaderChanged))
}

// ShardAt reads the descriptor of the shard that owns a key, linearizably.
func (s *Shards) ShardAt(ctx context.Context, keyspace uint64, key []byte) (*metapb.RangeDescriptor, error) {
	return s.host.shardAt(ctx, keyspace, key)
}
