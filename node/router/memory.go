package router

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/rangepb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/sysrecords"
)

// This file charges reads to the memory.Account of their context, if the local store cannot do that: because another
// node serves them, or because they are part of a command.

// LargeReads returns the reads that give an upper bound for the response to a transaction or a deletion, over all
// branches. It omits the operations that return only a few keys.
func LargeReads(req any) (reads []*pb.RangeRequest) {
	switch req := req.(type) {
	case *pb.RangeRequest:
		if len(req.GetRangeEnd()) > 0 && !req.CountOnly && (req.Limit <= 0 || req.Limit > fewKeys) {
			reads = append(reads, req)
		}
	case *pb.DeleteRangeRequest:
		if len(req.GetRangeEnd()) > 0 && req.PrevKv {
			reads = append(reads, &pb.RangeRequest{Key: req.Key, RangeEnd: req.RangeEnd})
		}
	case *pb.TxnRequest:
		for _, branch := range [...][]*pb.RequestOp{req.GetSuccess(), req.GetFailure()} {
			for _, op := range branch {
				reads = append(reads, slices.Concat(LargeReads(op.GetRequestRange()),
					LargeReads(op.GetRequestDeleteRange()), LargeReads(op.GetRequestTxn()))...)
			}
		}
	}
	return reads
}

// ChargeReads runs the LargeReads of a command before it is proposed, only to charge them. A command that is in the log
// can neither wait for memory nor be refused. Errors that do not concern memory are left for the command to find.
func ChargeReads(ctx context.Context, r sysrecords.Reader, ks base.KeyspaceID, reads []*pb.RangeRequest) error {
	account := memory.AccountOf(ctx)
	if account == nil {
		return nil
	}
	for _, read := range reads {
		read = proto.CloneOf(read)
		read.Serializable = true // an estimate is enough
		_, err := r.Range(ctx, ks, read)
		if errors.Is(err, memory.ErrNoRoom) || errors.Is(err, memory.ErrTooLarge) {
			return err
		}
	}
	// One leader builds the responses for all nodes, so each node takes several times the room.
	if account.Bytes() > 0 && !account.TryGrow(account.RetryBytes()) {
		return memory.ErrNoRoom
	}
	return ctx.Err()
}

// accountFor returns the account to which a read of a range is charged, or nil. Lookups in the index are free.
func (r *Router) accountFor(ctx context.Context, to target) *memory.Account {
	account, d := memory.AccountOf(ctx), to.desc
	if account != nil && d == nil {
		d = r.routes.byID(to.id)
	}
	if d != nil && base.KeyspaceID(d.KeyspaceId) < base.KeyspaceDefault {
		return nil
	}
	return account
}

// readCharged sends a read to the other node, and charges the response to an account.
func (s *requestStream) readCharged(
	ctx context.Context, req *rangepb.Request, out proto.Message, account *memory.Account,
) error {
	req.MaxResponseBytes = uint64(account.Allowance())
	switch _, err := s.roundTrip(ctx, req, out); {
	case errors.Is(err, memory.ErrTooLarge):
		return account.ExceedAllowance()
	case err != nil:
		return err
	}
	return account.Charge(eval.ReadBytes(out))
}

// readForPeer serves the read of another node as soon as there is room for its response.
func (r *Router) readForPeer(
	ctx context.Context, id base.RangeID, req, out proto.Message, account *memory.Account,
) error {
	for {
		err := r.readHere(memory.WithAccount(ctx, account), id, req, out, account)
		if !errors.Is(err, memory.ErrNoRoom) {
			account.Shrink(account.Used())
			return err
		}
		proto.Reset(out)
		if err := account.Await(ctx, account.RetryBytes()); err != nil {
			return err
		}
	}
}
