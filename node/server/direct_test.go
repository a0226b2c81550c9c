package server

import (
	"context"
	"net"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/tracing"
)

// TestWhichCallsAreDirect: direct or not, a call gets the same answer as from grpc-go, and is counted once.
func TestWhichCallsAreDirect(t *testing.T) {
	key := []byte("k")
	put, leased := &pb.PutRequest{Key: key}, &pb.PutRequest{Key: key, Lease: 1}
	get, scan := &pb.RangeRequest{Key: key}, &pb.RangeRequest{Key: key, RangeEnd: []byte("l")}
	txnOf := func(op *pb.RequestOp) *pb.TxnRequest { return &pb.TxnRequest{Failure: []*pb.RequestOp{op}} }
	for name, tc := range map[string]struct {
		req    proto.Message
		md     []string
		direct bool
	}{
		"put":              {req: put, direct: true},
		"get":              {req: get, direct: true},
		"named keyspace":   {req: put, md: []string{base.KeyspaceHeader, "shards"}, direct: true},
		"writing txn":      {req: txnOf(&pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}), direct: true},
		"reading txn":      {req: txnOf(&pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: get}}), direct: true},
		"traced":           {req: put, md: []string{tracing.ParentHeader, "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}},
		"lease":            {req: leased},
		"scan":             {req: scan},
		"txn with a scan":  {req: txnOf(&pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: scan}})},
		"no key":           {req: &pb.PutRequest{}},
		"unknown keyspace": {req: put, md: []string{base.KeyspaceHeader, "none"}},
		"secret":           {req: &pb.RangeRequest{Key: []byte{0xff}}, md: []string{base.KeyspaceHeader, "sys"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { // so that no call is slow
				ctx := metadata.AppendToOutgoingContext(t.Context(), tc.md...)
				want, _, wantErr := callOnce(ctx, t, Config{GRPCGo: true}, tc.req)
				got, direct, err := callOnce(ctx, t, Config{}, tc.req)
				if direct != tc.direct || !proto.Equal(got, want) || !sameStatus(err, wantErr) {
					t.Errorf("got %v, %v, direct %t; want %v, %v, direct %t", got, err, direct, want, wantErr, tc.direct)
				}
			})
		})
	}
}

// callOnce sends a request to a new server, and checks its counters.
func callOnce(ctx context.Context, t *testing.T, cfg Config, req proto.Message) (resp proto.Message, direct bool, err error) {
	n, method := newFakeNode(), pb.KV_Txn_FullMethodName
	switch resp = (&pb.TxnResponse{}); req.(type) {
	case *pb.PutRequest:
		method, resp = pb.KV_Put_FullMethodName, &pb.PutResponse{}
	case *pb.RangeRequest:
		method, resp = pb.KV_Range_FullMethodName, &pb.RangeResponse{}
	}
	n.response = proto.Clone(resp)
	s, l := newServer(t, n, cfg), bufconn.Listen(1<<10)
	go func() { _ = s.Serve(anyNetwork{l}) }()
	defer s.GracefulStop() // returns only if the call has ended
	conn, err := membership.DialWith("passthrough:///node", grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	err = conn.Invoke(ctx, method, req, resp)
	received, _ := s.Traffic()
	if c := s.CallCounts(); len(c) != 1 || c[0].Started != 1 || (c[0].Ended[codes.OK] == 1) != (err == nil) || int(received) != proto.Size(req) {
		t.Errorf("counted %+v and %d bytes, want one call of %d bytes that ended with %v", c, received, proto.Size(req), err)
	}
	return resp, n.attempts.Load() > 0, err
}

// anyNetwork keeps the connections of a listener from being taken for those of the HTTP handler.
type anyNetwork struct{ net.Listener }

func (l anyNetwork) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return remoteConn{c}, err
}

type remoteConn struct{ net.Conn }

func (remoteConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1)} }
