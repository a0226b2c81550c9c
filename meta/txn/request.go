package txn

import (
	"errors"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// MaySpanRanges reports whether a command is a transaction or a deletion: those may have keys in several ranges.
func MaySpanRanges(cmd *kvpb.Command) bool { return cmd.GetTxn() != nil || cmd.GetDeleteRange() != nil }

// HasKeysOutside reports whether a command is a transaction or a deletion with keys outside of a range.
func HasKeysOutside(cmd *kvpb.Command, d *metapb.RangeDescriptor) bool {
	if len(d.Start) == 0 && len(d.End) == 0 {
		return false
	}
	req := requestOf(cmd)
	return req != nil && !eval.Within(req, d.Start, d.End)
}

// Write calls Run for a command that holds a transaction or a deletion. The response has the same type as if a single
// range had executed the command.
func Write(x Executor, cmd *kvpb.Command) (proto.Message, error) {
	req := requestOf(cmd)
	if req == nil {
		return nil, errors.New("the command is neither a transaction nor a deletion")
	}
	resp, err := Run(x, req)
	switch {
	case err != nil:
		return nil, err
	case cmd.GetDeleteRange() != nil:
		return resp.Responses[0].GetResponseDeleteRange(), nil
	}
	return resp, nil
}

// requestOf returns a transaction or a deletion as a transaction, and nil for other commands.
func requestOf(cmd *kvpb.Command) *pb.TxnRequest {
	switch body := cmd.Body.(type) {
	case *kvpb.Command_Txn:
		if req := new(pb.TxnRequest); proto.Unmarshal(body.Txn, req) == nil {
			return req
		}
	case *kvpb.Command_DeleteRange:
		if req := new(pb.DeleteRangeRequest); proto.Unmarshal(body.DeleteRange, req) == nil {
			return &pb.TxnRequest{
				Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: req}}},
			}
		}
	}
	return nil
}
