package etcdapi

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/txn"
	"github.com/cairndb/cairn/node/lease"
)

// kvService implements etcd's KV service on the keyspace of each request.
type kvService struct {
	pb.UnimplementedKVServer
	api *API
}

// Range reads a key or a span.
func (s *kvService) Range(ctx context.Context, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	if err := eval.CheckRange(req); err != nil {
		return nil, err
	}
	ks := Keyspace(ctx)
	if err := hideSecrets(ks, req.Key, &req.RangeEnd); err != nil {
		return nil, err
	}
	resp, err := s.api.node.Parts().Router.Range(ctx, ks, req)
	if err != nil {
		return nil, err
	}
	resp.Header = s.api.fillHeader(ks, resp.Header)
	return resp, nil
}

// Put writes a key.
func (s *kvService) Put(ctx context.Context, req *pb.PutRequest) (*pb.PutResponse, error) {
	if err := eval.CheckPut(req, s.api.node.EvalLimits()); err != nil {
		return nil, err
	}
	ks, err := s.api.keyspaceToWrite(ctx, true /* addsData */)
	if err != nil {
		return nil, err
	}
	body, err := proto.Marshal(req)
	if err != nil {
		return nil, err
	}
	cmd := &kvpb.Command{Body: &kvpb.Command_Put{Put: body}}
	resp, err := write[*pb.PutResponse](ctx, s.api, ks, req.Key, cmd)
	if err != nil {
		return nil, err
	}
	resp.Header = s.api.fillHeader(ks, resp.Header)
	return resp, nil
}

// DeleteRange deletes a key or a span.
func (s *kvService) DeleteRange(ctx context.Context, req *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	if err := eval.CheckDeleteRange(req, s.api.node.EvalLimits()); err != nil {
		return nil, err
	}
	ks, err := s.api.keyspaceToWrite(ctx, false /* addsData */)
	if err != nil {
		return nil, err
	}
	body, err := proto.Marshal(req)
	if err != nil {
		return nil, err
	}
	resp, err := write[*pb.DeleteRangeResponse](ctx, s.api, ks, req.Key, &kvpb.Command{
		Body: &kvpb.Command_DeleteRange{DeleteRange: body},
	})
	if err != nil {
		return nil, err
	}
	resp.Header = s.api.fillHeader(ks, resp.Header)
	return resp, nil
}

// Txn evaluates the comparisons and executes one of the two branches. If neither branch writes, it is a read. If its
// keys lie in several ranges, the router runs two-phase commit (node/router/txn.go).
func (s *kvService) Txn(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	cmd, err := s.api.txnCommand(ctx, req)
	if err != nil {
		return nil, err
	}
	ks := Keyspace(ctx)
	var resp *pb.TxnResponse
	if cmd == nil {
		resp, err = s.api.node.Parts().Router.ReadTxn(ctx, ks, req)
	} else {
		resp, err = write[*pb.TxnResponse](ctx, s.api, ks, eval.FirstKey(req), cmd)
	}
	if err != nil {
		return nil, err
	}
	resp.Header = s.api.fillHeader(ks, resp.Header)
	return resp, nil
}

// txnCommand checks a transaction, and returns its command, or nil if it only reads. If the transaction adds a key to
// the queue of a lock or election, it is extended to lock the whole queue, so that no two keys get the same create
// revision, even if the queue spans several ranges.
func (a *API) txnCommand(ctx context.Context, req *pb.TxnRequest) (*kvpb.Command, error) {
	if err := eval.CheckTxn(req, a.node.EvalLimits()); err != nil || eval.IsReadOnly(req) {
		return nil, err
	}
	if err := a.node.Parts().Maintenance.Admit(ctx, eval.MayPut(req)); err != nil {
		return nil, err
	}
	body, err := proto.Marshal(txn.GuardQueue(req))
	if err != nil {
		return nil, err
	}
	return &kvpb.Command{Body: &kvpb.Command_Txn{Txn: body}}, nil
}

// Compact deletes versions older than a revision.
func (s *kvService) Compact(ctx context.Context, req *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	ks, err := s.api.keyspaceToWrite(ctx, false /* addsData */)
	if err != nil {
		return nil, err
	}
	resp, err := s.api.node.Parts().Router.Compact(ctx, ks, req)
	if err != nil {
		return nil, err
	}
	resp.Header = s.api.fillHeader(ks, resp.Header)
	return resp, nil
}

// write proposes a command to the range that holds key, and returns the response, which must have type R. If the range
// does not know a lease of the command, the lease is attached to it first.
func write[R proto.Message](
	ctx context.Context, a *API, ks base.KeyspaceID, key []byte, cmd *kvpb.Command,
) (R, error) {
	var none R
	msg, err := a.node.Parts().Router.Write(ctx, ks, key, cmd)
	if lease.IsNotFound(err) {
		msg, err = a.node.Parts().Leases.WriteAttached(ctx, ks, key, cmd)
	}
	if err != nil {
		return none, err
	}
	resp, ok := msg.(R)
	if !ok {
		return none, fmt.Errorf("command: unexpected response %T, want %T", msg, none)
	}
	return resp, nil
}
