package router

import (
	"bytes"
	"context"
	"errors"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// A write barrier holds back the writes of a range, for a read of several ranges. It belongs to the node of the reader;
// no other node can remove it.

// errRefused stops the retries when a range temporarily refuses a barrier. The read then removes its other barriers,
// instead of keeping them while it waits.
var errRefused = errors.New("barrier refused")

// blockWrites sets a barrier on the range that holds a key.
func (r *Router) blockWrites(
	ctx context.Context, ks base.KeyspaceID, a *txn.ReadRequest,
) (*txn.BarrierGrant, error) {
	body, err := proto.Marshal(&kvpb.BlockWritesRequest{Id: encodeBarrier(a.ID), KeyspaceId: uint64(ks), Key: a.Key})
	if err != nil {
		return nil, err
	}
	granted, node := &kvpb.BlockWritesResponse{}, base.NodeID(0)
	var refused *base.Throttled
	repeated := false
	err = r.withRetries(ctx, ks, a.Key, func(to target) error {
		var err error
		node = to.node
		if node != r.cfg.Node {
			var unanswered bool
			unanswered, err = r.stream(node).exchange(ctx, to.id,
				kvpb.RequestKind_REQUEST_KIND_BLOCK_WRITES, body, granted)
			repeated = repeated || unanswered
		} else {
			var m proto.Message
			m, err = r.store.Wait(ctx, func(until base.Instant, done store.Done) {
				r.store.BlockWrites(to.id, a.ID, ks, a.Key, until, done)
			})
			if err == nil {
				granted = m.(*kvpb.BlockWritesResponse)
			}
		}
		if errors.As(err, &refused) {
			return errRefused
		}
		return err
	})
	switch {
	case refused != nil:
		return nil, refused
	case err != nil:
		return nil, err
	}
	return &txn.BarrierGrant{
		Node:       node,
		Descriptor: granted.Descriptor_,
		Revision:   granted.Revision,
		Locked:     granted.Locked,
		Repeated:   repeated,
	}, nil
}

// bumpBlocked raises the revision of a range with a proposal that passes through the write barrier and releases it.
// Only the node that granted the barrier can make this proposal.
func (r *Router) bumpBlocked(ctx context.Context, a *txn.ReadRequest) error {
	id := base.RangeID(a.Grant.Descriptor.RangeId)
	cmd, err := proto.Marshal(a.Command(r.SinceCreation()))
	if err != nil {
		return err
	}
	if a.Grant.Node == r.cfg.Node {
		_, err := r.store.Propose(ctx, raftgroup.Proposal{Range: id, Data: cmd, Barrier: &a.ID})
		return err
	}
	body, err := proto.Marshal(&kvpb.UnblockWritesRequest{Id: encodeBarrier(a.ID), Command: cmd})
	if err != nil {
		return err
	}
	return r.stream(a.Grant.Node).call(ctx, id, kvpb.RequestKind_REQUEST_KIND_UNBLOCK_WRITES,
		body, &kvpb.BumpRevisionResponse{})
}

// unblockWrites removes a barrier without waiting for a response. If the message is lost, the barrier expires.
func (r *Router) unblockWrites(a *txn.ReadRequest) {
	id := base.RangeID(a.Grant.Descriptor.RangeId)
	if a.Grant.Node == r.cfg.Node {
		r.store.UnblockWrites(id, a.ID)
		return
	}
	if body, err := proto.Marshal(&kvpb.UnblockWritesRequest{Id: encodeBarrier(a.ID)}); err == nil {
		r.stream(a.Grant.Node).post(id, kvpb.RequestKind_REQUEST_KIND_UNBLOCK_WRITES, body)
	}
}

func encodeBarrier(id raftgroup.BarrierID) *kvpb.BarrierID {
	return &kvpb.BarrierID{BeganMicros: id.Began, Seq: id.Seq, Try: id.Try}
}

func decodeBarrier(from base.NodeID, id *kvpb.BarrierID) raftgroup.BarrierID {
	return raftgroup.BarrierID{Began: id.GetBeganMicros(), Node: from, Seq: id.GetSeq(), Try: id.GetTry()}
}

// blockWrites serves a request for a barrier.
func (s *servedStream) blockWrites(id base.RangeID, until base.Instant, q *kvpb.Request, done store.Done) {
	req := &kvpb.BlockWritesRequest{}
	if err := proto.Unmarshal(q.Body, req); err != nil {
		done(nil, decodeError(err))
		return
	}
	s.router.store.BlockWrites(id, decodeBarrier(s.from, req.Id), base.KeyspaceID(req.KeyspaceId), req.Key, until, done)
}

// unblockWrites removes a barrier of the other node. The request may contain a command, which must be a BumpRevision.
func (s *servedStream) unblockWrites(id base.RangeID, until base.Instant, q *kvpb.Request, done store.Done) {
	req, cmd := &kvpb.UnblockWritesRequest{}, &kvpb.Command{}
	if err := proto.Unmarshal(q.Body, req); err != nil {
		done(nil, decodeError(err))
		return
	}
	barrier := decodeBarrier(s.from, req.Id)
	if len(req.Command) == 0 {
		s.router.store.UnblockWrites(id, barrier)
		done(&emptypb.Empty{}, nil)
		return
	}
	if err := proto.Unmarshal(req.Command, cmd); err != nil {
		done(nil, refusedCommand(err))
		return
	}
	if cmd.GetBumpRevision() == nil {
		done(nil, refusedCommand(errors.New("only a BumpRevision passes a write barrier")))
		return
	}
	// Clone the command, because the log entry would keep the memory of the whole frame alive.
	proposal := raftgroup.Proposal{Range: id, Data: bytes.Clone(req.Command), Barrier: &barrier}
	s.router.store.Enqueue(proposal, until, done)
}
