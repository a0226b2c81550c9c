package server

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/store"
)

var wantHeader = &pb.ResponseHeader{ClusterId: 0xc1, MemberId: 1, Revision: fakeRevision, RaftTerm: fakeTerm}

func rangeOp(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(key)}}}
}

func deleteOp(key string) *pb.RequestOp {
	req := &pb.DeleteRangeRequest{Key: []byte(key)}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: req}}
}

func opPut(req *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: req}}
}

func putOp(key string) *pb.RequestOp { return opPut(&pb.PutRequest{Key: []byte(key)}) }

// responseWithHeader is a response of the KV service.
type responseWithHeader interface{ GetHeader() *pb.ResponseHeader }

func TestWritesReachRouter(t *testing.T) {
	evaluated := &pb.ResponseHeader{Revision: fakeRevision}
	put := &pb.PutRequest{Key: []byte("k"), Value: []byte("v")}
	del := &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{rangeOp("a"), putOp("b")}}
	for _, c := range []struct {
		name     string
		req      proto.Message
		key      string // the key by which the write is routed
		response proto.Message
		call     func(context.Context, pb.KVClient) (responseWithHeader, error)
	}{
		{"put", put, "k", &pb.PutResponse{Header: evaluated},
			func(ctx context.Context, kv pb.KVClient) (responseWithHeader, error) { return kv.Put(ctx, put) }},
		{"delete", del, "k", &pb.DeleteRangeResponse{Header: evaluated},
			func(ctx context.Context, kv pb.KVClient) (responseWithHeader, error) { return kv.DeleteRange(ctx, del) }},
		{"txn", txn, "a", &pb.TxnResponse{Header: evaluated},
			func(ctx context.Context, kv pb.KVClient) (responseWithHeader, error) { return kv.Txn(ctx, txn) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := newFakeNode()
			n.response = c.response
			resp, err := c.call(t.Context(), pb.NewKVClient(serveFake(t, n)))
			if err != nil {
				t.Fatal(err)
			}
			if !proto.Equal(resp.GetHeader(), wantHeader) {
				t.Errorf("header: got %v, want %v", resp.GetHeader(), wantHeader)
			}
			if len(n.commands) != 1 || string(n.keys[0]) != c.key {
				t.Fatalf("wrote %v with the keys %q, want one command with key %q", n.commands, n.keys, c.key)
			}
			cmd := n.commands[0]
			got := c.req.ProtoReflect().New().Interface()
			body := bytes.Join([][]byte{cmd.GetPut(), cmd.GetDeleteRange(), cmd.GetTxn()}, nil)
			if err := proto.Unmarshal(body, got); err != nil || !proto.Equal(got, c.req) {
				t.Errorf("command: got %v (%v), want %v", got, err, c.req)
			}
		})
	}
}

func TestCompactReachesRouter(t *testing.T) {
	n, req := newFakeNode(), &pb.CompactionRequest{Revision: 3}
	resp, err := pb.NewKVClient(serveFake(t, n)).Compact(t.Context(), req)
	if err != nil || !proto.Equal(resp.Header, wantHeader) {
		t.Errorf("Compact: got %v, %v; want header %v", resp, err, wantHeader)
	}
	if len(n.compactions) != 1 || !proto.Equal(n.compactions[0], req) {
		t.Errorf("the router received %v, want %v", n.compactions, req)
	}
}

// TestWriteWithUnknownLeaseIsAttached: in a sharded keyspace, the range of a key may not know the key's lease yet. The
// write is then repeated by Leases.WriteAttached, whose outcome the client gets.
func TestWriteWithUnknownLeaseIsAttached(t *testing.T) {
	put := &pb.PutRequest{Key: []byte("k"), Lease: 7}
	for _, c := range []struct {
		name     string
		response proto.Message
		call     func(context.Context, pb.KVClient) (responseWithHeader, error)
	}{
		{"put", &pb.PutResponse{}, func(ctx context.Context, kv pb.KVClient) (responseWithHeader, error) {
			return kv.Put(ctx, put)
		}},
		{"txn", &pb.TxnResponse{}, func(ctx context.Context, kv pb.KVClient) (responseWithHeader, error) {
			return kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{opPut(put)}})
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := newFakeNode()
			n.write = func(context.Context) (proto.Message, error) { return nil, rpctypes.ErrGRPCLeaseNotFound }
			n.leases.response = c.response
			kv := pb.NewKVClient(serveFake(t, n))
			if _, err := c.call(inShards(t.Context()), kv); err != nil {
				t.Errorf("got %v, want no error", err)
			}
			if got := n.leases.attached; len(got) != 1 || len(n.commands) != 1 || !proto.Equal(got[0], n.commands[0]) {
				t.Errorf("repeated %v after %v was refused, want the same command once", got, n.commands)
			}
			n.leases.err = rpctypes.ErrGRPCLeaseNotFound
			if _, err := c.call(inShards(t.Context()), kv); !sameStatus(err, rpctypes.ErrGRPCLeaseNotFound) {
				t.Errorf("lease that does not exist: got %v, want %v", err, rpctypes.ErrGRPCLeaseNotFound)
			}
		})
	}
}

