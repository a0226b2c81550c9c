package jepsen

import (
	"context"
	"errors"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/transport"
)

// Errors created by nodes and by gRPC itself.
func TestOutcome(t *testing.T) {
	const ok, failed, unknown = linearizability.OK, linearizability.Failed, linearizability.Unknown
	put := &pb.PutRequest{}
	get := &pb.RangeRequest{}
	del := &pb.DeleteRangeRequest{}
	putIn := []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}
	getIn := []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: get}}}
	txnIn := func(t *pb.TxnRequest) []*pb.RequestOp {
		return []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: t}}}
	}
	lost := status.Error(codes.Unavailable, "error reading from server: EOF")
	for _, c := range []struct {
		name string
		req  proto.Message
		err  error
		want linearizability.Outcome
	}{
		{"no error", put, nil, ok},
		{"not the leader, no hint", put, service.ToStatus(&base.NotLeader{}), failed},
		{"not the leader, with a hint", put, service.ToStatus(&base.NotLeader{HintNode: 2}), failed},
		{"leader unreachable", put, service.ToStatus(transport.ErrUnreachable), failed},
		{"range moved", put, service.ToStatus(&base.RangeMoved{}), failed},
		{"no range found", put, service.ToStatus(&route.NoRange{}), failed},
		{"stale generation", put, service.ToStatus(&base.StaleGeneration{}), failed},
		{"throttled", put, service.ToStatus(&base.Throttled{What: "x"}), failed},
		{"node stopping", put, service.ToStatus(base.ErrStopped), failed},
		{"not initialized", put, service.ToStatus(membership.ErrNotInitialised), failed},
		{"join refused", put, service.ToStatus(&membership.Refused{Reason: "x"}), failed},
		{"empty key", put, service.ToStatus(rpctypes.ErrEmptyKey), failed},
		{"compacted", put, service.ToStatus(rpctypes.ErrGRPCCompacted), failed},
		{"too large", put, service.ToStatus(rpctypes.ErrGRPCRequestTooLarge), failed},
		{"ambiguous", put, service.ToStatus(&base.Ambiguous{Cause: errors.New("x")}), unknown},
		{"ambiguous, not the leader", put, service.ToStatus(&base.Ambiguous{Cause: &base.NotLeader{}}), unknown},
		{"ambiguous, stopped", put, service.ToStatus(&base.Ambiguous{Cause: base.ErrStopped}), unknown},
		{"ambiguous, canceled", put, service.ToStatus(&base.Ambiguous{Cause: context.Canceled}), unknown},
		{"deadline exceeded at the node", put, service.ToStatus(context.DeadlineExceeded), unknown},
		{"canceled at the node", put, service.ToStatus(context.Canceled), unknown},
		{"deadline exceeded at the client", put,
			status.Error(codes.DeadlineExceeded, "context deadline exceeded"), unknown},
		{"connection broken", put, lost, unknown},
		{"connection failed", put, status.Error(codes.Unavailable, "connection error: desc = x"), unknown},
		{"response too large", put, status.Error(codes.ResourceExhausted, "grpc: received message larger than max"),
			unknown},
		{"corrupt", put, service.ToStatus(&base.Corruption{Where: "x", Cause: errors.New("y")}), unknown},
		{"other error", put, service.ToStatus(errors.New("x")), unknown},
		{"no gRPC status", put, errors.New("x"), unknown},
		{"deletion", del, lost, unknown},
		{"compaction", &pb.CompactionRequest{}, lost, unknown},
		{"read", get, lost, failed},
		{"read-only transaction", &pb.TxnRequest{Success: getIn, Failure: getIn}, lost, failed},
		{"empty transaction", &pb.TxnRequest{}, lost, failed},
		{"transaction that writes", &pb.TxnRequest{Success: putIn}, lost, unknown},
		{"transaction that may write", &pb.TxnRequest{Success: getIn, Failure: putIn}, lost, unknown},
		{"nested read-only transaction", &pb.TxnRequest{Success: txnIn(&pb.TxnRequest{Success: getIn})}, lost, failed},
		{"nested transaction that may write",
			&pb.TxnRequest{Success: txnIn(&pb.TxnRequest{Failure: putIn})}, lost, unknown},
	} {
		if got := outcomeOf(c.req, c.err); got != c.want {
			t.Errorf("%s (%v): got %s, want %s", c.name, c.err, got, c.want)
		}
	}
}

func TestRetryElsewhere(t *testing.T) {
	for err, want := range map[error]bool{
		rpctypes.ErrGRPCNoLeader:  true,
		rpctypes.ErrGRPCTimeout:   true,
		rpctypes.ErrGRPCStopped:   true,
		rpctypes.ErrGRPCEmptyKey:  false,
		rpctypes.ErrGRPCCompacted: false,
	} {
		if retryElsewhere(err) != want {
			t.Errorf("retryElsewhere(%v) = %v, want %v", err, !want, want)
		}
	}
}
