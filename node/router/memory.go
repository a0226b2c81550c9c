package router

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/memory"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/sysrecords"
)

// This file charges reads to the memory.Account of their context, if the local store cannot do that: because another
// node serves them, or because they are part of a command.

// LargeReads returns the reads that give an upper bound for the response to a transaction or a deletion, over all
// branches. It returns none if the whole response has only a few keys.
func LargeReads(req any) []*pb.RangeRequest {
	if maxKeys(req) <= fewKeys {
		return nil
	}
	return appendReads(nil, req)
}

// maxKeys returns the most keys that a request can return, or any number above fewKeys if these are more.
func maxKeys(req any) (keys int64) {
	const many = fewKeys + 1
	switch req := req.(type) {
	case *pb.RangeRequest:
		switch {
		case req.GetCountOnly():
			return 0
		case len(req.GetRangeEnd()) == 0:
			return 1
		case req.Limit > 0:
			return min(req.Limit, many)
		}
		return many
	case *pb.PutRequest:
		if req.GetPrevKv() {
			return 1
		}
	case *pb.DeleteRangeRequest:
		if req.GetPrevKv() {
			return maxKeys(&pb.RangeRequest{RangeEnd: req.RangeEnd})
		}
	case *pb.TxnRequest:
		for _, branch := range [...][]*pb.RequestOp{req.GetSuccess(), req.GetFailure()} {
			var sum int64
			for _, op := range branch {
				sum += maxKeys(requestOf(op))
			}
			keys = max(keys, sum)
		}
	}
	return keys
}

// appendReads appends a read for each operation of a request that returns keys.
func appendReads(reads []*pb.RangeRequest, req any) []*pb.RangeRequest {
	switch req := req.(type) {
	case *pb.RangeRequest:
		if req != nil && !req.CountOnly {
			return append(reads, req)
		}
	case *pb.PutRequest:
		if req.GetPrevKv() {
			return append(reads, &pb.RangeRequest{Key: req.Key})
		}
	case *pb.DeleteRangeRequest:
		if req.GetPrevKv() {
			return append(reads, &pb.RangeRequest{Key: req.Key, RangeEnd: req.RangeEnd})
		}
	case *pb.TxnRequest:
		for _, op := range slices.Concat(req.GetSuccess(), req.GetFailure()) {
			reads = appendReads(reads, requestOf(op))
		}
	}
	return reads
}

func requestOf(op *pb.RequestOp) any {
	switch op := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		return op.RequestRange
	case *pb.RequestOp_RequestPut:
		return op.RequestPut
	case *pb.RequestOp_RequestDeleteRange:
		return op.RequestDeleteRange
	}
	return op.GetRequestTxn()
}

// ChargeReads runs the LargeReads of a command before it is proposed, only to charge them. A command that is in the log
// can neither wait for memory nor be refused. So a read that is throttled, and has measured nothing, refuses the
// command too. Other errors that do not concern memory are left for the command to find.
func ChargeReads(ctx context.Context, r sysrecords.Reader, ks base.KeyspaceID, reads []*pb.RangeRequest) error {
	account := memory.AccountOf(ctx)
	if account == nil {
		return nil
	}
	began := time.Now()
	for i, read := range reads {
		looksSmall := i >= fewKeys && account.Bytes() == 0 && maxKeys(read) <= fewKeys
		if looksSmall && time.Since(began) > measureSmallKeysTime {
			continue
		}
		read = proto.CloneOf(read)
		read.Serializable = true // an estimate is enough
		_, err := r.Range(ctx, ks, read)
		_, throttled := errors.AsType[*base.Throttled](err)
		if throttled || errors.Is(err, memory.ErrNoRoom) || errors.Is(err, memory.ErrTooLarge) {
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
	ctx context.Context, req *kvpb.Request, out proto.Message, account *memory.Account,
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