func TestReadsAreNotWritten(t *testing.T) {
	n := newFakeNode()
	n.kvs = []*mvccpb.KeyValue{{Key: []byte("k"), Value: []byte("v")}}
	kv := pb.NewKVClient(serveFake(t, n))
	if r, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")}); err != nil ||
		len(r.Kvs) != 1 || !proto.Equal(r.Header, wantHeader) {
		t.Errorf("Range: got %v, %v; want one pair and header %v", r, err, wantHeader)
	}
	txn, err := kv.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{rangeOp("a")}})
	if err != nil || !txn.Succeeded || !proto.Equal(txn.Header, wantHeader) {
		t.Errorf("Txn: got %v, %v; want success and header %v", txn, err, wantHeader)
	}
	if n.readTxns != 1 || len(n.commands) != 0 {
		t.Errorf("the router received %d read transactions and %d commands, want 1 and 0", n.readTxns, len(n.commands))
	}
}

func TestInvalidRequestsAreRefused(t *testing.T) {
	n := newFakeNode()
	kv := pb.NewKVClient(serveFake(t, n))
	many := &pb.TxnRequest{}
	for i := range eval.MaxTxnOps + 1 {
		many.Success = append(many.Success, putOp(fmt.Sprint(i)))
	}
	_, errEmptyPut := kv.Put(t.Context(), &pb.PutRequest{})
	_, errEmptyRange := kv.Range(t.Context(), &pb.RangeRequest{})
	_, errEmptyDelete := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{})
	_, errMany := kv.Txn(t.Context(), many)
	_, errLarge := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, eval.MaxRequestBytes)})
	for _, c := range []struct {
		name      string
		got, want error
	}{
		{"put of an empty key", errEmptyPut, rpctypes.ErrGRPCEmptyKey},
		{"range of an empty key", errEmptyRange, rpctypes.ErrGRPCEmptyKey},
		{"deletion of an empty key", errEmptyDelete, rpctypes.ErrGRPCEmptyKey},
		{"too many operations", errMany, rpctypes.ErrGRPCTooManyOps},
		{"too large a put", errLarge, rpctypes.ErrGRPCRequestTooLarge},
	} {
		if !sameStatus(c.got, c.want) {
			t.Errorf("%s: got %v, want %v", c.name, c.got, c.want)
		}
	}
	if len(n.commands) != 0 {
		t.Errorf("wrote %v, want nothing", n.commands)
	}
}

func TestErrorsAreConverted(t *testing.T) {
	n := newFakeNode()
	n.err = &base.NotLeader{Range: base.RangeDefault}
	kv := pb.NewKVClient(serveFake(t, n))
	if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")}); !sameStatus(err, rpctypes.ErrGRPCNoLeader) {
		t.Errorf("Put: got %v, want %v", err, rpctypes.ErrGRPCNoLeader)
	}
	stream, err := kv.RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("k")})
	if err != nil {
		t.Fatal(err)
	}
	if _, err = stream.Recv(); !sameStatus(err, rpctypes.ErrGRPCNoLeader) {
		t.Errorf("RangeStream: got %v, want %v", err, rpctypes.ErrGRPCNoLeader)
	}
}

// TestRangeStreamEqualsRange compares the merged messages of a stream with the response to the same Range request.
func TestRangeStreamEqualsRange(t *testing.T) {
	n := newFakeNode()
	for i := range 3*fakePageKeys + 7 {
		n.kvs = append(n.kvs, &mvccpb.KeyValue{Key: fmt.Appendf(nil, "k%05d", i), Value: make([]byte, 1000)})
	}
	kv := pb.NewKVClient(serveFake(t, n))
	for name, change := range map[string]func(*pb.RangeRequest){
		"all":                     func(*pb.RangeRequest) {},
		"nothing":                 func(r *pb.RangeRequest) { r.Key = []byte("kz") },
		"limit below a page":      func(r *pb.RangeRequest) { r.Limit = 5 },
		"limit of a page":         func(r *pb.RangeRequest) { r.Limit = fakePageKeys },
		"limit of a page and one": func(r *pb.RangeRequest) { r.Limit = fakePageKeys + 1 },
		"limit of all":            func(r *pb.RangeRequest) { r.Limit = int64(len(n.kvs)) },
		"sorted by value": func(r *pb.RangeRequest) {
			r.SortOrder, r.SortTarget = pb.RangeRequest_ASCEND, pb.RangeRequest_VALUE
		},
	} {
		t.Run(name, func(t *testing.T) {
			req := &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}
			change(req)
			want, err := kv.Range(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			n.reads = nil
			got := &pb.RangeResponse{}
			stream, err := kv.RangeStream(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			for {
				part, err := stream.Recv()
				if errors.Is(err, io.EOF) {
					break
				}
				if err != nil {
					t.Fatal(err)
				}
				if size := proto.Size(part); size > store.PageBytes+4096 {
					t.Errorf("message of %d bytes, want at most %d", size, store.PageBytes+4096)
				}
				proto.Merge(got, part.RangeResponse)
			}
			if !proto.Equal(got, want) {
				t.Errorf("got %d pairs, header %v, count %d, more %v; want %d, %v, %d, %v",
					len(got.Kvs), got.Header, got.Count,
					got.More, len(want.Kvs), want.Header, want.Count, want.More)
			}
			for i, r := range n.reads {
				if i > 0 && r.Revision != fakeRevision {
					t.Errorf("page %d: read at revision %d, want %d", i, r.Revision, fakeRevision)
				}
			}
		})
	}
}
