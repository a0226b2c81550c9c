package client

import (
	"context"

	"google.golang.org/grpc"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Txn evaluates comparisons, and atomically executes one of two lists of operations. The keys may lie in any ranges.
// The comparisons and operations are etcd's; the functions below construct the common ones.
type Txn struct {
	If   []*pb.Compare // Then is executed if all succeed, or if there are none
	Then []*pb.RequestOp
	Else []*pb.RequestOp
}

// TxnResult is the result of a transaction.
type TxnResult struct {
	Succeeded bool // Then was executed, not Else
	Revision  int64
	Responses []*pb.ResponseOp // one for each executed operation, in order
}

// Txn executes a transaction. Without a put or delete it counts as a read.
func (k KV) Txn(ctx context.Context, t Txn) (*TxnResult, error) {
	req := &pb.TxnRequest{Compare: t.If, Success: t.Then, Failure: t.Else}
	e := reads
	if mayWrite(req) {
		e = writes
	}
	var resp *pb.TxnResponse
	invoke := func(ctx context.Context, cc *grpc.ClientConn, opts ...grpc.CallOption) (err error) {
		resp, err = pb.NewKVClient(cc).Txn(ctx, req, opts...)
		return err
	}
	err := k.client.do(ctx, k.newCall(txnKey(req), e, invoke))
	if err != nil {
		return nil, err
	}
	return &TxnResult{Succeeded: resp.Succeeded, Revision: resp.Header.GetRevision(), Responses: resp.Responses}, nil
}

// If returns a list of comparisons.
func If(compares ...*pb.Compare) []*pb.Compare { return compares }

// Do returns a list of operations, which execute in order.
func Do(ops ...*pb.RequestOp) []*pb.RequestOp { return ops }

// Absent returns a comparison that succeeds if the key does not exist.
func Absent(key string) *pb.Compare {
	return &pb.Compare{
		Key:         []byte(key),
		Target:      pb.Compare_CREATE,
		Result:      pb.Compare_EQUAL,
		TargetUnion: &pb.Compare_CreateRevision{},
	}
}

// Present returns a comparison that succeeds if the key exists.
func Present(key string) *pb.Compare {
	return &pb.Compare{
		Key:         []byte(key),
		Target:      pb.Compare_CREATE,
		Result:      pb.Compare_GREATER,
		TargetUnion: &pb.Compare_CreateRevision{},
	}
}

// Unchanged returns a comparison that succeeds if the key was last modified at this revision (KeyValue.ModRevision).
// With 0, it succeeds if the key does not exist.
func Unchanged(key string, modRevision int64) *pb.Compare {
	return &pb.Compare{
		Key:         []byte(key),
		Target:      pb.Compare_MOD,
		Result:      pb.Compare_EQUAL,
		TargetUnion: &pb.Compare_ModRevision{ModRevision: modRevision},
	}
}

// ValueIs returns a comparison that succeeds if the key exists and has this value.
func ValueIs(key string, value []byte) *pb.Compare {
	return &pb.Compare{
		Key:         []byte(key),
		Target:      pb.Compare_VALUE,
		Result:      pb.Compare_EQUAL,
		TargetUnion: &pb.Compare_Value{Value: value},
	}
}

// PutOp returns an operation that writes a key.
func PutOp(key string, value []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: value}}}
}

// DeleteOp returns an operation that deletes a key.
func DeleteOp(key string) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key)}},
	}
}

// GetOp returns an operation that reads a key.
func GetOp(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(key)}}}
}

// mayWrite reports whether a transaction may write. Unknown operations count as writes.
func mayWrite(t *pb.TxnRequest) bool {
	for _, ops := range [][]*pb.RequestOp{t.GetSuccess(), t.GetFailure()} {
		for _, op := range ops {
			switch r := op.GetRequest().(type) {
			case *pb.RequestOp_RequestRange:
			case *pb.RequestOp_RequestTxn:
				if mayWrite(r.RequestTxn) {
					return true
				}
			default:
				return true
			}
		}
	}
	return false
}

// txnKey returns the first key of the transaction, by which both the client and the nodes route it.
func txnKey(t *pb.TxnRequest) []byte {
	if len(t.GetCompare()) > 0 {
		return t.Compare[0].GetKey()
	}
	for _, ops := range [][]*pb.RequestOp{t.GetSuccess(), t.GetFailure()} {
		for _, op := range ops {
			switch r := op.GetRequest().(type) {
			case *pb.RequestOp_RequestRange:
				return r.RequestRange.GetKey()
			case *pb.RequestOp_RequestPut:
				return r.RequestPut.GetKey()
			case *pb.RequestOp_RequestDeleteRange:
				return r.RequestDeleteRange.GetKey()
			case *pb.RequestOp_RequestTxn:
				if key := txnKey(r.RequestTxn); key != nil {
					return key
				}
			}
		}
	}
	return nil
}
