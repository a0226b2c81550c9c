package router_test

import (
	"context"
	"errors"
	"io"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/transport"
)

// A command of another node enters the log only if every replica can decode it, and other nodes may propose it.
func TestInvalidCommandsAreNotProposed(t *testing.T) {
	c := routertest.New(t, 2, nil)
	invalid := []byte{0xff, 0xff}
	for name, body := range map[string][]byte{
		"not a command": invalid,
		"empty":         nil,
		"no body":       routertest.Encode(&kvpb.Command{NowMicros: 3}),
		"unknown kind":  {0xfa, 0x7f, 0x00}, // field 2047
		"put":           routertest.Encode(&kvpb.Command{Body: &kvpb.Command_Put{Put: invalid}}),
		"delete":        routertest.Encode(&kvpb.Command{Body: &kvpb.Command_DeleteRange{DeleteRange: invalid}}),
		"transaction":   routertest.Encode(&kvpb.Command{Body: &kvpb.Command_Txn{Txn: invalid}}),
		"operation in a txn": routertest.Encode(&kvpb.Command{
			Body: &kvpb.Command_Txn{Txn: []byte{0x12, 0x02, 0x12, 0x05}},
		}),
		"compaction": routertest.Encode(&kvpb.Command{Body: &kvpb.Command_Compaction{Compaction: invalid}}),
		"change of membership": routertest.Encode(&kvpb.Command{
			Body: &kvpb.Command_ChangeReplicas{ChangeReplicas: &kvpb.ChangeReplicas{ExpectedGeneration: 1}},
		}),
	} {
		t.Run(name, func(t *testing.T) {
			before := c.Nodes[1].Store.View(base.RangeDefault).AppliedIndex
			err := c.Nodes[2].Call(c.Context(), 1, base.RangeDefault, propose, body, &pb.PutResponse{})
			if status.Code(err) != codes.InvalidArgument {
				t.Errorf("Call() = %v, want InvalidArgument", err)
			}
			if after := c.Nodes[1].Store.View(base.RangeDefault).AppliedIndex; after != before {
				t.Errorf("applied index = %d, want %d as before", after, before)
			}
		})
	}
}

func TestInvalidRequestsAreRefused(t *testing.T) {
	c := routertest.New(t, 2, nil)
	for _, kind := range []kvpb.RequestKind{read, kvpb.RequestKind_REQUEST_KIND_READ_TXN, page, changes} {
		err := c.Nodes[2].Call(c.Context(), 1, base.RangeDefault, kind, []byte{0xff}, &pb.RangeResponse{})
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s with an invalid body = %v, want InvalidArgument", kind, err)
		}
	}
	err := c.Nodes[2].Call(c.Context(), 1, base.RangeDefault, 77, nil, &pb.RangeResponse{})
	if status.Code(err) != codes.Unimplemented {
		t.Errorf("a request of unknown kind = %v, want Unimplemented", err)
	}
	var moved *base.RangeMoved
	err = c.Nodes[2].Call(c.Context(), 1, 9999, propose,
		routertest.Encode(routertest.Put("a", "1")), &pb.PutResponse{})
	if !errors.As(err, &moved) || !moved.Absent {
		t.Errorf("a write to a range without a replica = %v, want a RangeMoved", err)
	}
}

// FuzzRequests sends arbitrary frames to a node, which must keep serving.
func FuzzRequests(f *testing.F) {
	c := routertest.New(f, 2, nil)
	id := uint64(base.RangeDefault)
	f.Add(routertest.Encode(&kvpb.RequestFrame{Requests: []*kvpb.Request{
		{Id: 1, RangeId: id, Kind: propose, Body: routertest.Encode(routertest.Put("a", "1")), TimeoutMicros: 1000},
		{Id: 1, RangeId: id, Kind: read, Body: routertest.Encode(&pb.RangeRequest{Key: []byte("a")})},
		{
			Id:      1 << 63,
			RangeId: id,
			Kind:    propose,
			Body:    routertest.Encode(&kvpb.Command{Body: &kvpb.Command_Txn{Txn: []byte{0x12, 0x02, 0x12, 0x00}}}),
		},
		{Kind: ping, TimeoutMicros: 1 << 63},
	}}))
	f.Add([]byte{0xff})
	f.Fuzz(func(t *testing.T, frame []byte) {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		s, err := c.Nodes[2].OpenRequests(ctx, 1)
		must(t, err)
		must(t, s.Send(frame))
		must(t, s.CloseSend())
		for { // until the node has handled the frame
			if _, err := s.Recv(); err != nil {
				break
			}
		}
		// A command that cannot be applied would have stopped the store.
		_, err = c.Nodes[1].Put(ctx, base.KeyspaceDefault, "z", "1")
		must(t, err)
	})
}

// answering is a peer that answers the first frame of requests with the given one, and then ends the stream.
type answering struct {
	frame []byte
	asked chan struct{}
	sent  bool
}

func (a *answering) OpenStream(context.Context, base.NodeID, transport.StreamKind) (transport.Stream, error) {
	return a, nil
}
func (a *answering) Conn(base.NodeID) grpc.ClientConnInterface { return nil }
func (a *answering) CloseSend() error                          { return nil }

func (a *answering) Send([]byte) error {
	select {
	case a.asked <- struct{}{}:
	default:
	}
	return nil
}

func (a *answering) Recv() ([]byte, error) {
	if a.sent {
		return nil, io.EOF
	}
	<-a.asked
	a.sent = true
	return a.frame, nil
}

// FuzzResponses answers a write with arbitrary frames. The write must end, and without success unless the frame
// contains its response.
func FuzzResponses(f *testing.F) {
	c := routertest.New(f, 2, nil)
	f.Add(routertest.Encode(&kvpb.ResponseFrame{
		Responses: []*kvpb.Response{{Id: 1, Body: routertest.Encode(&pb.PutResponse{})}},
	}))
	f.Add(routertest.Encode(&kvpb.ResponseFrame{
		Responses: []*kvpb.Response{{Id: 1, Error: &kvpb.Error{Code: 99}}, {Id: 1}, {Id: 2}},
	}))
	f.Add(routertest.Encode(&kvpb.ResponseFrame{Closing: true}))
	f.Add([]byte{0xff})
	f.Fuzz(func(t *testing.T, frame []byte) {
		r := router.New(router.Config{Node: 2}, c.Nodes[2].Store,
			&answering{frame: frame, asked: make(chan struct{}, 1)}, nil)
		defer r.Stop()
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
		defer cancel()
		err := r.Call(ctx, 1, base.RangeDefault, propose,
			routertest.Encode(routertest.Put("a", "1")), &pb.PutResponse{})
		if ctx.Err() != nil {
			t.Error("the write did not end with its stream")
		}
		answers := &kvpb.ResponseFrame{}
		if proto.Unmarshal(frame, answers) == nil && len(answers.Responses) > 0 {
			return
		}
		if err == nil {
			t.Error("the write succeeded without a response")
		}
	})
}
